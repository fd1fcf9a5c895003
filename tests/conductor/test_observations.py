"""Which faults follow from what a conductor has observed, and for how long they are reported."""

from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from flashblocks.conductor.control_table import ControlState
from flashblocks.conductor.events import BuilderState
from flashblocks.conductor.faults import Fault, FaultTracker, health_of
from flashblocks.conductor.health import HealthLimits, Readiness, UnhealthyReason
from flashblocks.conductor.history import TRIAL_S
from flashblocks.conductor.observations import find_faults
from flashblocks.conductor.successors import Successor
from flashblocks.conductor.transfers import Transfer, plan_transfer
from flashblocks.conductor.watchdog import ProgressWatchdog
from tests.conductor.health_helpers import GENESIS_TIME, LIMITS, Monitor, healthy_monitor, report_status


def faults_of(monitor, watchdog=None, **flags):
    control = ControlState()
    vars(control).update(flags)
    return set(find_faults(monitor.context, monitor, control, watchdog or ProgressWatchdog(0.2, 2.0)))


@pytest.mark.parametrize(("disagree", "clock"), [(False, Fault.WRONG_CLOCK), (True, Fault.CLOCKS_DISAGREE)])
@pytest.mark.parametrize(
    ("state", "builder"), [(BuilderState.DOWN, Fault.BUILDER_DOWN), (BuilderState.BEHIND, Fault.BUILDER_BEHIND)]
)
def test_simultaneous_faults_are_all_found(disagree, clock, state, builder):
    monitor = healthy_monitor()
    cuts = Fault.EDGE_PARTLY_CUT, Fault.EDGE_CUT
    monitor.context.raft_status = replace(monitor.context.raft_status, clock_wrong=True, clocks_disagree=disagree)
    monitor.context.peers.edge_cuts = [SimpleNamespace(fault=each) for each in cuts]
    monitor.builder_state = state
    monitor.diverged_at = GENESIS_TIME - 60
    assert faults_of(monitor, stopped=True) == {Fault.STOPPED, Fault.LAGGING, clock, builder, *cuts}


def test_starting_group_has_no_other_fault():
    assert faults_of(Monitor(LIMITS)) == {Fault.STARTING}


def plan_with_lagging_peer(monitor):
    """Return the plan of a leader without commits. After an L1 reorg, its peer lags until a leader rewinds."""
    watchdog = ProgressWatchdog(0.2, 2.0)
    watchdog.on_claim(0.0, own=True)
    now = monitor.context.now = 20.0
    faults = dict.fromkeys(faults_of(monitor, watchdog, leader=True), 0.0)
    return plan_transfer(now, faults, watchdog.history, [Successor("peer", Readiness.BEHIND, 6, 0)], 0.0)


def test_op_node_that_dies_before_its_first_head_is_down():
    monitor = Monitor(LIMITS)
    for up in False, True:
        monitor.on_op_node_connection(up)
        assert faults_of(monitor) == {Fault.STARTING}
    monitor.on_op_node_connection(False)
    assert plan_with_lagging_peer(monitor) == Transfer("peer", Fault.OP_NODE_DOWN)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="an op-node that never connects only counts as starting")
def test_leader_whose_op_node_never_connects_gives_way_to_a_lagging_peer():
    assert isinstance(plan_with_lagging_peer(Monitor(LIMITS)), Transfer)


@pytest.mark.parametrize(("leader", "active"), list(product([False, True], repeat=2)))
def test_resetting_op_node_lags_unless_it_is_the_leaders_sequencer(leader, active):
    monitor = healthy_monitor()
    monitor.op_node_resetting = True
    assert faults_of(monitor, leader=leader, active=active) == (set() if leader and active else {Fault.LAGGING})
    monitor.on_op_node_connection(False)
    assert faults_of(monitor) == {Fault.OP_NODE_DOWN}


@pytest.mark.parametrize(("is_stalled", "is_due", "paused"), list(product([False, True], repeat=3)))
def test_leader_is_blamed_for_a_stalled_chain_only_after_its_trial(is_stalled, is_due, paused):
    monitor = healthy_monitor()
    now = monitor.context.now = GENESIS_TIME + 60
    if not is_stalled:
        monitor.on_block_imported(now, 11)
    watchdog = ProgressWatchdog(0.2, 2.0)
    watchdog.on_elected(now - TRIAL_S * is_due)
    faults = faults_of(monitor, watchdog, leader=True, paused=paused)
    assert (Fault.NO_BLOCKS in faults) is (is_stalled and is_due and not paused)


@pytest.mark.parametrize(("leaders", "expected"), [("a", {Fault.START_FAILED}), ("ba", set())])
def test_failed_start_is_no_fault_if_the_previous_leader_committed_nothing_either(leaders, expected):
    watchdog = ProgressWatchdog(0.2, 2.0)
    for node in leaders:
        watchdog.history.on_claim(GENESIS_TIME, node)
    assert faults_of(healthy_monitor(), watchdog, leader=True, _start_failures=2) == expected


@pytest.mark.parametrize("peers", [None, LIMITS.min_peer_count])
def test_unknown_or_minimal_peer_count_is_enough(peers):
    monitor = healthy_monitor()
    report_status(monitor, GENESIS_TIME, 10, GENESIS_TIME, peers)
    assert faults_of(monitor) == set()


def test_tolerance_begins_anew_in_each_interval_and_covers_only_the_builder():
    monitor = healthy_monitor(limits=HealthLimits(partial_tolerance_limit=1, partial_tolerance_interval_s=10))
    for after_s, status, fault in (
        (0, 206, Fault.BUILDER_TOLERATED),
        (1, 206, Fault.BUILDER_UNHEALTHY),
        (10, 206, Fault.BUILDER_TOLERATED),
        (11, 503, Fault.FALLBACK_EL_UNHEALTHY),
    ):
        monitor.on_rollup_boost_health(GENESIS_TIME + after_s, status)
        assert faults_of(monitor) == {fault}


def test_each_component_has_a_deadline_for_its_next_response():
    assert healthy_monitor().deadlines == (GENESIS_TIME + LIMITS.silence_s_max,) * 2


def test_op_node_that_catches_up_from_genesis_is_not_stalled():
    monitor = Monitor(LIMITS)
    for number, advanced_at in ((0, 5.0), (1, GENESIS_TIME)):
        report_status(monitor, GENESIS_TIME, number, 5.0)
        assert monitor.head_advanced_at == advanced_at


def test_pause_does_not_hide_why_a_group_is_unhealthy():
    assert health_of([Fault.PAUSED, Fault.DISK_SLOW]).unhealthy_reason is UnhealthyReason.DISK_SLOW


def test_every_fault_is_reported_beyond_its_end_once_the_group_has_been_healthy():
    tracker = FaultTracker(recovery_s=1.0)
    for fault in (Fault.STARTING, Fault.LAGGING, Fault.LAGGING):
        tracker.update(0.0, [fault])
    assert tracker.update(0.0, []).healthy
    tracker.update(1.0, [Fault.DISK_SLOW, Fault.OP_NODE_DOWN])
    assert [tracker.update(now, []).readiness for now in (1.9, 2.0)] == [Readiness.UNABLE, Readiness.READY]
