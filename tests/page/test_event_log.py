"""The event log is bounded, but still gives a late subscriber the current state."""

from flashblocks.page.event_log import EventLog
from flashblocks.page.events import ComponentStateEvent, FlashblockEvent, LeaderEvent, MonitoringEvent


def flashblock(at: float) -> FlashblockEvent:
    return FlashblockEvent(at, 1, int(at), 0, 0, 0)


def test_old_events_are_evicted() -> None:
    event_log = EventLog(retention_s=10)
    for at in range(100):
        event_log.add(flashblock(at))
    assert event_log.all() == [flashblock(at) for at in range(89, 100)]


def test_event_count_is_bounded() -> None:
    event_log = EventLog(events_max=5)
    for _ in range(50):
        event_log.add(flashblock(1.0))
    assert len(event_log.all()) == 5


def test_latest_state_survives_eviction() -> None:
    event_log = EventLog(retention_s=10)
    dead = ComponentStateEvent(2.0, "sequencer-0/builder", "down", "")
    for event in (
        ComponentStateEvent(1.0, "sequencer-0/builder", "well", ""),
        dead,
        LeaderEvent(3.0, "sequencer-0", 7),
    ):
        event_log.add(event)
    for at in range(4, 50):
        event_log.add(flashblock(at))
    assert event_log.all()[:2] == [dead, LeaderEvent(3.0, "sequencer-0", 7)]


def test_evicted_states_keep_their_order() -> None:
    event_log = EventLog(retention_s=10)
    current = [MonitoringEvent(3.0, True), ComponentStateEvent(4.0, "sequencer-0/builder", "down", "")]
    for event in (ComponentStateEvent(1.0, "sequencer-0/builder", "well", ""), MonitoringEvent(2.0, False), *current):
        event_log.add(event)
    event_log.add(flashblock(50))
    assert event_log.all() == [*current, flashblock(50)]
