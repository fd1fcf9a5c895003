"""The lamps: lit by the drills' own checker, and a broken one stays broken."""

from flashblocks.chaos.history import PendingRead, SealedBlock
from flashblocks.cli.page.promises import SILENCE_S_MAX, Promises
from flashblocks.page.events import GuaranteeEvent
from tests.chaos.histories import chain, seen, stream

ALL = range(1, 9)


def judge(
    promises: Promises, at: float, *, majority: bool = True, internal_errors: int = 0
) -> dict[int, GuaranteeEvent]:
    return {each.number: each for each in promises.judge(at, majority=majority, internal_errors=internal_errors)}


def watched(blocks: range) -> Promises:
    promises = Promises()
    for event in (*stream(100.0, blocks, 1, "sequencer-0/conductor"), *chain(blocks)):
        promises.note(event)
    return promises


def test_nothing_is_said_before_anything_was_seen() -> None:
    assert judge(Promises(), 100.0) == {}


def test_all_are_kept_and_told_once() -> None:
    promises = watched(range(1, 40))  # more than the window holds
    told = judge(promises, 178.0)
    assert sorted(told) == list(ALL)
    assert all(promise.kept for promise in told.values())
    assert judge(promises, 180.0) == {}


def test_each_promise_can_be_broken_and_stays_so() -> None:
    promises = watched(range(1, 4))
    judge(promises, 106.0)
    promises.note(seen(106.1, 3, 9, "proxy-0 frames", 1))  # twice
    promises.note(SealedBlock("sequencer-1", 2, "another", "h1.9", ()))
    promises.note(PendingRead(106.2, "rpc-0", 3, None, ()))
    told = judge(promises, 106.3, internal_errors=2)
    assert sorted(told) == [3, 5, 6, 8]
    assert not any(promise.kept for promise in told.values())
    assert "twice" in told[5].text
    assert judge(promises, 106.4, internal_errors=2) == {}


def test_a_block_that_no_node_could_be_asked_for_is_not_lost() -> None:
    promises = Promises()
    for event in (*stream(100.0, range(1, 8), 1, "sequencer-0/conductor"), *chain(range(4, 7)), *chain(range(1, 3))):
        promises.note(event)
    assert all(promise.kept for promise in judge(promises, 114.0).values())


def test_a_chain_that_was_taken_back_is_judged_from_there() -> None:
    promises = watched(range(1, 8))
    judge(promises, 114.0)
    promises.begin_anew()
    for event in (*stream(115.0, range(3, 5), 2, "sequencer-1/conductor"), *chain(range(3, 5))):
        promises.note(event)
    assert judge(promises, 119.0) == {}


def test_a_silent_chain_breaks_a_promise_only_while_a_majority_lives() -> None:
    promises = watched(range(1, 4))
    late = 106.0 + SILENCE_S_MAX + 1
    assert all(promise.kept for promise in judge(promises, late, majority=False).values())
    assert [*judge(promises, late)] == [7]
