from typing import Any

import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    RequestResendAction,
    ReturnEnvelopeAction,
    SetHealthAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    BlockSealedEvent,
    FlashblockCommittedEvent,
    FlashblockReceivedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    MalformedMessageEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.health import VIOLATION_TTL_S
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, counted_reasons, of_type


@pytest.mark.parametrize(
    ("arrivals", "reason"),
    [
        ([(1, "", {})], "missing_flashblock"),
        ([(0, "", {"base": {"gas_limit": 1}})], "base_mismatch"),
        ([(0, "", {}), (0, "other", {})], "equivocation"),
        ([(0, "", {}), (0, "", {"base": {"gas_limit": 1}})], "equivocation"),
        ([(0, "", {"identifier": b"\x09" * 8})], "payload_id"),
        ([(0, "", {}), (0, "", {})], "duplicate"),
        ([(0, "", {}), (1, "", {"number": 101})], "frame_mismatch"),
    ],
)
def test_violation_is_counted_and_does_not_affect_next_block(
    harness: CoreHarness, arrivals: list[tuple[int, str, dict[str, Any]]], reason: str
) -> None:
    harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(BUILDER, harness.samples.payload_id, harness.samples.payload_id))
    actions = [action for index, salt, more in arrivals for action in harness.receive(index, salt=salt, **more)]
    assert reason in {found for _, found in counted_reasons(actions)}
    next_id = harness.open_block(timestamp=1_700_000_004)
    flashblock = harness.samples.flashblock(0, "next", 101, next_id, {"timestamp": 1_700_000_004})
    assert (
        len(
            of_type(
                harness.dispatch(FlashblockReceivedEvent(harness.samples.frame(flashblock), flashblock)),
                ApplyFlashblockAction,
            )
        )
        <= 1
    )
    harness.dispatch(ApplyResultEvent(EL, next_id, 0, harness.samples.frame(flashblock).digest, ApplyStatus.VALID))
    harness.dispatch(GetPayloadEvent(8, next_id), after=1)
    assert harness.core.health.status == 200


def test_invalid_flashblock_is_not_submitted_and_valid_prefix_is_kept(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0, 1)
    harness.receive(2)
    actions = harness.validate(2, ApplyStatus.INVALID, error="state root differs")
    assert of_type(actions, SubmitFlashblockAction) == []
    assert counted_reasons(actions) == [("extend_payload_errors", "invalid")]
    assert of_type(actions, SetHealthAction)[0].health.status == 206
    assert counted_reasons(harness.receive(3)) == [("flashblocks_late", "distrusted")]
    assert of_type(harness.get_payload(), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("", ""), 2)
    ]


def test_repeatedly_invalid_builder_stays_unhealthy_between_blocks(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1, ApplyStatus.INVALID, error="root")
    harness.get_payload()
    harness.commit(0)
    next_id = harness.open_block(timestamp=1_700_000_004)
    flashblock = harness.samples.flashblock(0, "next", 101, next_id, {"timestamp": 1_700_000_004})
    frame = harness.samples.frame(flashblock)
    harness.dispatch(
        FlashblockReceivedEvent(frame, flashblock),
        ApplyResultEvent(EL, next_id, 0, frame.digest, ApplyStatus.VALID),
        FlashblockCommittedEvent(frame),
    )
    assert harness.core.health.status == 206
    harness.dispatch(TickEvent(), after=VIOLATION_TTL_S)
    assert harness.core.health.status == 200, "the violation expires"


def test_silent_builder_is_detected_at_end_of_block(harness: CoreHarness) -> None:
    harness.open_block()
    actions = harness.get_payload(after=1.9)
    assert ("extend_payload_errors", "silent") in counted_reasons(actions)
    assert harness.core.health.status == 206


def test_builder_is_not_reported_silent_before_timeout(harness: CoreHarness) -> None:
    harness.open_block()
    harness.get_payload(after=0.02)
    assert harness.core.health.status == 200


def test_malformed_message_degrades_health_but_block_continues(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    assert counted_reasons(harness.dispatch(MalformedMessageEvent("not JSON"))) == [
        ("extend_payload_errors", "garbage")
    ]
    assert harness.core.health.status == 206
    harness.receive_validate_commit(1)
    assert of_type(harness.get_payload(), ReturnEnvelopeAction)[0].flashblocks == 2


def test_gap_triggers_one_resend_and_is_filled_in_order(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    assert len(of_type(harness.receive(2), RequestResendAction)) == 1
    assert of_type(harness.receive(3), RequestResendAction) == []
    harness.receive(1)
    for index in (1, 2, 3):
        harness.validate(index)
    assert [submission.frame.index for submission in of_type(harness.actions, SubmitFlashblockAction)] == [0, 1, 2, 3]
    assert harness.core.health.status == 200


def test_unfilled_gap_is_a_builder_violation(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(2)
    assert ("extend_payload_errors", "missing_flashblock") in counted_reasons(harness.get_payload(after=1.9))
    assert harness.core.health.status == 206


def test_a_flashblock_of_the_previous_block_is_late(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(BlockSealedEvent(100))
    harness.open_block(timestamp=1_700_000_004)
    assert counted_reasons(harness.receive(1)) == [("flashblocks_late", "late")]


def test_repeated_forkchoice_update_is_idempotent(harness: CoreHarness) -> None:
    identifier = harness.open_block()
    harness.receive_validate_commit(0, 1)
    harness.dispatch(ForkchoiceUpdatedEvent(2, harness.samples.head, harness.samples.attributes(), identifier))
    harness.receive_validate_commit(2)
    assert of_type(harness.get_payload(), ReturnEnvelopeAction)[0].flashblocks == 3
