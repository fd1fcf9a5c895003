"""What subscribers and rollup-boost are sent for each change of the replicated state, and when they connect."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor.actions import (
    AnnounceHeadAction,
    AnnounceRewindAction,
    ProposeAction,
    PublishAction,
    SendToRollupBoostAction,
    TransferLeadershipAction,
)
from flashblocks.conductor.events import (
    FlashblockSubmittedEvent,
    LeadershipChangedEvent,
    ProposalResultEvent,
    RollupBoostConnectionEvent,
    StateChangedEvent,
    TransferRequestedEvent,
    TransferResultEvent,
)
from flashblocks.conductor.proposals import append_command
from flashblocks.conductor.publishing import frames_from, open_block_frames
from flashblocks.replicated_state.commands import (
    Accepted,
    BlockSealed,
    Claim,
    EpochClaimed,
    Rejected,
    RejectionReason,
    Rewind,
    SnapshotRestored,
    UnknownOutcome,
)
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import (
    CommittedFrame,
    LeadershipFrame,
    RejectedFrame,
    RewindFrame,
    SealedFrame,
    build_frame,
)
from tests.conductor.chain_builder import NODE, flashblock
from tests.conductor.core_harness import OTHER, CoreHarness

TO_SUBSCRIBERS = PublishAction | AnnounceRewindAction | AnnounceHeadAction


@pytest.fixture
def harness():
    """A follower in epoch 5 whose chain has two rewinds, the head 3, and an open block of two flashblocks."""
    harness = CoreHarness()
    chain = harness.chain
    for chain.epoch in (4, 5):
        chain.state_machine.apply(Rewind(chain.epoch, NODE, *chain.state_machine.head, "test"))
        chain.add_blocks(1)
    chain.add_flashblocks(2)
    harness.dispatch(StateChangedEvent(EpochClaimed(5, OTHER), False))
    return harness


def sent(harness, kind):
    return [action.frame for action in harness.actions if isinstance(action, kind)]


def full_state(harness, *, leading=False):
    state = harness.chain.state_machine.state
    return [*state.rewinds, LeadershipFrame(state.epoch, leading), *map(CommittedFrame, open_block_frames(state))]


def announced(rewinds, highest_head=3):
    return [replace(each, highest_head=highest_head) for each in rewinds]


def next_frame(harness, epoch=0):
    parent_hash = harness.chain.state_machine.state.head_hash
    built = flashblock(4, 2, parent_hash)
    return build_frame(built, encode_body(built), parent_hash, epoch)


def commit(harness, command):
    _, (change,) = harness.chain.state_machine.apply(command)
    harness.dispatch(StateChangedEvent(change, False))


def test_rollup_boost_that_connects_gets_every_rewind_the_epoch_and_the_open_block(harness):
    harness.dispatch(RollupBoostConnectionEvent(True))
    assert sent(harness, SendToRollupBoostAction) == full_state(harness)


def test_rollup_boost_is_told_to_submit_again_after_a_failed_transfer(harness):
    harness.become_leader()
    harness.dispatch(TransferRequestedEvent(1, OTHER))
    harness.dispatch(TransferResultEvent(harness.last_action(TransferLeadershipAction), False))
    assert sent(harness, SendToRollupBoostAction) == full_state(harness, leading=True)


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_node_that_has_caught_up_announces_every_rewind_and_the_head(harness, by_snapshot):
    state = harness.chain.state_machine.state
    change = SnapshotRestored(5, OTHER, *state.head) if by_snapshot else EpochClaimed(5, OTHER)
    if not by_snapshot:
        assert harness.dispatch(StateChangedEvent(BlockSealed(5, OTHER, *state.head, False), True)) == []
    harness.dispatch(StateChangedEvent(change, False))
    assert sent(harness, TO_SUBSCRIBERS) == [*announced(state.rewinds), SealedFrame(*state.head, 5)]
    assert sent(harness, SendToRollupBoostAction)[:5] == full_state(harness)


def test_follower_announces_seals_and_rewinds_to_subscribers_and_rollup_boost(harness):
    harness.chain.seal()
    head = harness.chain.state_machine.head
    harness.dispatch(StateChangedEvent(BlockSealed(5, OTHER, *head, False), False))
    assert sent(harness, TO_SUBSCRIBERS) == sent(harness, SendToRollupBoostAction) == [SealedFrame(*head, 5)]
    commit(harness, Rewind(6, OTHER, *head, "why"))
    rewind = RewindFrame(6, *head, 3, "why")
    assert sent(harness, TO_SUBSCRIBERS) == announced([rewind], 4)
    assert sent(harness, SendToRollupBoostAction) == [rewind, LeadershipFrame(6, False)]


@pytest.mark.parametrize("deposed_by", [None, "election", "claim"])
def test_commit_is_published_only_until_the_leader_is_deposed(harness, deposed_by):
    harness.become_leader()
    if deposed_by == "election":
        harness.elected = False
        harness.dispatch(LeadershipChangedEvent(False))
    elif deposed_by == "claim":
        commit(harness, Claim(7, OTHER))
    state = harness.chain.state_machine.state
    assert sent(harness, SendToRollupBoostAction) == ([LeadershipFrame(state.epoch, False)] if deposed_by else [])
    frame = next_frame(harness, state.epoch)
    commit(harness, append_command(state.epoch, state.owner, frame))
    assert sent(harness, TO_SUBSCRIBERS) == ([] if deposed_by else [frame])
    assert sent(harness, SendToRollupBoostAction) == [CommittedFrame(frame)]


def test_old_leaders_last_commit_is_republished_to_every_kind_of_subscriber(harness):
    commit(harness, append_command(5, NODE, next_frame(harness)))
    harness.elect()
    harness.commit_claim()
    published = [each for each in harness.actions if isinstance(each, PublishAction)]
    assert [each.frame.key for each in published if not each.known_duplicate] == [(4, 2)]


def test_leader_whose_first_entry_is_a_rewind_republishes_its_target(harness):
    harness.elect()
    commit(harness, Rewind(6, NODE, *harness.chain.state_machine.head, "why"))
    assert [frame.key for frame in sent(harness, PublishAction)] == [(3, 0), (3, 1), (3, 2)]


def test_rollup_boost_learns_of_rejections_and_duplicates_but_not_of_unknown_outcomes(harness):
    harness.become_leader()
    frame = next_frame(harness)
    full = RejectionReason.QUEUE_FULL
    for outcome, expected in (
        (Rejected(full, ""), [RejectedFrame(4, 2, frame.payload_id, full.value)]),
        (Accepted(duplicate=True), [CommittedFrame(replace(frame, epoch=6))]),
        (Accepted(), []),
        (UnknownOutcome("timeout"), []),
    ):
        harness.dispatch(FlashblockSubmittedEvent(frame))
        harness.dispatch(ProposalResultEvent(harness.last_action(ProposeAction), outcome))
        assert sent(harness, SendToRollupBoostAction) == expected


def test_new_subscriber_gets_every_rewind_then_its_flashblocks_then_the_head(harness):
    initial_frames = harness.core.router.initial_frames
    state = harness.chain.state_machine.state
    head = SealedFrame(*state.head, 5)
    restore = RewindFrame(2, 0, bytes(32), 0, "restored")
    rewinds = announced(state.rewinds)
    assert initial_frames(state, None, restore) == [*announced([restore]), *rewinds, head]
    assert initial_frames(state, (3, 1)) == [*rewinds, *frames_from(state, 3, 1), head]
    harness.become_leader()
    assert initial_frames(state, None) == [*rewinds, *open_block_frames(state), head]


def test_rewind_names_the_highest_discarded_block_even_if_the_state_is_ahead_of_its_changes(harness):
    machine = harness.chain.state_machine
    target = machine.head
    harness.chain.seal()
    sealed = BlockSealed(5, OTHER, *machine.head, False)
    _, (rewound,) = machine.apply(Rewind(6, OTHER, *target, "why"))
    for change in (sealed, rewound):
        harness.dispatch(StateChangedEvent(change, False))
    assert sent(harness, AnnounceRewindAction) == [RewindFrame(6, *target, 3, "why", highest_head=4)]


def test_rollup_boost_gets_every_rewind_if_the_state_is_ahead_of_its_changes(harness):
    machine = harness.chain.state_machine
    _, (first,) = machine.apply(Rewind(6, NODE, *machine.head, "first"))
    harness.chain.epoch = 6
    harness.chain.add_blocks(1)
    machine.apply(Rewind(7, NODE, *machine.head, "second"))
    harness.dispatch(StateChangedEvent(first, False))
    assert sent(harness, SendToRollupBoostAction) == [*machine.state.rewinds[-2:], LeadershipFrame(7, False)]


def test_live_flashblock_names_its_predecessor_across_a_block_of_deposits():
    harness = CoreHarness()
    harness.become_leader()
    harness.chain.add_fallback_block(b"\x7e\x01")
    parent_hash = harness.chain.state_machine.state.head_hash
    for index, previous in enumerate([(1, 2), None]):
        built = flashblock(3, index, parent_hash)
        commit(harness, append_command(4, NODE, build_frame(built, encode_body(built), parent_hash)))
        assert [frame.previous for frame in sent(harness, PublishAction)] == [previous]
