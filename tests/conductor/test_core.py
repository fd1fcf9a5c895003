"""Tests of the conductor's core through its public interface: events in, actions out."""

import msgspec
import pytest

from flashblocks.conductor.actions import (
    Action,
    AdoptBlocksAction,
    BackfillOpNodeAction,
    CancelStopSequencerAction,
    CompleteTransferRequestAction,
    FetchBlockAction,
    ProposeAction,
    PublishAction,
    PushBlockAction,
    QueryOpNodeAction,
    QueryRollupBoostAction,
    ScheduleTickAction,
    SendToRollupBoostAction,
    StartSequencerAction,
    StopSequencerAction,
    TransferLeadershipAction,
)
from flashblocks.conductor.epoch_claim import CLAIM_RETRY_S, PEER_REPORTS_WAIT_S_MAX, STANDALONE_TRANSFER_S_MAX
from flashblocks.conductor.events import (
    BackfillFinishedEvent,
    BlockFetchedEvent,
    BuilderState,
    BuilderStateEvent,
    ConductorPausedEvent,
    ConductorResumedEvent,
    FlashblockSubmittedEvent,
    LeadershipChangedEvent,
    OpNodeConnectionEvent,
    OpNodeStatus,
    OpNodeStatusEvent,
    OverrideStartedEvent,
    PeerReportEvent,
    ProposalResultEvent,
    PushBlockResultEvent,
    RaftStatus,
    RollupBoostConnectionEvent,
    RollupBoostHealthEvent,
    RunningChangedEvent,
    StartSequencerResultEvent,
    StateChangedEvent,
    StopSequencerResultEvent,
    TickEvent,
    TransferRequestedEvent,
    TransferResultEvent,
)
from flashblocks.conductor.faults import Fault
from flashblocks.conductor.health import HealthLimits, Readiness, UnhealthyReason
from flashblocks.conductor.health_poller import TICK_S
from flashblocks.conductor.lag import FOLLOWER_BATCH_INTERVAL_S
from flashblocks.conductor.op_node_sync import SELF_INSERT_GRACE_S, STALL_S_MAX
from flashblocks.conductor.operations import ALREADY_RUNNING, STALE_HEAD_ERRORS
from flashblocks.conductor.publishing import open_block_frames
from flashblocks.replicated_state.commands import (
    Accepted,
    BlockSealed,
    Claim,
    EpochClaimed,
    Rejected,
    RejectionReason,
    Rewind,
    UnknownOutcome,
)
from flashblocks.replicated_state.standalone import StandaloneChain
from flashblocks.wire.frames import CommittedFrame, LeadershipFrame, RejectedFrame
from tests.conductor.chain_builder import NODE
from tests.conductor.core_harness import OTHER, CoreHarness


def test_new_leader_claims_republishes_and_starts_without_timers() -> None:
    harness = CoreHarness()
    harness.chain.add_flashblocks(2)
    harness.elect()
    assert harness.last_action(ProposeAction).command == Claim(4, NODE)
    harness.commit_claim()
    published = [action for action in harness.actions if isinstance(action, PublishAction)]
    assert [one.frame.key for one in published] == [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1)]
    assert all(one.republished and one.frame.epoch == 4 for one in published)
    assert all(one.known_duplicate for one in published), "none of them was committed recently"
    assert SendToRollupBoostAction(LeadershipFrame(4, True)) in harness.actions
    assert harness.last_action(StartSequencerAction).block_hash == harness.chain.state_machine.head[1]


def elect_with_applied_log(harness: CoreHarness) -> tuple[ProposeAction, FlashblockSubmittedEvent]:
    """Return the claim, and the submission of a flashblock."""
    harness.dispatch(StateChangedEvent(EpochClaimed(3, OTHER), False))
    harness.chain.add_flashblocks(1)
    harness.had_applied_log = True
    harness.elect()
    frame = open_block_frames(harness.chain.state_machine.state)[0]
    return harness.last_action(ProposeAction), FlashblockSubmittedEvent(frame)


def test_leader_with_the_latest_state_builds_behind_its_claim_and_publishes_only_after_it() -> None:
    harness = CoreHarness()
    claim, submission = elect_with_applied_log(harness)
    assert StartSequencerAction in harness.action_types() and PublishAction not in harness.action_types()
    assert SendToRollupBoostAction(LeadershipFrame(4, True)) in harness.actions
    (append,) = harness.dispatch(submission)
    assert (append.command.epoch, harness.core.epoch) == (4, None)
    assert harness.chain.state_machine.apply(append.command)[0].reason is RejectionReason.UNCLAIMED_EPOCH
    harness.actions = [claim]
    harness.commit_claim()
    assert PublishAction in harness.action_types()
    assert SendToRollupBoostAction not in harness.action_types(), "rollup-boost would repeat its submissions"
    assert harness.dispatch(ProposalResultEvent(claim, Accepted())) == []
    assert harness.core.control.claimed and harness.core.router.proposal_epoch == 4


@pytest.mark.parametrize("end", ["rejected", "unknown", "deposed", "other claim"])
def test_pipelining_ends_with_a_claim_that_does_not_succeed(end: str) -> None:
    harness = CoreHarness()
    claim, submission = elect_with_applied_log(harness)
    harness.elected = end != "deposed"
    events = {
        "rejected": ProposalResultEvent(claim, Rejected(RejectionReason.STALE_EPOCH)),
        "unknown": ProposalResultEvent(claim, UnknownOutcome("timeout")),
        "deposed": LeadershipChangedEvent(False),
        "other claim": StateChangedEvent(EpochClaimed(4, OTHER), False),
    }
    assert SendToRollupBoostAction(LeadershipFrame(3, False)) in harness.dispatch(events[end])
    harness.now += CLAIM_RETRY_S
    harness.dispatch(TickEvent())
    (rejection,) = harness.dispatch(submission)
    assert rejection.frame.reason == "not_leader"


@pytest.mark.parametrize("obstacle", ["unapplied entries", "replay", "op-node ahead", "upstream's rollup-boost"])
def test_leader_waits_for_its_claim_unless_the_sequencer_can_simply_continue(obstacle: str) -> None:
    harness = CoreHarness()
    harness.dispatch(StateChangedEvent(EpochClaimed(3, OTHER), obstacle == "replay"))
    harness.had_applied_log = obstacle != "unapplied entries"
    if obstacle == "op-node ahead":
        harness.core.op_node_head = (2, bytes(32))
    elif obstacle == "upstream's rollup-boost":
        harness.dispatch(RollupBoostConnectionEvent(True, is_upstream=True))
    harness.elect()
    assert harness.last_action(ProposeAction).command == Claim(4, NODE)
    assert StartSequencerAction not in harness.action_types() and harness.core.router.proposal_epoch is None


def test_claim_is_retried_immediately_if_stale_and_after_delay_otherwise() -> None:
    harness = CoreHarness()
    harness.elect()
    harness.dispatch(ProposalResultEvent(harness.last_action(ProposeAction), Rejected(RejectionReason.STALE_EPOCH)))
    request = harness.last_action(ProposeAction)
    harness.dispatch(ProposalResultEvent(request, UnknownOutcome("timeout")))
    assert ProposeAction not in harness.action_types()
    assert harness.last_action(ScheduleTickAction).at_s == harness.now + CLAIM_RETRY_S
    harness.now += CLAIM_RETRY_S
    harness.dispatch(TickEvent())
    harness.dispatch(ProposalResultEvent(harness.last_action(ProposeAction), Accepted()))
    harness.now += 1.0
    assert ProposeAction not in {type(action) for action in harness.dispatch(TickEvent())}


def test_duplicate_claim_from_before_restart_is_followed_by_new_claim() -> None:
    harness = CoreHarness()
    harness.elect()
    harness.dispatch(ProposalResultEvent(harness.last_action(ProposeAction), Accepted(duplicate=True)))
    assert isinstance(harness.last_action(ProposeAction).command, Claim)


def test_ignores_claim_result_from_earlier_leadership() -> None:
    harness = CoreHarness()
    harness.elect()
    earlier = harness.last_action(ProposeAction)
    harness.elected = False
    harness.dispatch(LeadershipChangedEvent(False))
    harness.elect()
    now = harness.last_action(ProposeAction)
    harness.dispatch(ProposalResultEvent(earlier, Accepted()))
    harness.dispatch(ProposalResultEvent(now, Rejected(RejectionReason.STALE_EPOCH)))
    assert ProposeAction in harness.action_types(), "the later claim is still needed"


def test_transfers_leadership_to_standalone_peer_before_claiming() -> None:
    harness = CoreHarness()
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.READY, standalone=True)))
    harness.elect()
    assert harness.last_action(TransferLeadershipAction) == TransferLeadershipAction(
        OTHER, STANDALONE_TRANSFER_S_MAX, before_claim=True
    )
    assert ProposeAction not in harness.action_types()


def test_claim_waits_briefly_for_unqueried_peers() -> None:
    harness = CoreHarness()
    harness.core.context.peers.unqueried.add(OTHER)
    harness.elect()
    assert ProposeAction not in harness.action_types()
    assert harness.last_action(ScheduleTickAction).at_s == harness.now + PEER_REPORTS_WAIT_S_MAX
    assert ProposeAction in {type(action) for action in harness.dispatch(PeerReportEvent(OTHER, None))}


def test_only_leader_accepts_submissions_and_publishes_only_commits() -> None:
    harness = CoreHarness()
    harness.chain.add_flashblocks(1)
    frame = open_block_frames(harness.chain.state_machine.state)[0]
    assert harness.dispatch(FlashblockSubmittedEvent(frame)) == [
        SendToRollupBoostAction(RejectedFrame(2, 0, frame.payload_id, "not_leader"))
    ]
    harness.become_leader()
    harness.dispatch(FlashblockSubmittedEvent(frame))
    assert harness.action_types() == {ProposeAction}
    proposal = harness.last_action(ProposeAction)
    assert proposal.command.epoch == 4
    repeated = msgspec.structs.replace(frame, epoch=4)
    assert harness.dispatch(ProposalResultEvent(proposal, Accepted(duplicate=True))) == [
        SendToRollupBoostAction(CommittedFrame(repeated))
    ]
    assert harness.dispatch(ProposalResultEvent(proposal, UnknownOutcome("timeout"))) == []
    rejection = SendToRollupBoostAction(RejectedFrame(2, 0, frame.payload_id, "index_gap"))
    assert harness.dispatch(ProposalResultEvent(proposal, Rejected(RejectionReason.INDEX_GAP))) == [rejection]


def test_leader_with_slow_disk_transfers_only_to_healthier_peer() -> None:
    harness = CoreHarness()
    harness.become_leader()
    harness.disk_slow = True
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.WITHOUT_BUILDER)))
    harness.dispatch(TickEvent())
    assert TransferLeadershipAction not in harness.action_types(), "the peer is no healthier"
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.READY)))
    harness.dispatch(TickEvent())
    assert harness.last_action(TransferLeadershipAction).target == OTHER


def test_leader_with_minority_fork_schedule_transfers_leadership() -> None:
    harness = CoreHarness(others=(OTHER, "sequencer-2"))
    harness.fork_schedule = "karst 5"
    harness.become_leader()
    harness.report_op_node_status(QueryOpNodeAction(0), active=True)
    new = harness.report(Readiness.READY, fork_schedule="karst 5, lagoon 9")
    harness.dispatch(PeerReportEvent(OTHER, new))
    harness.dispatch(TickEvent())
    assert TransferLeadershipAction not in harness.action_types(), "one of three is not a majority"
    harness.dispatch(PeerReportEvent("sequencer-2", msgspec.structs.replace(new, node="sequencer-2")))
    harness.dispatch(TickEvent())
    assert harness.last_action(TransferLeadershipAction).target == OTHER
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.OTHER_FORKS


def test_leader_whose_op_node_dies_transfers_and_stops_publishing() -> None:
    harness = CoreHarness()
    harness.become_leader()
    assert harness.core.control.active
    harness.dispatch(OpNodeConnectionEvent(False))
    transfer = harness.last_action(TransferLeadershipAction)
    assert transfer.target == OTHER
    harness.elected = False
    harness.dispatch(LeadershipChangedEvent(False))
    assert harness.core.epoch is None
    harness.dispatch(TransferResultEvent(transfer, ok=True))
    assert harness.core.control.in_progress is None


def test_polls_idle_rollup_boost_before_its_timeout() -> None:
    harness = CoreHarness()
    harness.dispatch(RollupBoostHealthEvent(200, harness.core.poller.rollup_boost_query.request))

    def quiet_for_s(seconds: float) -> float | None:
        """Return the idle time after which rollup-boost is polled, or None if it is not."""
        harness.dispatch(RollupBoostHealthEvent(200))
        started_at = harness.now
        while harness.core.tick_due_at < started_at + seconds:
            harness.now = harness.core.tick_due_at
            if QueryRollupBoostAction in {type(each) for each in harness.dispatch(TickEvent())}:
                return harness.now - started_at
        return None

    assert [quiet_for_s(0.35) for _ in range(5)] == [None] * 5
    polled_after_s = quiet_for_s(5.0)
    assert polled_after_s is not None and polled_after_s <= HealthLimits().silence_s_max - 0.25
    assert Fault.ROLLUP_BOOST_SILENT not in harness.core.control.faults
    harness.now += HealthLimits().silence_s_max
    harness.dispatch(TickEvent())
    assert Fault.ROLLUP_BOOST_SILENT in harness.core.control.faults


def test_follower_detects_hung_op_node_as_fast_as_leader() -> None:
    harness = CoreHarness()
    last = harness.now
    while harness.core.control.health.unhealthy_reason is not UnhealthyReason.CONNECTION_DOWN:
        harness.dispatch(RollupBoostHealthEvent(200))
        harness.now = harness.core.tick_due_at
        harness.dispatch(TickEvent())
        if QueryOpNodeAction in harness.action_types() and harness.now < 102.0:
            harness.report_op_node_status(harness.last_action(QueryOpNodeAction))
            last = harness.now
        assert harness.now < 110.0
    assert harness.now - last <= HealthLimits().silence_s_max + TICK_S


@pytest.mark.parametrize(("leads", "ticks_max", "polls_min"), [(False, 2, 24), (True, 41, 39)])
def test_commits_replace_the_ticks_that_start_no_poll(leads: bool, ticks_max: int, polls_min: int) -> None:
    harness = CoreHarness()
    if leads:
        harness.become_leader()
    ticks = polls = 0
    report_at = harness.now
    for _ in range(50):
        report_at += 0.2
        while harness.now < report_at:
            is_tick = harness.core.tick_due_at < report_at
            harness.now = min(harness.core.tick_due_at, report_at)
            harness.core.watchdog.on_commit(harness.now, own=leads)
            harness.dispatch(TickEvent() if is_tick else RollupBoostHealthEvent(200))
            ticks += is_tick
            if query := harness.core.poller.op_node_query.request:
                polls += 1
                harness.report_op_node_status(query, active=leads)
            assert harness.core.control.health.healthy
    assert ticks <= ticks_max and polls >= polls_min


def test_tick_follows_the_deadline_of_a_leader_that_commits_nothing() -> None:
    harness = CoreHarness()
    harness.become_leader()
    while harness.core.control.health.healthy and harness.now < 102.0:
        deadline = harness.core.watchdog.deadline
        harness.now = harness.core.tick_due_at
        harness.dispatch(RollupBoostHealthEvent(200))
        if query := harness.core.poller.op_node_query.request:
            harness.report_op_node_status(query, active=True, head_timestamp=100.0)
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.NO_PROGRESS
    assert deadline is not None and deadline < harness.now < deadline + TICK_S
    assert harness.core.tick_due_at == harness.now + TICK_S, "an unhealthy leader retries without waiting for events"


def test_transfers_leadership_before_stopping_sequencer() -> None:
    harness = CoreHarness()
    harness.become_leader()
    harness.dispatch(RollupBoostHealthEvent(503))
    assert StopSequencerAction not in harness.action_types()
    harness.elected = False
    harness.dispatch(TransferResultEvent(harness.last_action(TransferLeadershipAction), ok=True))
    harness.dispatch(StopSequencerResultEvent(harness.last_action(StopSequencerAction), ok=True))
    assert not harness.core.control.active and harness.core.control.in_progress is None


def test_hung_stop_does_not_block_new_leader() -> None:
    harness = CoreHarness()
    harness.core.control.on_active(True)
    harness.dispatch(TickEvent())
    stop = harness.last_action(StopSequencerAction)
    harness.elect()
    assert CancelStopSequencerAction() in harness.actions
    harness.dispatch(StopSequencerResultEvent(stop, ok=True))
    assert harness.core.control.active, "the result of a cancelled stop is ignored"


def test_syncs_lagging_op_node_before_starting_sequencer() -> None:
    harness = CoreHarness(blocks=20)
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.BEHIND)))
    harness.elect()
    harness.commit_claim()
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), f"{STALE_HEAD_ERRORS[0]}: …"))
    first = harness.chain.state_machine.state.sealed_blocks[0]
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), (1, first.block_hash))
    pushed = []
    while PushBlockAction in harness.action_types() or QueryOpNodeAction in harness.action_types():
        if PushBlockAction in harness.action_types():
            pushed.append(harness.last_action(PushBlockAction).block)
            harness.dispatch(PushBlockResultEvent(harness.last_action(PushBlockAction), ok=True))
        else:
            harness.report_op_node_status(
                harness.last_action(QueryOpNodeAction), (pushed[-1].number, pushed[-1].block_hash)
            )
    assert [block.number for block in pushed] == list(range(2, 21))
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), ALREADY_RUNNING))
    assert harness.core.control.active


@pytest.mark.parametrize("peer", [Readiness.READY, Readiness.BEHIND])
def test_start_waits_for_a_reset_only_if_no_other_group_is_ready(peer) -> None:
    harness = CoreHarness(blocks=20)
    harness.elect()
    harness.commit_claim()
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), f"{STALE_HEAD_ERRORS[0]}: …"))
    harness.dispatch(PeerReportEvent(OTHER, harness.report(peer)))
    first = harness.chain.state_machine.state.sealed_blocks[0]
    harness.report_op_node_status(harness.core.poller.op_node_query.request, (1, first.block_hash))
    seen = harness.action_types()
    for _ in range(8):
        harness.now += 0.2
        seen |= set(map(type, harness.dispatch(RollupBoostHealthEvent(200)) + harness.dispatch(TickEvent())))
        if (request := harness.core.poller.op_node_query.request) is not None:
            seen |= set(map(type, harness.dispatch(OpNodeStatusEvent(request, None, resetting=True))))
    assert (TransferLeadershipAction in seen) == (peer is Readiness.READY)


@pytest.mark.parametrize(("is_halted", "trial_s"), [(False, 5.0), (True, 40.0)])
def test_resetting_leader_has_a_longer_trial_if_its_predecessor_committed_nothing(is_halted, trial_s) -> None:
    harness = CoreHarness()
    if is_halted:
        harness.dispatch(StateChangedEvent(EpochClaimed(3, OTHER), False))
    harness.become_leader()
    harness.op_node_resets = True
    assert harness.run(45.0, until=TransferLeadershipAction) == pytest.approx(trial_s, abs=0.3)
    assert Fault.NO_BLOCKS in harness.core.control.faults


def test_group_whose_builder_lacks_blocks_reports_that_it_has_no_builder() -> None:
    harness = CoreHarness()
    harness.dispatch(BuilderStateEvent(BuilderState.BEHIND))
    assert harness.core.control.readiness is Readiness.WITHOUT_BUILDER
    harness.dispatch(BuilderStateEvent(BuilderState.IN_SYNC))
    harness.run(1.1)
    assert harness.core.control.readiness is Readiness.READY


def test_starts_that_failed_on_a_discarded_head_cause_no_transfer() -> None:
    harness = CoreHarness(blocks=3)
    harness.elect()
    harness.commit_claim()
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), "invalid block"))
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.READY)))
    state = harness.chain.state_machine.state
    _, (rewound,) = harness.chain.state_machine.apply(Rewind(state.epoch + 1, NODE, 2, state.hash_at(2), "a test"))
    harness.dispatch(StateChangedEvent(rewound, False))
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), "not ready"))
    harness.now += 0.11
    harness.dispatch(TickEvent())
    assert StartSequencerAction in harness.action_types() and TransferLeadershipAction not in harness.action_types()


def test_pushes_single_flashblock_blocks_while_claim_is_pending() -> None:
    harness = CoreHarness()
    op_node_head = harness.chain.state_machine.head
    pushed = []
    for _ in range(9):
        if (request := harness.core.poller.op_node_query.request) is not None:
            harness.report_op_node_status(request, op_node_head)
        harness.dispatch(RollupBoostHealthEvent(200))
        harness.chain.add_blocks(1, flashblocks=1)
        harness.now += 0.2
        harness.dispatch(StateChangedEvent(BlockSealed(3, OTHER, *harness.chain.state_machine.head, False), False))
        if PushBlockAction in harness.action_types():
            push = harness.last_action(PushBlockAction)
            pushed.append(len(push.ancestors) + 1)
            op_node_head = push.block.number, push.block.block_hash
            harness.dispatch(PushBlockResultEvent(push, ok=True))
    assert pushed == [5], "a follower's op-node gets one batch per second"
    harness.elect()
    push = harness.last_action(PushBlockAction)
    assert [block.number for block in (*push.ancestors, push.block)] == [7, 8, 9, 10]
    harness.commit_claim()
    assert StartSequencerAction not in harness.action_types()
    harness.dispatch(PushBlockResultEvent(push, ok=True))
    assert harness.last_action(StartSequencerAction).block_hash == harness.chain.state_machine.head[1]


def test_queries_op_node_after_fast_path_push_fails() -> None:
    harness = CoreHarness()
    harness.chain.add_blocks(1, flashblocks=1)
    harness.now += FOLLOWER_BATCH_INTERVAL_S
    harness.dispatch(StateChangedEvent(BlockSealed(3, OTHER, *harness.chain.state_machine.head, False), False))
    harness.dispatch(PushBlockResultEvent(harness.last_action(PushBlockAction), ok=False))
    assert QueryOpNodeAction in harness.action_types()


def test_backfills_stalled_op_node() -> None:
    harness = CoreHarness(blocks=20)
    first = harness.chain.state_machine.state.sealed_blocks[0]
    harness.dispatch(StateChangedEvent(BlockSealed(3, OTHER, *harness.chain.state_machine.head, False), False))
    started_at = harness.now
    waiting = list[Action]()
    while BackfillOpNodeAction not in harness.action_types() and harness.now < started_at + 10:
        waiting += [each for each in harness.actions if isinstance(each, QueryOpNodeAction | PushBlockAction)]
        if not waiting:
            harness.now += 0.01
            harness.dispatch(TickEvent())
        elif isinstance(request := waiting.pop(0), QueryOpNodeAction):
            harness.report_op_node_status(request, (1, first.block_hash))
        else:
            harness.dispatch(PushBlockResultEvent(request, ok=True))
    assert STALL_S_MAX <= harness.now - started_at < 2 * STALL_S_MAX
    assert harness.last_action(BackfillOpNodeAction).below_number == first.number
    harness.dispatch(BackfillFinishedEvent(harness.last_action(BackfillOpNodeAction)))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction))
    assert not {PushBlockAction, BackfillOpNodeAction, QueryOpNodeAction} & harness.action_types(), (
        "the op-node is in sync"
    )


def test_transfers_leadership_when_sequencer_start_times_out() -> None:
    harness = CoreHarness()
    harness.elect()
    harness.commit_claim()
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), "timeout", timed_out=True))
    assert harness.last_action(TransferLeadershipAction).target == OTHER


def test_new_leader_does_not_wait_for_a_push_to_a_hung_op_node() -> None:
    harness = CoreHarness()
    harness.chain.add_blocks(1, flashblocks=1)
    harness.dispatch(StateChangedEvent(BlockSealed(3, OTHER, *harness.chain.state_machine.head, False), False))
    harness.elect()
    assert PushBlockAction in harness.action_types()
    harness.commit_claim()
    harness.op_node_hangs = True
    harness.run(0.9, until=TransferLeadershipAction)
    assert harness.last_action(TransferLeadershipAction).target == OTHER


@pytest.mark.parametrize("fault", ["op_node_hangs", "rollup_boost_hangs"])
def test_follower_is_unhealthy_only_while_a_component_hangs(fault: str) -> None:
    harness = CoreHarness()
    harness.op_node_fields = {"head_timestamp": harness.now + 60}
    for hangs in (False, True, False):
        setattr(harness, fault, hangs)
        harness.run(3.0)
        assert harness.core.control.health.healthy is not hangs


def test_pushes_sealed_block_to_follower_and_retries_on_failure() -> None:
    harness = CoreHarness()
    before = harness.chain.state_machine.head
    harness.chain.add_blocks(1)
    number, block_hash = harness.chain.state_machine.head
    harness.dispatch(StateChangedEvent(BlockSealed(3, OTHER, number, block_hash, False), False))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), before)
    push = harness.last_action(PushBlockAction)
    assert push.block.block_hash == block_hash
    harness.dispatch(PushBlockResultEvent(push, ok=False))
    harness.now = harness.last_action(ScheduleTickAction).at_s
    assert QueryOpNodeAction in {type(action) for action in harness.dispatch(TickEvent())}


def test_leader_adopts_blocks_ahead_of_log_and_is_unhealthy_if_rejected() -> None:
    harness = CoreHarness()
    harness.elect()
    harness.commit_claim()
    harness.dispatch(StartSequencerResultEvent(harness.last_action(StartSequencerAction), f"{STALE_HEAD_ERRORS[1]}: …"))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), (5, b"\x05" * 32))
    assert harness.last_action(FetchBlockAction).number == 2
    harness.dispatch(BlockFetchedEvent(harness.last_action(FetchBlockAction), None))
    assert harness.core.control.readiness is Readiness.BEHIND
    assert harness.last_action(TransferLeadershipAction).target == OTHER


def test_operator_transfer_request_always_completes() -> None:
    harness = CoreHarness()
    assert harness.dispatch(TransferRequestedEvent(5, None)) == [CompleteTransferRequestAction(5, True)]
    harness.become_leader()
    harness.dispatch(TransferRequestedEvent(6, None))
    harness.dispatch(TransferResultEvent(harness.last_action(TransferLeadershipAction), ok=False))
    assert CompleteTransferRequestAction(6, False) in harness.actions
    assert SendToRollupBoostAction(LeadershipFrame(4, True)) in harness.actions, (
        "submissions were rejected during the transfer"
    )
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.UNABLE)))
    assert harness.dispatch(TransferRequestedEvent(7, None)) == [CompleteTransferRequestAction(7, False)]


def test_no_actions_before_conductor_runs() -> None:
    harness = CoreHarness()
    harness.dispatch(RunningChangedEvent(False))
    harness.elect()
    assert harness.actions == []
    harness.dispatch(RunningChangedEvent(True))
    assert harness.last_action(ProposeAction).command == Claim(4, NODE)


def test_paused_conductor_claims_but_starts_sequencer_only_after_resume() -> None:
    harness = CoreHarness()
    harness.dispatch(PeerReportEvent(OTHER, harness.report(Readiness.UNABLE)))
    harness.dispatch(ConductorPausedEvent())
    harness.elect()
    harness.commit_claim()
    assert StartSequencerAction not in harness.action_types()
    harness.dispatch(ConductorResumedEvent(False))
    assert StartSequencerAction in harness.action_types()


class OverriddenHarness(CoreHarness):
    overridden = False

    @property
    def raft_status(self) -> RaftStatus:
        chain = StandaloneChain(self.chain.state_machine.state, 0, None) if self.overridden else None
        return msgspec.structs.replace(super().raft_status, overridden=self.overridden, standalone_chain=chain)


def test_override_adopts_the_head_of_an_op_node_that_is_still_sequencing() -> None:
    harness = OverriddenHarness(blocks=2)
    ahead = (5, b"\x05" * 32)
    harness.core.control.on_active(True)
    harness.overridden = True
    harness.dispatch(OverrideStartedEvent())
    harness.dispatch(StateChangedEvent(EpochClaimed(3, NODE), False))
    harness.now += SELF_INSERT_GRACE_S
    harness.dispatch(TickEvent())
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), ahead, active=True)
    assert harness.last_action(AdoptBlocksAction) == AdoptBlocksAction(3, *ahead)


def test_status_that_arrives_after_the_op_node_disconnected_is_ignored() -> None:
    harness = CoreHarness()
    harness.dispatch(OpNodeConnectionEvent(False))
    now = harness.now
    late = OpNodeStatus(
        head_number=1, head_hash=bytes(32), head_timestamp=now, safe_timestamp=now, peers=4, active=True
    )
    harness.dispatch(OpNodeStatusEvent(QueryOpNodeAction(harness.core.control.operation_count), late))
    assert harness.core.op_node_head is None and not harness.core.control.active
