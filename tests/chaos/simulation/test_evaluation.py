import math
from types import SimpleNamespace

from flashblocks.chaos.history import ActorRestored, FaultInjected, FlashblockSeen, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.evaluation import ALL_GROUPS, SILENCE_S_MAX, STALLED, evaluate, silences
from flashblocks.chaos.simulation.resets import ResetAllowance
from flashblocks.chaos.simulation.upstream_op_node import Reset

LONG_S = SILENCE_S_MAX + 2.0


def seen(at, number, index=0):
    return FlashblockSeen(at, "proxy", number, index, "id", f"h{number - 1}", f"h{number}", (), 1)


def fault(at, kind, group, run=0):
    return FaultInjected(at, run, kind, "conductor", group, 0)


def stalled(*history, groups=5):
    report = evaluate([seen(0.0, 1), *history], groups, 1.0)
    return [violation for violation in report.violations if violation.rule == STALLED]


def test_silence_without_faults_is_a_stall():
    assert stalled(seen(LONG_S, 2))
    assert not stalled(seen(SILENCE_S_MAX, 2))


def test_silence_is_excused_only_by_majority_faults():
    two = [fault(0.1, faults.CRASH, "g0"), fault(0.2, faults.HANG, "g1", run=1)]
    assert stalled(*two, seen(LONG_S, 2))
    assert not stalled(*two, fault(0.3, faults.CRASH, "g2", run=2), seen(LONG_S, 2))


def test_silence_timer_restarts_when_majority_recovers():
    began = fault(0.1, faults.MAJORITY, ALL_GROUPS)
    ended = ActorRestored(10.0, 0, 0)
    assert not stalled(began, ended, seen(10.0 + SILENCE_S_MAX, 2))
    assert stalled(began, ended, seen(10.0 + LONG_S, 2))


def test_duplicate_or_late_flashblock_does_not_end_silence():
    history = [seen(0.0, 2), seen(1.0, 1), seen(2.0, 2), seen(3.0, 3)]
    assert list(silences(history, 5)) == [(0.0, 0.0), (0.0, 3.0)]


def test_faults_of_the_edge_excuse_a_silence_only_if_no_proxy_is_left():
    edge = [fault(0.1, faults.CRASH, name, run) for run, name in enumerate(("rpc-0", "ingress-0", *faults.PROXIES))]
    assert stalled(*edge[:3], seen(LONG_S, 2))
    assert not stalled(*edge, seen(LONG_S, 2))


def test_rewind_restarts_the_silence_timer_only_on_a_development_chain():
    history = [seen(0.0, 1), RewindAnnounced(3.0, "proxy", 2, 1), seen(6.0, 2)]
    assert max(length for _, length in silences(history, 5)) == 6.0
    assert max(length for _, length in silences(history, 5, is_dev_chain=True)) == 3.0


def test_resets_extend_only_the_silences_that_they_touch_and_do_not_add_up_by_group():
    allowance = ResetAllowance(10.0, 1.0)
    for began_at in (20.0, 25.0, 30.0):
        op_node = SimpleNamespace(head=None, resets=[Reset(0.0, False, 7.0), Reset(began_at, True, began_at + 7)])
        allowance.watch(op_node, SimpleNamespace(alive=True, killed_at=math.inf))
    assert [allowance.for_silence(*each) for each in ((0.0, 9.0), (9.0, 19.0), (19.0, 45.0))] == [10.0, 0.0, 20.0]
    assert [allowance.for_recovery(*each) for each in ((9.0, 19.0), (19.0, 45.0))] == [0.0, 10.0]


def test_reset_for_an_orphaned_origin_counts_extra_only_after_another_reset():
    allowance = ResetAllowance(10.0, 1.0)
    op_node = SimpleNamespace(head=None, resets=[Reset(0.0, False, 7.0), Reset(1.0, True, 8.0)])
    allowance.watch(op_node, SimpleNamespace(alive=True, killed_at=math.inf))
    assert allowance.for_silence(0.0, 15.0) == 10.0


def test_group_with_a_faulty_builder_counts_toward_the_quorum_but_need_not_lead():
    builders = [FaultInjected(0.1, run, faults.HANG, "builder", f"g{run}", 0) for run in (1, 2)]
    assert stalled(fault(0.1, faults.CRASH, "g0"), builders[0], seen(LONG_S, 2), groups=3)
    assert not stalled(fault(0.1, faults.CRASH, "g0"), *builders, seen(LONG_S, 2), groups=3)


def test_loss_of_the_quorum_does_not_excuse_the_silence_before_it():
    assert stalled(fault(LONG_S, faults.MAJORITY, ALL_GROUPS), ActorRestored(LONG_S, 0, 0), seen(LONG_S + 1, 2))


def test_only_a_fault_of_the_standalone_group_excuses_a_silence_under_an_override():
    outage = [fault(0.1, faults.OVERRIDE, "g0"), fault(0.1, faults.CRASH, "g1", run=1)]
    assert stalled(*outage, seen(LONG_S, 2), groups=2)
    assert not stalled(*outage, fault(0.1, faults.HANG, "g0", run=2), seen(LONG_S, 2), groups=2)
