"""When the core hands over, from its events to the request for a transfer."""

import pytest

from flashblocks.actors.conductor.diagnosis import Diagnosis
from flashblocks.conductor import events
from flashblocks.conductor.actions import (
    ProposeAction,
    PushBlockAction,
    StartSequencerAction,
    StopSequencerAction,
    TransferLeadershipAction,
)
from flashblocks.conductor.faults import Fault
from flashblocks.conductor.health import Readiness, UnhealthyReason
from flashblocks.conductor.transfers import StayReason
from flashblocks.replicated_state.commands import Accepted, BlockSealed, EpochClaimed
from tests.conductor.core_harness import OTHER, CoreHarness


def leader(**raft_fields):
    harness = CoreHarness()
    harness.become_leader()
    harness.run(0)
    harness.raft_fields = raft_fields
    return harness


def claim(harness):
    harness.elect()
    request = harness.last_action(ProposeAction)
    harness.commit_claim()
    actions = harness.actions
    harness.dispatch(events.ProposalResultEvent(request, Accepted()))
    harness.actions = actions


def transfer_after_s(harness, seconds=10.0, **options):
    if TransferLeadershipAction in harness.action_types():
        return 0
    return harness.run(seconds, until=TransferLeadershipAction, **options)


@pytest.mark.parametrize(("hangs_after_s", "limit_s"), [(0.0, 0.8), (0.5, 1.15), (1.05, 1.15)])
@pytest.mark.parametrize("disk_slow", [False, True])
def test_new_leader_does_not_wait_for_a_push(hangs_after_s, limit_s, disk_slow):
    harness = CoreHarness()
    harness.peer_readiness[OTHER] = Readiness.WITHOUT_BUILDER  # a slow disk alone causes no transfer
    harness.run(0.5)
    harness.op_node_head = harness.chain.state_machine.head
    harness.chain.add_blocks(1, flashblocks=3)
    harness.dispatch(events.StateChangedEvent(BlockSealed(3, OTHER, *harness.chain.state_machine.head, False), False))
    assert harness.run(0, until=PushBlockAction) == 0
    harness.disk_slow = disk_slow
    claim(harness)
    assert transfer_after_s(harness, hangs_after_s) is None
    harness.op_node_hangs = True
    assert transfer_after_s(harness, limit_s - hangs_after_s) is not None


def test_sequencer_that_starts_after_the_transfer_is_stopped():
    harness = CoreHarness()
    claim(harness)
    start = harness.last_action(StartSequencerAction)
    harness.run(0)
    harness.dispatch(events.RollupBoostConnectionEvent(False))
    transfer = harness.last_action(TransferLeadershipAction)
    harness.dispatch(events.StartSequencerResultEvent(start, None))
    harness.elected = False
    harness.dispatch(events.TransferResultEvent(transfer, True))
    assert harness.run(0.5, until=StopSequencerAction) is not None


def test_leader_that_is_elected_again_does_not_wait_for_its_stop():
    harness = leader()
    harness.op_node_hangs = True
    assert transfer_after_s(harness) == 0.8
    transfer = harness.last_action(TransferLeadershipAction)
    harness.elected = False
    harness.dispatch(events.LeadershipChangedEvent(False))
    harness.dispatch(events.TransferResultEvent(transfer, True))
    assert StopSequencerAction in harness.action_types()
    harness.elect()
    assert transfer_after_s(harness) == 0


def test_failed_transfer_is_repeated_after_a_pause():
    harness = leader()
    harness.dispatch(events.OpNodeConnectionEvent(False))
    harness.dispatch(events.TransferResultEvent(harness.last_action(TransferLeadershipAction), False))
    assert harness.core.transfer_plan.reason is StayReason.PEERS_FAILED
    assert 1.0 <= transfer_after_s(harness) <= 1.05


@pytest.mark.parametrize(("is_halted", "after_s"), [(False, 0.0), (True, 1.15)])
def test_failed_start_hands_over_at_once_unless_the_last_leader_built_nothing(is_halted, after_s):
    harness = CoreHarness()
    if is_halted:
        harness.dispatch(events.StateChangedEvent(EpochClaimed(3, OTHER), False))
    claim(harness)
    harness.dispatch(events.StartSequencerResultEvent(harness.last_action(StartSequencerAction), "timeout", True))
    assert transfer_after_s(harness) == after_s


def test_leader_whose_claim_is_never_committed_hands_over():
    harness = CoreHarness()
    harness.run(3.0)
    harness.elect()
    assert 5.0 <= transfer_after_s(harness) <= 5.05
    assert harness.core.transfer_plan.fault is Fault.NO_BLOCKS


def test_keepalives_do_not_excuse_a_stalled_chain_for_long():
    harness = CoreHarness()
    harness.run(6.0)
    harness.become_leader()
    keepalive = events.RollupBoostHealthEvent(200, no_flashblocks=True)
    assert 5.0 <= transfer_after_s(harness, each_tick=lambda: harness.dispatch(keepalive)) <= 5.05
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.CHAIN_STALLED


def test_dead_op_node_is_blamed_beside_a_slow_disk():
    harness = leader(disk_slow=True)
    harness.dispatch(events.OpNodeConnectionEvent(False))
    loss = Diagnosis(harness.core, {}, 0.2, None).explain()
    assert (loss.component, loss.reason) == ("op-node", "connection closed")
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.CONNECTION_DOWN


def test_leader_that_was_paused_after_its_start_stays():
    harness = leader()
    harness.dispatch(events.ConductorPausedEvent())
    harness.op_node_active = False  # stopped by the operator
    assert transfer_after_s(harness, 2.0) is None
    assert harness.core.transfer_plan.reason is StayReason.OPERATOR
    harness.dispatch(events.ConductorStoppedEvent())
    assert TransferLeadershipAction in harness.action_types()


def test_resumed_leader_gets_the_time_to_start():
    harness = leader()
    harness.dispatch(events.ConductorPausedEvent())
    harness.op_node_active = False
    harness.run(6.0)
    harness.dispatch(events.ConductorResumedEvent(False))
    assert StartSequencerAction in harness.action_types()
    assert transfer_after_s(harness) == 1.15


def test_paused_conductor_passes_on_leadership_that_it_receives():
    harness = CoreHarness(paused=True)
    harness.elect()
    assert transfer_after_s(harness) == 0
    assert harness.core.control.health.healthy


@pytest.mark.parametrize(("shared_stall_s", "after_s"), [(0.0, 1.15), (0.2, 7.2)])
def test_silent_leader_stays_only_for_a_stall_that_its_peers_share(shared_stall_s, after_s):
    harness = leader(stall_s=0.2, shared_stall_s=shared_stall_s)
    assert transfer_after_s(harness) == pytest.approx(after_s, abs=0.06)
    assert harness.core.step_timeout_s == 1 + 30 * shared_stall_s


@pytest.mark.parametrize(
    ("event", "is_certain"),
    [
        (events.OpNodeConnectionEvent(False), True),
        (events.RollupBoostConnectionEvent(False), True),
        (events.RollupBoostHealthEvent(206, lost_client=True), True),
        (events.RollupBoostHealthEvent(503, lost_client=True), True),
        (events.RollupBoostHealthEvent(206), False),
        (events.RollupBoostHealthEvent(503), False),
    ],
)
def test_only_a_dead_process_costs_a_starved_cluster_its_leader_at_once(event, is_certain):
    harness = leader(shared_stall_s=0.2)
    harness.dispatch(event)
    assert (TransferLeadershipAction in harness.action_types()) == is_certain


def test_leader_stays_only_during_the_onset_of_a_stall_that_no_peer_reports():
    harness = leader(onset_stall_s=0.2)
    assert transfer_after_s(harness, 2.0) is None
    assert harness.core.step_timeout_s == 1
    harness.raft_fields = {}
    assert transfer_after_s(harness) == 0


def test_leader_that_is_starved_alone_hands_over():
    harness = leader(shared_stall_s=0.05, starved_alone=True)
    assert transfer_after_s(harness) == 0
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.STARVED
