"""The guarantee tracker uses the drill checker, and a violated guarantee stays violated."""

from flashblocks.chaos.history import ObservedBlock, PendingRead
from flashblocks.cli.page.guarantees import SILENCE_S_MAX, GuaranteeTracker
from flashblocks.page.events import GuaranteeEvent
from tests.chaos.histories import chain, seen, stream

ALL = range(1, 9)


def evaluate(
    tracker: GuaranteeTracker, at: float, *, majority: bool = True, internal_errors: int = 0
) -> dict[int, GuaranteeEvent]:
    return {each.number: each for each in tracker.evaluate(at, majority=majority, internal_errors=internal_errors)}


def tracker_with_blocks(blocks: range) -> GuaranteeTracker:
    tracker = GuaranteeTracker()
    for event in (*stream(100.0, blocks, 1, "sequencer-0/conductor"), *chain(blocks)):
        tracker.record(event)
    return tracker


def test_reports_nothing_before_the_first_flashblock() -> None:
    assert evaluate(GuaranteeTracker(), 100.0) == {}


def test_intact_guarantees_are_reported_once() -> None:
    tracker = tracker_with_blocks(range(1, 40))  # more blocks than fit in the window
    reported = evaluate(tracker, 178.0)
    assert sorted(reported) == list(ALL)
    assert all(guarantee.kept for guarantee in reported.values())
    assert evaluate(tracker, 180.0) == {}


def test_violated_guarantees_stay_violated() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    evaluate(tracker, 106.0)
    tracker.record(seen(106.1, 3, 9, "proxy-0 frames", 1))  # a duplicate
    tracker.record(ObservedBlock("sequencer-1", 2, "another", "h1.9", ()))
    tracker.record(PendingRead(106.2, "rpc-0", 3, None, ()))
    reported = evaluate(tracker, 106.3, internal_errors=2)
    assert sorted(reported) == [3, 5, 6, 8]
    assert not any(guarantee.kept for guarantee in reported.values())
    assert "twice" in reported[5].text
    assert evaluate(tracker, 106.4, internal_errors=2) == {}


def test_unfetched_block_does_not_count_as_lost() -> None:
    tracker = GuaranteeTracker()
    for event in (*stream(100.0, range(1, 8), 1, "sequencer-0/conductor"), *chain(range(4, 7)), *chain(range(1, 3))):
        tracker.record(event)
    assert all(guarantee.kept for guarantee in evaluate(tracker, 114.0).values())


def test_reset_after_rewind_causes_no_violation() -> None:
    tracker = tracker_with_blocks(range(1, 8))
    evaluate(tracker, 114.0)
    tracker.reset()
    for event in (*stream(115.0, range(3, 5), 2, "sequencer-1/conductor"), *chain(range(3, 5))):
        tracker.record(event)
    assert evaluate(tracker, 119.0) == {}


def test_stalled_chain_is_a_violation_only_with_a_quorum() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    late = 106.0 + SILENCE_S_MAX + 1
    assert all(guarantee.kept for guarantee in evaluate(tracker, late, majority=False).values())
    assert [*evaluate(tracker, late)] == [7]


def test_guarantee_that_becomes_checkable_has_held_since_the_first_flashblock() -> None:
    tracker = tracker_with_blocks(range(1, 4))
    first = evaluate(tracker, 106.0)[6]
    tracker.record(PendingRead(109.0, "rpc-0", 3, 4, ()))
    later = evaluate(tracker, 110.0)[6]
    assert first.text and not later.text
    assert later.since == first.since
    assert later.since is not None and 100.0 <= later.since < 100.2
