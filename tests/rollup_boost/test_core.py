import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    FetchClientPayloadsAction,
    ForwardForkchoiceAction,
    PublishFlashblockAction,
    ReturnEnvelopeAction,
    StopBuilderJobAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.block_state import FlashblockStage
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    BlockSealedEvent,
    ClientConnectionEvent,
    ConductorDisconnectedEvent,
    Event,
    ExecutionModeSetEvent,
    FlashblockCommittedEvent,
    FlashblockRejectedEvent,
    ForkchoiceUpdatedEvent,
    LeadershipEvent,
    RewindEvent,
)
from flashblocks.rollup_boost.selection import ExecutionMode
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, of_type


def test_flashblock_is_validated_submitted_and_published_on_commit(harness: CoreHarness) -> None:
    harness.open_block()
    assert of_type(harness.receive(0), ApplyFlashblockAction) == [
        ApplyFlashblockAction(EL, harness.samples.payload_id, harness.frame(0))
    ]
    assert harness.validate(0) == [SubmitFlashblockAction(harness.frame(0))]
    assert harness.commit(0) == [PublishFlashblockAction(harness.frame(0, epoch=1))]
    assert harness.get_payload() == [
        StopBuilderJobAction(harness.samples.payload_id),
        ReturnEnvelopeAction(9, harness.envelope(""), 1),
    ]


def test_validation_is_sequential_while_submissions_are_pipelined(harness: CoreHarness) -> None:
    harness.open_block()
    assert len(of_type(harness.receive(0), ApplyFlashblockAction)) == 1
    assert of_type(harness.receive(1), ApplyFlashblockAction) == []
    actions = harness.validate(0)
    assert of_type(actions, SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(0))]
    assert of_type(actions, ApplyFlashblockAction) == [
        ApplyFlashblockAction(EL, harness.samples.payload_id, harness.frame(1))
    ]
    assert of_type(harness.validate(1), SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(1))]


def test_own_flashblocks_are_not_sent_back_to_the_builder_when_committed(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0, 1, 2)
    assert [apply.target for apply in of_type(harness.actions, ApplyFlashblockAction)] == [EL] * 3


# Leadership and commits


def test_validated_flashblocks_are_submitted_only_while_leading(harness: CoreHarness) -> None:
    harness.open_block(leading=False)
    harness.receive(0)
    assert harness.validate(0) == []
    assert of_type(harness.dispatch(LeadershipEvent(4, True)), SubmitFlashblockAction) == [
        SubmitFlashblockAction(harness.frame(0))
    ]


@pytest.mark.parametrize("loss", [ConductorDisconnectedEvent(), LeadershipEvent(5, False)])
def test_unacknowledged_submission_is_repeated(harness: CoreHarness, loss: Event) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    assert of_type(harness.dispatch(loss), SubmitFlashblockAction) == []
    assert of_type(harness.dispatch(LeadershipEvent(6, True)), SubmitFlashblockAction) == [
        SubmitFlashblockAction(harness.frame(0))
    ]


def test_rejection_pauses_submissions_until_next_leadership_event(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    harness.dispatch(FlashblockRejectedEvent(harness.samples.payload_id, 0, "stale epoch"))
    harness.receive(1)
    assert of_type(harness.validate(1), SubmitFlashblockAction) == []
    assert [
        submission.frame.index
        for submission in of_type(harness.dispatch(LeadershipEvent(2, True)), SubmitFlashblockAction)
    ] == [0, 1]


def test_follower_validates_commits_and_shares_execution_result_with_builder(harness: CoreHarness) -> None:
    identifier = harness.samples.payload_id
    frames = [harness.frame(index, epoch=3) for index in range(3)]
    assert of_type(harness.commit(0, epoch=3), ApplyFlashblockAction) == [
        ApplyFlashblockAction(EL, identifier, frames[0])
    ]
    assert of_type(harness.commit(1, epoch=3), ApplyFlashblockAction) == []
    validated = ApplyResultEvent(EL, identifier, 0, frames[0].digest, ApplyStatus.VALID, execution_result=b"senders")
    assert of_type(harness.dispatch(validated), ApplyFlashblockAction) == [
        ApplyFlashblockAction(EL, identifier, frames[1]),
        ApplyFlashblockAction(BUILDER, identifier, frames[0], b"senders"),
    ]
    assert (
        of_type(
            harness.dispatch(ApplyResultEvent(BUILDER, identifier, 0, frames[0].digest, ApplyStatus.VALID)),
            ApplyFlashblockAction,
        )
        == []
    )
    unreachable = ApplyResultEvent(EL, identifier, 1, frames[1].digest, ApplyStatus.UNREACHABLE)
    assert of_type(harness.dispatch(unreachable), ApplyFlashblockAction) == [
        ApplyFlashblockAction(BUILDER, identifier, frames[1])
    ]
    assert of_type(harness.actions, SubmitFlashblockAction) == []


def test_new_leader_continues_open_block_after_committed_prefix(harness: CoreHarness) -> None:
    for index in range(3):
        harness.commit(index)
        for target in (EL, BUILDER):
            harness.dispatch(
                ApplyResultEvent(
                    target, harness.samples.payload_id, index, harness.frame(index).digest, ApplyStatus.VALID
                )
            )
    harness.open_block()
    harness.receive(3)
    assert of_type(harness.validate(3), SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(3))]
    harness.commit(3, epoch=2)
    assert of_type(harness.get_payload(), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("", "", "", ""), 4)
    ]


def test_committed_prefix_survives_loss_of_new_leaders_builder(harness: CoreHarness) -> None:
    harness.dispatch(ClientConnectionEvent(BUILDER, True), ClientConnectionEvent(BUILDER, False))
    harness.commit(0)
    harness.commit(1)
    harness.open_block()
    assert of_type(harness.get_payload(after=1.0), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("", ""), 2)
    ]
    assert harness.core.health.status == 206


def test_commit_overrides_locally_validated_flashblock(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1)
    harness.receive(2)
    harness.validate(2)
    actions = harness.commit(1, "elsewhere", epoch=9)
    replaced = harness.frame(1, "elsewhere", 9)
    assert of_type(actions, ApplyFlashblockAction) == [ApplyFlashblockAction(EL, harness.samples.payload_id, replaced)]
    validated = ApplyResultEvent(EL, harness.samples.payload_id, 1, replaced.digest, ApplyStatus.VALID)
    assert of_type(harness.dispatch(validated), ApplyFlashblockAction) == [
        ApplyFlashblockAction(BUILDER, harness.samples.payload_id, replaced)
    ]
    assert of_type(harness.get_payload(), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("", "elsewhere"), 2)
    ]


def test_result_for_replaced_flashblock_is_ignored(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.commit(0, "elsewhere")
    harness.validate(0, ApplyStatus.INVALID)
    block = harness.core.block(harness.samples.payload_id)
    assert block is not None and block.committed_count == 1
    assert harness.core.health.status == 200


def test_sealed_block_is_not_applied_again(harness: CoreHarness) -> None:
    harness.commit(0)
    harness.dispatch(BlockSealedEvent(100))
    assert (
        of_type(
            harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True)),
            ApplyFlashblockAction,
        )
        == []
    )


# Execution modes


def test_dry_run_validates_but_does_not_submit(harness: CoreHarness) -> None:
    harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DRY_RUN))
    harness.open_block()
    harness.receive(0)
    assert of_type(harness.validate(0), SubmitFlashblockAction) == []
    assert len(of_type(harness.get_payload(), FetchClientPayloadsAction)) == 1


def test_mode_change_mid_block_stops_stream_but_keeps_committed_prefix(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DISABLED))
    harness.receive(1)
    assert of_type(harness.validate(1), SubmitFlashblockAction) == []
    assert of_type(harness.get_payload(), ReturnEnvelopeAction)[0].flashblocks == 1


def test_disabled_mode_does_not_forward_to_builder(harness: CoreHarness) -> None:
    harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DISABLED))
    harness.open_block()
    harness.dispatch(ForkchoiceUpdatedEvent(2, harness.samples.head, None, b""))
    assert [forward.to_builder for forward in of_type(harness.actions, ForwardForkchoiceAction)] == [False, False]


def test_block_tracks_stage_of_each_flashblock(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    harness.receive(1)
    block = harness.core.block(harness.samples.payload_id)
    assert block is not None
    assert [entry.stage for entry in block.entries] == [FlashblockStage.SUBMITTED, FlashblockStage.RECEIVED]


def test_commit_is_not_added_to_own_flashblocks_whose_commit_was_missed(harness: CoreHarness) -> None:
    harness.open_block(leading=False)
    for index in range(2):
        harness.receive(index)
        harness.validate(index)
    harness.commit(0)
    assert of_type(harness.commit(2, "other leader"), PublishFlashblockAction) == []
    block = harness.core.block(harness.samples.payload_id)
    assert [entry.stage for entry in block.entries] == [FlashblockStage.COMMITTED, FlashblockStage.VALIDATED]


def test_flashblocks_from_before_a_rewind_are_not_submitted(samples):
    harness = CoreHarness(samples)
    harness.open_block()
    harness.receive_validate_commit(0, 1)
    harness.receive(2)
    rewind = RewindEvent(2, samples.flashblock(0).number - 1, era=1)
    harness.dispatch(rewind, LeadershipEvent(2, True))
    assert of_type(harness.validate(2), SubmitFlashblockAction) == []
    later = harness.open_block(leading=False, era=1)
    assert (
        harness.core.block(later) is not harness.core.block(samples.payload_id) and not harness.core.block(later).done
    )
    harness.dispatch(rewind)
    assert not harness.core.block(later).done, "a repeated rewind is ignored"
    harness.open_block(leading=False)
    assert harness.core.blocks.current_id == later, "the current era is added for an op-node that does not send one"


@pytest.mark.parametrize("is_sealed", [False, True])
def test_block_that_starts_before_its_rewind_is_reported_survives_the_last_commits(samples, is_sealed):
    harness = CoreHarness(samples)
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    later = harness.open_block(leading=False, era=1)
    harness.receive(0, identifier=later)
    frame = harness.frame(0, epoch=1)
    harness.dispatch(BlockSealedEvent(frame.number, 1) if is_sealed else FlashblockCommittedEvent(frame))
    harness.dispatch(RewindEvent(2, frame.number - 1, era=1), LeadershipEvent(2, True))
    assert [(block.payload_id, block.done) for block in harness.core.blocks.unsettled()] == [(later, False)]
    assert harness.core.block(later) is harness.core.blocks.current_block


def test_commits_count_again_when_a_wiped_log_has_not_reached_the_epoch_of_an_old_rewind(samples):
    harness = CoreHarness(samples)
    harness.dispatch(RewindEvent(9, samples.flashblock(0).number - 1, era=0), LeadershipEvent(9, False))
    harness.open_block()  # as the leader of epoch 1
    harness.receive_validate_commit(0, 1)
    assert harness.core.block(samples.payload_id).committed_count == 2


@pytest.mark.parametrize(("has_target", "era"), [(True, 3), (False, 0)])
def test_update_that_rewinds_a_development_chain_carries_the_era(samples, has_target, era):
    harness = CoreHarness(samples)
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(RewindEvent(2, samples.flashblock(0).number - 1, era=3, block_hash=samples.head * has_target))
    assert harness.core.blocks.unsettled() == []
    heads = harness.frame(0).block_hash, samples.head
    actions = harness.dispatch(*(ForkchoiceUpdatedEvent(2, head, None, b"") for head in heads))
    assert [(each.to_builder, each.era) for each in of_type(actions, ForwardForkchoiceAction)] == [
        (True, 0),
        (True, era),
    ]
