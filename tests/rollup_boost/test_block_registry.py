import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    ReturnEnvelopeAction,
    StopBuilderJobAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.block_registry import BLOCKS_KEPT_MAX
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    BlockSealedEvent,
    ClientConnectionEvent,
    FlashblockCommittedEvent,
    GetPayloadEvent,
    PayloadIdReceivedEvent,
)
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, counted_reasons, of_type


def test_builder_payload_id_is_mapped_once_reported(harness: CoreHarness) -> None:
    harness.open_block()
    builder_id = b"\x03" * 8
    assert counted_reasons(harness.receive(1, identifier=builder_id)) == [("pending_flashblocks_buffered", "")]
    harness.receive(0, identifier=builder_id)
    actions = harness.dispatch(PayloadIdReceivedEvent(BUILDER, harness.samples.payload_id, builder_id))
    assert [apply.frame.payload_id for apply in of_type(actions, ApplyFlashblockAction)] == [builder_id]
    frame = harness.samples.frame(harness.samples.flashblock(0, identifier=builder_id))
    assert of_type(
        harness.dispatch(ApplyResultEvent(EL, harness.samples.payload_id, 0, frame.digest, ApplyStatus.VALID)),
        SubmitFlashblockAction,
    ) == [SubmitFlashblockAction(frame)]
    harness.dispatch(FlashblockCommittedEvent(frame))
    actions = harness.get_payload()
    assert of_type(actions, StopBuilderJobAction) == [StopBuilderJobAction(builder_id)]
    assert of_type(actions, ReturnEnvelopeAction)[0].flashblocks == 1


def test_block_is_found_by_fallback_el_payload_id(harness: CoreHarness) -> None:
    harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(EL, harness.samples.payload_id, b"\x07" * 8))
    harness.receive_validate_commit(0)
    assert len(of_type(harness.dispatch(GetPayloadEvent(4, b"\x07" * 8)), ReturnEnvelopeAction)) == 1


def test_number_of_blocks_is_bounded(harness: CoreHarness) -> None:
    for number in range(100, 102 + BLOCKS_KEPT_MAX):
        flashblock = harness.samples.flashblock(0, number=number, identifier=number.to_bytes(8, "big"))
        harness.dispatch(FlashblockCommittedEvent(harness.samples.frame(flashblock)))
    assert len(harness.core.blocks) == BLOCKS_KEPT_MAX


@pytest.mark.parametrize("change", ["commit", "reconnection"])
def test_settled_block_is_skipped_until_it_changes(harness: CoreHarness, change: str) -> None:
    identifier = harness.open_block()
    harness.receive_validate_commit(0)
    blocks = harness.core.blocks
    assert [block.payload_id for block in blocks.unsettled()] == [identifier]
    harness.dispatch(BlockSealedEvent(100))
    assert blocks.unsettled() == []
    actions = harness.commit(1) if change == "commit" else harness.dispatch(ClientConnectionEvent(EL, True))
    assert [apply.target for apply in of_type(actions, ApplyFlashblockAction)] == [EL]
