import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    ResumeBuilderAction,
    ReturnEnvelopeAction,
    ScheduleTickAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.block_state import APPLY_FAILURES_MAX
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    BlockSealedEvent,
    ClientConnectionEvent,
    EngineCallFinishedEvent,
    HeadPolledEvent,
    LeadershipEvent,
    TickEvent,
)
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, counted_reasons, of_type


def test_client_reporting_gap_receives_missing_flashblocks(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0, 1)
    harness.receive(2)
    actions = harness.validate(2, ApplyStatus.GAP, expected_index=1)
    assert [apply.frame.index for apply in of_type(actions, ApplyFlashblockAction)] == [1]
    assert [apply.frame.index for apply in of_type(harness.validate(1), ApplyFlashblockAction)] == [2]
    assert [submission.frame.index for submission in of_type(harness.validate(2), SubmitFlashblockAction)] == [2]


def test_a_restarted_client_gets_the_open_block_again(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0, 1)
    assert [
        apply.frame.index
        for apply in of_type(harness.dispatch(ClientConnectionEvent(BUILDER, True)), ApplyFlashblockAction)
    ] == [0]
    assert [
        apply.frame.index for apply in of_type(harness.dispatch(ClientConnectionEvent(EL, True)), ApplyFlashblockAction)
    ] == [0]


def test_reconnected_builder_resumes_after_executing_committed_prefix(harness: CoreHarness) -> None:
    identifier = harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1)
    harness.dispatch(ClientConnectionEvent(BUILDER, True), ClientConnectionEvent(BUILDER, False))
    assert of_type(harness.dispatch(ClientConnectionEvent(BUILDER, True)), ResumeBuilderAction) == [], (
        "index 1 is not committed yet"
    )
    frames = [harness.frame(0), harness.frame(1)]
    assert of_type(harness.commit(1), ResumeBuilderAction) == []
    assert (
        of_type(
            harness.dispatch(ApplyResultEvent(BUILDER, identifier, 0, frames[0].digest, ApplyStatus.VALID)),
            ResumeBuilderAction,
        )
        == []
    )
    actions = harness.dispatch(ApplyResultEvent(BUILDER, identifier, 1, frames[1].digest, ApplyStatus.VALID))
    assert of_type(actions, ResumeBuilderAction) == [ResumeBuilderAction(identifier)]
    assert of_type(harness.dispatch(TickEvent()), ResumeBuilderAction) == [], "the builder is resumed only once"


@pytest.mark.parametrize("why", ["asked", "distrusted", "sealed"])
def test_builder_reconnecting_too_late_is_not_resumed(harness: CoreHarness, why: str) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    if why == "asked":
        harness.get_payload()
    elif why == "sealed":
        harness.dispatch(BlockSealedEvent(100))
    else:
        harness.receive(0, salt="other")
    harness.dispatch(ClientConnectionEvent(BUILDER, True))
    actions = harness.dispatch(
        ApplyResultEvent(BUILDER, harness.samples.payload_id, 0, harness.frame(0).digest, ApplyStatus.VALID)
    )
    assert of_type(actions, ResumeBuilderAction) == []


def test_unknown_parent_is_retried_after_successful_engine_call(harness: CoreHarness) -> None:
    harness.commit(0)
    actions = harness.validate(0, ApplyStatus.UNKNOWN_PARENT)
    assert (
        EL not in [apply.target for apply in of_type(actions, ApplyFlashblockAction)]
        and len(of_type(actions, ScheduleTickAction)) == 1
    )
    assert [
        apply.target for apply in of_type(harness.dispatch(EngineCallFinishedEvent(EL)), ApplyFlashblockAction)
    ] == [EL]


def test_retries_are_bounded_and_end_in_503(harness: CoreHarness) -> None:
    harness.commit(0)
    for _ in range(APPLY_FAILURES_MAX + 1):
        harness.validate(0, ApplyStatus.UNKNOWN_PARENT)
        harness.dispatch(TickEvent(), after=1)
    assert of_type(harness.dispatch(TickEvent(), after=1), ApplyFlashblockAction) == []
    assert harness.core.health.status == 503


def test_unreachable_validator_is_retried_and_unhealthy_on_second_failure(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0, ApplyStatus.UNREACHABLE, error="timed out")
    assert harness.core.health.status == 200
    assert len(of_type(harness.dispatch(TickEvent(), after=1), ApplyFlashblockAction)) == 1
    harness.validate(0, ApplyStatus.UNREACHABLE, error="timed out")
    assert harness.core.health.status == 503
    harness.dispatch(TickEvent(), after=1)
    assert len(of_type(harness.validate(0), SubmitFlashblockAction)) == 1
    assert harness.core.health.status == 200


def test_restart_mid_block_continues_from_committed_flashblocks(harness: CoreHarness) -> None:
    harness.dispatch(LeadershipEvent(1, True))
    harness.commit(0)
    harness.commit(1)
    assert counted_reasons(harness.receive(0)) == [("flashblocks_late", "duplicate")]
    harness.validate(0)
    harness.validate(1)
    harness.receive(2)
    assert of_type(harness.validate(2), SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(2))]
    harness.commit(2)
    assert of_type(harness.get_payload(), ReturnEnvelopeAction)[0].flashblocks == 3


def test_client_rejecting_committed_flashblock_is_unhealthy(harness: CoreHarness) -> None:
    harness.commit(0)
    actions = harness.validate(0, ApplyStatus.INVALID, error="state root")
    assert ("committed_flashblock_invalid", "l2") in counted_reasons(actions)
    assert harness.core.health.status == 503
    block = harness.core.block(harness.samples.payload_id)
    assert block is not None
    assert block.committed_count == 1


def test_nothing_is_applied_while_validator_is_disconnected(harness: CoreHarness) -> None:
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(EL, False))
    assert harness.core.health.status == 503
    harness.open_block()
    assert of_type(harness.receive(0), ApplyFlashblockAction) == []
    assert [
        apply.frame.index for apply in of_type(harness.dispatch(ClientConnectionEvent(EL, True)), ApplyFlashblockAction)
    ] == [0]


def test_chain_at_genesis_is_not_stale(harness: CoreHarness) -> None:
    harness.dispatch(HeadPolledEvent(EL, int(harness.now), number=0))
    harness.dispatch(HeadPolledEvent(EL, int(harness.now), number=0), after=60)
    assert harness.core.health.status == 200


def test_stale_head_degrades_health_after_limit(harness: CoreHarness) -> None:
    harness.dispatch(HeadPolledEvent(EL, int(harness.now)))
    harness.dispatch(HeadPolledEvent(EL, int(harness.now)), after=11)
    assert harness.core.health.status == 503
    harness.dispatch(HeadPolledEvent(EL, int(harness.now)))
    assert harness.core.health.status == 200
    harness.dispatch(HeadPolledEvent(BUILDER, failure="timed out"))
    assert harness.core.health.status == 200, "a single failed poll is tolerated"
    harness.dispatch(HeadPolledEvent(BUILDER, failure="timed out"))
    assert harness.core.health.status == 206
    harness.dispatch(HeadPolledEvent(BUILDER, int(harness.now)))
    assert harness.core.health.status == 200


def test_follower_finishes_applying_a_sealed_block(harness: CoreHarness) -> None:
    """On a busy machine the clients lag by a flashblock or two. With newPayload both would re-execute the block."""
    for index in range(3):
        harness.commit(index)
    block_hash = harness.frame(2).block_hash
    harness.validate(0)
    harness.dispatch(
        ApplyResultEvent(BUILDER, harness.samples.payload_id, 0, harness.frame(0).digest, ApplyStatus.VALID)
    )
    harness.dispatch(BlockSealedEvent(100))
    assert [harness.core.has_executed(target, block_hash) for target in (EL, BUILDER)] == [False, False]
    harness.validate(1)
    applies = of_type(harness.validate(2), ApplyFlashblockAction) + of_type(
        harness.dispatch(
            ApplyResultEvent(BUILDER, harness.samples.payload_id, 1, harness.frame(1).digest, ApplyStatus.VALID)
        ),
        ApplyFlashblockAction,
    )
    assert [(each.target, each.frame.index) for each in applies] == [(BUILDER, 2)]
    assert [harness.core.has_executed(target, block_hash) for target in (EL, BUILDER)] == [True, False]
    harness.dispatch(
        ApplyResultEvent(BUILDER, harness.samples.payload_id, 2, harness.frame(2).digest, ApplyStatus.VALID)
    )
    assert harness.core.has_executed(BUILDER, block_hash)


def test_client_that_never_started_sealed_block_needs_new_payload(harness: CoreHarness) -> None:
    harness.commit(0)
    harness.commit(1)
    block_hash = harness.frame(1).block_hash
    harness.dispatch(BlockSealedEvent(100), ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True))
    assert [harness.core.has_executed(target, block_hash) for target in (EL, BUILDER)] == [None, None]
    assert harness.core.has_executed(EL, bytes(32)) is None


def test_builder_needs_new_payload_for_its_own_block(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0, 1)
    block_hash = harness.frame(1).block_hash
    assert [harness.core.has_executed(target, block_hash) for target in (EL, BUILDER)] == [True, None]
