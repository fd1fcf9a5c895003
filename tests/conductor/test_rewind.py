"""Tests of rewinds in the core: subscribers are notified, and the op-node rewinds before submissions resume."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor.actions import (
    AnnounceRewindAction,
    ProposeAction,
    PublishAction,
    PushBlockAction,
    QueryOpNodeAction,
    RewindOpNodeAction,
    ScheduleTickAction,
    SendToRollupBoostAction,
)
from flashblocks.conductor.events import (
    FlashblockSubmittedEvent,
    PushBlockResultEvent,
    RewindOpNodeResultEvent,
    RollupBoostConnectionEvent,
    StateChangedEvent,
    TickEvent,
)
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.conductor.lag import LAG_S_MAX
from flashblocks.conductor.op_node_sync import SELF_INSERT_GRACE_S
from flashblocks.conductor.publishing import open_block_frames
from flashblocks.replicated_state.commands import BlockSealed, Rewind
from flashblocks.wire.frames import CommittedFrame, LeadershipFrame, RejectedFrame, RewindFrame, SealedFrame
from flashblocks.wire.payload_id import with_payload_era
from tests.conductor.chain_builder import NODE
from tests.conductor.core_harness import CoreHarness, rewind


def test_leader_announces_rewind_and_rejects_submissions_until_op_node_rewinds() -> None:
    harness = CoreHarness(blocks=4)
    harness.chain.add_flashblocks(1)
    frame = open_block_frames(harness.chain.state_machine.state)[0]
    harness.become_leader()
    before = harness.chain.state_machine.head
    target = rewind(harness, 2)
    (rewind_frame,) = harness.chain.state_machine.state.rewinds
    assert (
        AnnounceRewindAction(replace(rewind_frame, highest_head=4)) in harness.actions
        and SendToRollupBoostAction(rewind_frame) in harness.actions
    )
    assert SendToRollupBoostAction(LeadershipFrame(rewind_frame.epoch, True)) in harness.actions
    assert (harness.core.epoch, harness.core.sealer.epoch) == (rewind_frame.epoch, None)
    request = harness.last_action(QueryOpNodeAction)
    assert harness.dispatch(FlashblockSubmittedEvent(frame)) == [
        SendToRollupBoostAction(RejectedFrame(5, 0, frame.payload_id, "rewinding"))
    ]
    harness.report_op_node_status(request, before, active=True)
    op_node_rewind = harness.last_action(RewindOpNodeAction)
    assert (op_node_rewind.number, op_node_rewind.block_hash) == target
    harness.dispatch(RewindOpNodeResultEvent(op_node_rewind, ok=True))
    assert harness.core.sealer.epoch == rewind_frame.epoch
    assert SendToRollupBoostAction(LeadershipFrame(rewind_frame.epoch, True)) in harness.actions, (
        "rejected flashblocks must be resubmitted"
    )
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target, active=True)
    harness.dispatch(FlashblockSubmittedEvent(frame))
    assert ProposeAction in harness.action_types()


@pytest.mark.parametrize("reconnects", [False, True])
def test_rollup_boost_can_tell_a_discarded_block_by_its_epoch_if_the_state_is_ahead_of_its_changes(reconnects) -> None:
    harness = CoreHarness()
    machine = harness.chain.state_machine
    harness.dispatch(StateChangedEvent(BlockSealed(3, NODE, *machine.head, False), False))
    target = machine.head
    queued = []
    apply = machine.apply

    def apply_and_queue(command):
        result, changes = apply(command)
        queued.extend(changes)
        return result, changes

    machine.apply = apply_and_queue
    harness.chain.add_blocks(1, flashblocks=1)
    machine.apply(Rewind(4, NODE, *target, "why"))
    events = [RollupBoostConnectionEvent(True)] if reconnects else []
    events += [StateChangedEvent(change, False) for change in queued]
    actions = [action for event in events for action in harness.dispatch(event)]
    frames = [action.frame for action in actions if isinstance(action, SendToRollupBoostAction)]
    epochs = [
        (type(each), getattr(each, "frame", each).epoch) for each in frames if not isinstance(each, LeadershipFrame)
    ]
    assert epochs == [(RewindFrame, 4)] * reconnects + [(CommittedFrame, 3), (SealedFrame, 3), (RewindFrame, 4)]


def test_every_rewind_is_announced_if_the_state_is_two_rewinds_ahead_of_its_changes() -> None:
    harness = CoreHarness(blocks=6)
    machine = harness.chain.state_machine
    harness.dispatch(StateChangedEvent(BlockSealed(3, NODE, *machine.head, False), False))
    _, (first,) = machine.apply(Rewind(4, NODE, 2, machine.state.hash_at(2), "deep"))
    harness.chain.epoch = 4
    harness.chain.add_blocks(2)
    machine.apply(Rewind(5, NODE, *machine.head, "shallow"))
    actions = harness.dispatch(StateChangedEvent(first, False))
    assert [each.frame.number for each in actions if isinstance(each, AnnounceRewindAction)] == [2, 4]


def test_sequencer_drops_its_block_when_only_open_block_is_rewound() -> None:
    harness = CoreHarness(blocks=2)
    harness.become_leader()
    target = rewind(harness, 0)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target, active=True)
    assert harness.last_action(RewindOpNodeAction) == RewindOpNodeAction(*target)


def test_late_flashblock_of_the_rewound_open_block_is_rejected() -> None:
    harness = CoreHarness(blocks=2)
    harness.chain.add_flashblocks(1)
    late = open_block_frames(harness.chain.state_machine.state)[0]
    harness.become_leader()
    target = rewind(harness, 0)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target, active=True)
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=True))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target, active=True)
    assert harness.dispatch(FlashblockSubmittedEvent(late)) == [
        SendToRollupBoostAction(RejectedFrame(3, 0, late.payload_id, "rewinding"))
    ]
    harness.dispatch(FlashblockSubmittedEvent(replace(late, payload_id=with_payload_era(late.payload_id, 1))))
    assert ProposeAction in harness.action_types()


def test_leader_that_rewinds_sends_subscribers_nothing_that_they_have() -> None:
    harness = CoreHarness(blocks=6)
    harness.become_leader()
    rewind(harness, 4)
    harness.chain.add_blocks(2)
    rewind(harness, 1)
    _, newest = harness.chain.state_machine.state.rewinds
    sent = [action for action in harness.actions if isinstance(action, AnnounceRewindAction | PublishAction)]
    assert sent == [AnnounceRewindAction(replace(newest, highest_head=6))]


def test_follower_that_missed_rewinds_rewinds_far_enough_and_resyncs() -> None:
    harness = CoreHarness(blocks=6)
    old = harness.chain.state_machine.head
    low = rewind(harness, 4)
    harness.chain.add_blocks(2)
    rewind(harness, 1)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    first = harness.last_action(RewindOpNodeAction)
    assert first.number == low[0] + 1
    harness.dispatch(RewindOpNodeResultEvent(first, ok=False))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    second = harness.last_action(RewindOpNodeAction)
    assert (second.number, second.block_hash) == low
    harness.dispatch(RewindOpNodeResultEvent(second, ok=True))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), low)
    assert harness.last_action(PushBlockAction).block.number == low[0] + 1


def test_block_whose_push_ends_after_a_rewind_is_rewound_at_once() -> None:
    harness = CoreHarness(blocks=2)
    target = harness.chain.state_machine.head
    harness.chain.add_blocks(1)
    pushed = harness.chain.state_machine.head
    harness.dispatch(StateChangedEvent(BlockSealed(3, NODE, *pushed, False), False))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target)
    push = harness.last_action(PushBlockAction)
    rewind(harness, 1)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), target)
    harness.dispatch(PushBlockResultEvent(push, ok=True))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), pushed)
    assert harness.last_action(RewindOpNodeAction) == RewindOpNodeAction(*target)


def test_failed_op_node_rewind_is_retried_after_delay() -> None:
    harness = CoreHarness(blocks=2)
    old = harness.chain.state_machine.head
    rewind(harness, 1)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=False))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    assert RewindOpNodeAction not in harness.action_types()
    harness.now = harness.last_action(ScheduleTickAction).at_s
    harness.dispatch(TickEvent())
    assert QueryOpNodeAction in harness.action_types()


def test_op_node_that_cannot_rewind_gets_the_block_that_replaces_its_head() -> None:
    harness = CoreHarness(blocks=4)
    number, old_hash = harness.chain.state_machine.head
    rewind(harness, 3)
    harness.chain.add_blocks(3, flashblocks=2)
    assert old_hash in harness.chain.state_machine.state.rewound_hashes
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), (number, old_hash))
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=False))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), (number, old_hash))
    assert harness.last_action(PushBlockAction).block.number == number


def test_timed_out_rewind_is_not_followed_by_a_deeper_one() -> None:
    harness = CoreHarness(blocks=6)
    rewind(harness, 4)
    harness.chain.add_blocks(2)
    old = harness.chain.state_machine.head
    target = rewind(harness, 1)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=False, timed_out=True))
    harness.now = harness.last_action(ScheduleTickAction).at_s
    harness.dispatch(TickEvent())
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    assert harness.last_action(RewindOpNodeAction) == RewindOpNodeAction(*target)


def test_height_required_before_a_rewind_does_not_count_as_in_sync_after_it() -> None:
    harness = CoreHarness(blocks=2)
    harness.become_leader()
    harness.dispatch(StateChangedEvent(BlockSealed(4, NODE, *harness.chain.state_machine.head, False), False))
    assert harness.last_action(ScheduleTickAction).at_s == harness.now + SELF_INSERT_GRACE_S
    before = harness.chain.state_machine.head
    harness.chain.add_blocks(2)
    rewind(harness, 1)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), before, active=True)
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=True))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), before, active=True)
    assert harness.last_action(PushBlockAction).block.number == 3


def test_follower_that_is_slow_to_rewind_is_lagging() -> None:
    harness = CoreHarness(blocks=4)
    old = harness.chain.state_machine.head
    rewind(harness, 2)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), old)
    assert harness.core.control.health.healthy
    harness.op_node_head = old
    harness.run(LAG_S_MAX + 0.1)
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.LAGGING
