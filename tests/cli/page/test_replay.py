"""Conversion of a saved drill history to live page events."""

from flashblocks.chaos.history import FailoverTraced
from flashblocks.cli.page.replay import replay
from flashblocks.page.events import (
    ComponentStateEvent,
    FailoverCauseEvent,
    FaultEvent,
    FlashblockEvent,
    GuaranteeEvent,
    LeaderEvent,
)
from tests.chaos.histories import failover


def test_failover_replays_in_time_order() -> None:
    played = replay(failover())
    events = played["events"]
    assert [event.at for event in events] == sorted(event.at for event in events)
    assert (played["title"], played["verdict"]) == ("kill-conductor", "pass")
    groups = [event.group for event in events if isinstance(event, LeaderEvent)]
    assert groups == list(played["groups"])[:2]
    (fault,) = (event for event in events if isinstance(event, FaultEvent))
    (victim,) = fault.hurt
    assert fault.text == f"kill {victim}"
    states = [event.state for event in events if isinstance(event, ComponentStateEvent) and event.name == victim]
    assert states == ["well", "down", "well"]
    epochs = [event.epoch for event in events if isinstance(event, FlashblockEvent)]
    assert epochs == sorted(epochs)
    assert len(set(epochs)) == 2
    assert all(event.kept for event in events if isinstance(event, GuaranteeEvent))


def test_violated_guarantee_is_reported_at_the_end() -> None:
    history = failover()
    last = next(event for event in reversed(history) if type(event).__name__ == "FlashblockSeen" and event.edge)
    events = replay([*history, last])["events"]
    (broken,) = (event for event in events if isinstance(event, GuaranteeEvent) and not event.kept)
    assert broken.number == 5
    assert "twice" in broken.text


def test_replay_has_the_pause_that_the_leader_measured() -> None:
    history = failover()
    epoch = max(getattr(event, "epoch", 0) for event in history)
    history.append(FailoverTraced(0.0, 1, "leader lost", "conductor", "connection closed", 192.8, 192.8, epoch=epoch))
    (cause,) = (event for event in replay(history)["events"] if isinstance(event, FailoverCauseEvent))
    assert (cause.epoch, cause.took_ms) == (epoch, 192.8)
