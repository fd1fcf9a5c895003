"""The guarantee tracker uses the drill checker, and a violated guarantee stays violated."""

import pytest

from flashblocks.chaos.history import ObservedBlock, PendingRead
from flashblocks.cli.page.guarantees import STALL_S_MAX, GuaranteeTracker
from flashblocks.cli.page.leadership import HALTED, NO_QUORUM
from flashblocks.page.events import GuaranteeEvent
from tests.chaos.histories import chain, seen, stream

ALL = list(range(1, 9))
STALL_S = int(STALL_S_MAX) + 2


def evaluate(tracker: GuaranteeTracker, at: float) -> dict[int, GuaranteeEvent]:
    return {each.number: each for each in tracker.evaluate(at)}


def violated(tracker: GuaranteeTracker, at: float) -> list[int]:
    return [each.number for each in tracker.evaluate(at) if not each.kept]


def tracker_with_blocks(blocks: range, block_time_s: float = 2.0, *, conductors: bool = True) -> GuaranteeTracker:
    tracker = GuaranteeTracker()
    tracker.start(100.0, block_time_s)
    flashblocks = [each for each in stream(100.0, blocks, 1, "sequencer-0/conductor") if each.edge or conductors]
    for event in (*flashblocks, *chain(blocks), PendingRead(flashblocks[-1].at, "rpc-0", blocks[-1], blocks.stop, ())):
        tracker.record(event)
    return tracker


def observe_quorum(tracker: GuaranteeTracker, since: int, seconds: int, reason_to_stall: str = "") -> int:
    for at in range(since, since + seconds):
        tracker.record_quorum(at, reason_to_stall)
    return since + seconds


def test_nothing_holds_before_it_is_observed() -> None:
    tracker = GuaranteeTracker()
    tracker.start(100.0)
    reported = evaluate(tracker, 102.0)
    assert [number for number, each in reported.items() if each.kept and each.text] == ALL
    assert evaluate(tracker, 120.0)[6].text == "no rpc-node is responding"


def test_intact_guarantees_are_reported_once() -> None:
    tracker = tracker_with_blocks(range(1, 40))  # more blocks than fit in the window
    assert list(tracker.evaluate(178.0)) == [GuaranteeEvent(178.0, number, True, "", 100.0) for number in ALL]
    assert evaluate(tracker, 180.0) == {}


def test_guarantees_1_and_4_need_a_conductors_stream() -> None:
    tracker = tracker_with_blocks(range(1, 10), conductors=False)
    doubts = {number: each.text for number, each in evaluate(tracker, 118.0).items() if each.text}
    assert doubts == dict.fromkeys((1, 4), "no conductor's stream is arriving")


def test_deposed_leader_is_caught_although_no_proxy_forwards_it() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    tracker.record(seen(106.0, 4, 0, "sequencer-1/conductor", 2, edge=False))
    tracker.record(seen(106.1, 4, 1, "sequencer-0/conductor", 1, edge=False))
    assert violated(tracker, 106.2) == [4]


def test_violated_guarantees_stay_violated_in_the_next_period_of_monitoring() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    evaluate(tracker, 106.0)
    tracker.record(seen(106.1, 3, 9, "proxy-0 frames", 1))  # a duplicate
    tracker.record(ObservedBlock("sequencer-1", 2, "another", "h1.9", ()))
    tracker.record(PendingRead(106.2, "rpc-0", 3, None, ()))
    tracker.record_internal_errors(2)
    reported = evaluate(tracker, 106.3)
    assert sorted(reported) == [3, 5, 6, 8]
    assert not any(guarantee.kept for guarantee in reported.values())
    assert "twice" in reported[5].text
    assert evaluate(tracker, 106.4) == {}
    tracker.start(200.0)
    assert {number: each.since for number, each in evaluate(tracker, 202.0).items()} == dict.fromkeys((1, 2, 4, 7), 200)


def test_unfetched_block_does_not_count_as_lost() -> None:
    tracker = GuaranteeTracker()
    for event in (*stream(100.0, range(1, 8), 1, "sequencer-0/conductor"), *chain(range(4, 7)), *chain(range(1, 3))):
        tracker.record(event)
    assert violated(tracker, 114.0) == []


def test_reset_after_rewind_causes_no_violation() -> None:
    tracker = tracker_with_blocks(range(1, 8))
    evaluate(tracker, 114.0)
    tracker.reset()
    for event in (*stream(115.0, range(3, 5), 2, "sequencer-1/conductor"), *chain(range(3, 5))):
        tracker.record(event)
    assert evaluate(tracker, 119.0) == {}


@pytest.mark.parametrize("reason", [NO_QUORUM, HALTED])
def test_stall_counts_only_while_the_chain_must_advance(reason: str) -> None:
    tracker = tracker_with_blocks(range(1, 4))
    at = observe_quorum(tracker, 106, 30, reason)
    assert evaluate(tracker, at)[7] == GuaranteeEvent(at, 7, True, reason, 100.0)
    at = observe_quorum(tracker, at, STALL_S // 2)
    assert violated(tracker, at) == []
    at = observe_quorum(tracker, at, STALL_S // 2)
    tracker.record_progress(at)
    assert violated(tracker, at) == [7]


def test_stall_of_the_page_itself_is_no_violation() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    observe_quorum(tracker, 106, 2)
    assert violated(tracker, observe_quorum(tracker, 140, 2)) == []


def test_long_block_time_is_no_stall() -> None:
    tracker = tracker_with_blocks(range(1, 4), block_time_s=STALL_S)
    assert violated(tracker, observe_quorum(tracker, 106, STALL_S + 1)) == []
