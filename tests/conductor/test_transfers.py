"""The decision to transfer leadership, and the history that it consults."""

import math
from itertools import permutations, product
from pathlib import Path

import pytest

from flashblocks.conductor.faults import FAULT_TABLE, Fault
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.history import ATTEMPTS_KEPT, LeadershipHistory
from flashblocks.conductor.successors import Successor
from flashblocks.conductor.transfers import Stay, StayReason, Transfer, plan_transfer

NOW = 100.0
SERVED = (1.0, 1.1)
STABLE = (5.0, 5.1)
STALLED = (1.0, 1.7)
STALLED_LATE = (5.0, 5.7)
NO_COMMIT = (None, 0.1)


def peers(**readiness):
    return [Successor(node, each, 10, 0) for node, each in readiness.items()]


def history_of(*leaderships):
    """Return the history at the claim of "a" at NOW. Each leadership is (node, (last commit, duration))."""
    history = LeadershipHistory(silence_s=0.6)
    at = NOW - sum(duration_s for _, (_, duration_s) in leaderships)
    for node, (commit_s, duration_s) in leaderships:
        history.on_claim(at, node)
        if commit_s is not None:
            history.on_commit(at + commit_s + 1e-6)
        at += duration_s
    history.on_claim(NOW, "a")
    return history


def plan(*faults, after_s=0.0, history=None, stall_s=0.0, **readiness):
    others = peers(**(readiness or {"b": Readiness.READY}))
    return plan_transfer(NOW + after_s, dict.fromkeys(faults, NOW), history or history_of(), others, stall_s)


def test_every_fault_has_a_row():
    assert list(FAULT_TABLE) == list(Fault)


def test_manual_has_the_table_of_faults():
    page = (Path(__file__).parents[2] / "docs/design/leadership.md").read_text()
    lines = page[page.index("| Fault | Condition") :].split("\n\n")[0].splitlines()[2:]
    cells = [[each.strip(" `").upper() for each in line.split("|")[1:-1]] for line in lines]
    assert [[name, *rest] for name, _, *rest in cells] == [
        [fault.name, *(each.name for each in row[:3]), row.reason.name.replace("NONE", "HEALTHY")]
        for fault, row in FAULT_TABLE.items()
    ]


@pytest.mark.parametrize("faults", [(), (Fault.CHAIN_STALLED,), (Fault.BUILDER_TOLERATED,)])
def test_leader_without_a_fault_of_its_own_stays(faults):
    assert plan(*faults) == Stay(StayReason.HEALTHY)


@pytest.mark.parametrize(
    ("fault", "worst_successor"),
    [
        (Fault.BUILDER_DOWN, Readiness.READY),
        (Fault.DISK_SLOW, Readiness.READY),
        (Fault.STARTING, Readiness.WITHOUT_BUILDER),
        (Fault.LAGGING, Readiness.UNKNOWN),
        (Fault.NO_PROGRESS, Readiness.UNKNOWN),
        (Fault.FALLBACK_EL_UNHEALTHY, Readiness.BEHIND),
        (Fault.OP_NODE_DOWN, Readiness.BEHIND),
        (Fault.PAUSED, Readiness.BEHIND),
    ],
)
def test_transfers_only_to_a_readier_voter(fault, worst_successor):
    assert plan(fault, b=worst_successor) == Transfer("b", fault)
    assert plan(fault, b=Readiness(worst_successor.value - 1)) == Stay(StayReason.NO_BETTER_PEER)


def slow_peer(node):
    return Successor(node, Readiness.READY, 10, 0, link_was_slow=True)


@pytest.mark.parametrize("fault", Fault)
def test_peer_whose_link_was_slow_is_the_last_resort_but_not_for_a_lost_builder(fault):
    def plan_with(others):
        return plan_transfer(NOW, {fault: NOW}, history_of(), others, 0.0)

    assert plan_with([slow_peer("b"), *peers(c=Readiness.READY)]) == plan(fault, c=Readiness.READY)
    if fault in (Fault.LINK_SLOW, Fault.BUILDER_DOWN, Fault.BUILDER_BEHIND, Fault.BUILDER_UNHEALTHY):
        assert plan_with([slow_peer("b")]) == Stay(StayReason.NO_BETTER_PEER)
    else:
        assert plan_with([slow_peer("b")]) == plan(fault, b=Readiness.READY)


def test_peer_whose_link_was_slow_is_not_skipped_like_one_that_does_not_report():
    faults = {Fault.OP_NODE_DOWN: NOW}
    assert plan_transfer(NOW, faults, history_of(("b", STALLED)), [slow_peer("b")], 0.0).target == "b"


@pytest.mark.parametrize(
    ("slow", "others", "link_was_fast", "target"),
    [
        ("b", "c", False, "c"),
        ("b", "", False, None),
        ("bc", "d", False, None),
        ("bc", "d", True, "d"),
        ("bc", "", True, "b"),
    ],
)
def test_leader_with_a_slow_link_skips_the_peers_that_are_probably_no_faster(slow, others, link_was_fast, target):
    voters = [*map(slow_peer, slow), *peers(**dict.fromkeys(others, Readiness.UNKNOWN))]
    result = plan_transfer(NOW, {Fault.LINK_SLOW: NOW}, history_of(), voters, 0.0, link_was_fast=link_was_fast)
    assert result == (Transfer(target, Fault.LINK_SLOW) if target else Stay(StayReason.NO_BETTER_PEER))


def test_leader_that_an_operator_controls_stays():
    faults = {Fault.OP_NODE_DOWN: NOW}
    stay = plan_transfer(NOW, faults, history_of(), peers(b=Readiness.READY), 0.0, is_pinned=True)
    assert stay == Stay(StayReason.OPERATOR)


def test_blames_the_cause_and_not_its_effect():
    assert plan(Fault.NO_PROGRESS, Fault.DISK_SLOW, Fault.OP_NODE_DOWN) == Transfer("b", Fault.OP_NODE_DOWN)


def test_only_a_timeout_waits_for_a_shared_stall():
    assert plan(Fault.OP_NODE_SILENT, stall_s=0.2, after_s=5.9) == Stay(StayReason.STARVED, NOW + 6)
    assert plan(Fault.OP_NODE_SILENT, stall_s=0.2, after_s=6.0) == Transfer("b", Fault.OP_NODE_SILENT)
    assert plan(Fault.OP_NODE_SILENT, Fault.BUILDER_DOWN, stall_s=0.2) == Transfer("b", Fault.BUILDER_DOWN)


@pytest.mark.parametrize("readiness", Readiness)
def test_second_fault_never_delays_the_response_to_the_first(readiness):
    def due_at(*faults, **options):
        result = plan(*faults, b=readiness, **options)
        return NOW if isinstance(result, Transfer) else result.until

    for history, stall_s in product((history_of(), history_of(("b", STALLED))), (0.0, 0.2)):
        alone = {fault: due_at(fault, history=history, stall_s=stall_s) for fault in Fault}
        for first, second in permutations(Fault, 2):
            assert due_at(first, second, history=history, stall_s=stall_s) == min(alone[first], alone[second])


@pytest.mark.parametrize("failure", [STALLED, STALLED_LATE, NO_COMMIT])
def test_peer_that_has_just_failed_is_the_last_resort(failure):
    history = history_of(("b", failure))
    assert plan(Fault.OP_NODE_DOWN, history=history, b=Readiness.READY, c=Readiness.WITHOUT_BUILDER).target == "c"
    assert plan(Fault.OP_NODE_DOWN, history=history, b=Readiness.READY, c=Readiness.BEHIND).target == "b"
    assert plan(Fault.NO_PROGRESS, history=history).target == "b"
    assert plan(Fault.BUILDER_DOWN, history=history) == Stay(StayReason.PEERS_FAILED, NOW + 5)
    assert plan(Fault.BUILDER_DOWN, history=history, after_s=5, b=Readiness.READY, c=Readiness.READY).target == "b"


def test_peer_that_does_not_report_and_has_passed_leadership_back_is_skipped():
    history = history_of()
    for node in "ba":
        history.on_elected(NOW, node)
    assert plan(Fault.PAUSED, history=history, b=Readiness.UNKNOWN) == Stay(StayReason.PEERS_FAILED, NOW + 5)


@pytest.mark.parametrize("order", [1, -1])
def test_election_and_claim_begin_one_leadership(order):
    history = history_of()
    for record in (history.on_elected, history.on_claim)[::order]:
        record(NOW, "b")
    assert history.last_attempt("b") is None


def test_peers_that_have_all_failed_take_turns():
    history = history_of(("c", STALLED), ("b", STALLED))
    assert plan(Fault.NO_PROGRESS, history=history, b=Readiness.READY, c=Readiness.READY).target == "c"


def test_peer_that_has_served_since_its_failure_is_trusted():
    assert history_of(("b", STALLED), ("b", SERVED)).suspected_until("b") == -math.inf


def test_peer_that_keeps_failing_is_suspected_for_longer():
    assert history_of(*[("a", STABLE), ("b", NO_COMMIT)] * 4).suspected_until("b") == NOW + 20


def test_failed_transfer_goes_on_to_the_next_peer_and_is_repeated_after_a_pause():
    history = history_of()
    history.on_transfer_failed(NOW, "b")
    assert plan(Fault.OP_NODE_DOWN, history=history, b=Readiness.READY, c=Readiness.BEHIND).target == "c"
    assert plan(Fault.OP_NODE_DOWN, history=history) == Stay(StayReason.PEERS_FAILED, NOW + 1)
    assert plan(Fault.OP_NODE_DOWN, history=history, after_s=1).target == "b"


@pytest.mark.parametrize(
    ("before", "backoff"),
    [
        ([SERVED] * 9, 1),
        ([STALLED, NO_COMMIT], 1),
        ([STALLED_LATE, STALLED, NO_COMMIT], 2),
        ([STALLED, SERVED] * 4, 4),
        ([STALLED] * 2 * ATTEMPTS_KEPT, 8),
        ([STALLED_LATE] * 9, 1),
        ([*[STALLED] * 9, STABLE], 1),
    ],
)
def test_backoff_grows_only_while_one_leader_after_another_fails(before, backoff):
    history = history_of(*(("b", each) for each in before))
    history.on_transfer_failed(NOW, "b")
    assert history.backoff == backoff
    history.on_commit(NOW + 5)
    assert history.backoff == 1


def test_chain_is_halted_until_the_successor_of_a_leader_without_a_commit_makes_one():
    assert not history_of(("b", NO_COMMIT), ("c", STALLED)).is_halted
    history = history_of(("b", NO_COMMIT))
    assert history.is_halted
    history.on_commit(NOW)
    assert not history.is_halted


def test_rewind_forgets_the_failures():
    history = history_of(*[("b", NO_COMMIT)] * 5)
    history.on_rewind(NOW, "a")
    assert (history.backoff, history.is_halted, history.last_attempt("b")) == (1, False, None)


def test_failed_transfer_to_one_peer_does_not_end_the_pause_for_another():
    history = history_of()
    for node in "bc":
        history.on_transfer_failed(NOW, node)
    assert isinstance(plan(Fault.OP_NODE_DOWN, history=history, b=Readiness.READY, c=Readiness.READY), Stay)


def test_rewind_begins_a_leadership():
    history = history_of()
    history.on_rewind(NOW, "b")
    history.on_claim(NOW + 1, "c")
    assert history.suspected_until("a") < NOW < history.suspected_until("b")
