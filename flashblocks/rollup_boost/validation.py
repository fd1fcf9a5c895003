"""Static validation of the builder's flashblocks, before the fallback EL executes them.

Upstream checks only the payload id, the index and the presence of `base`. Here `base` must also match the forkchoice
update, the forced transactions must come first, and a flashblock cannot change once it is received.
"""

import enum

import msgspec

from flashblocks.rollup_boost.block_state import OUT_OF_ORDER_FRAMES_MAX, BlockState
from flashblocks.wire.assembly import EXTRA_DATA_BYTES_HOLOCENE, EXTRA_DATA_BYTES_JOVIAN
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, FlashblockBase
from flashblocks.wire.frames import FlashblockFrame

INDEX_MAX = 1_000


class ValidationOutcome(enum.Enum):
    """How to handle a flashblock from the builder."""

    ACCEPT = "accept"
    DUPLICATE = "duplicate"
    BUFFER = "hold"
    LATE = "late"
    SUPERSEDED = "superseded"
    REJECT = "refuse"


class ValidationResult(msgspec.Struct, frozen=True):
    """A validation outcome. `reason` is a low-cardinality metric label, and `detail` is free text for the log."""

    outcome: ValidationOutcome
    reason: str = ""
    detail: str = ""


def validate_flashblock(block: BlockState, frame: FlashblockFrame, flashblock: Flashblock) -> ValidationResult:
    """Validate a flashblock that carries this block's payload id, without executing it."""
    if block.distrust_reason:
        return ValidationResult(ValidationOutcome.LATE, "distrusted", block.distrust_reason)
    if not 0 <= frame.index <= INDEX_MAX:
        return _reject("invalid_index", f"index {frame.index}")
    mismatch = _frame_mismatch(block, frame, flashblock)
    if mismatch:
        return _reject("frame_mismatch", mismatch)
    if frame.index < len(block.entries):
        if block.entries[frame.index].frame.digest == frame.digest:
            return ValidationResult(ValidationOutcome.DUPLICATE, "duplicate")
        if not block.entries[frame.index].from_local_builder:
            # The builder has not yet received another leader's flashblock. It will receive it and continue after it.
            return _superseded(f"index {frame.index} was already produced by another client")
        return _reject("equivocation", f"index {frame.index} was received twice with different content")
    if block.payload_requested:
        return ValidationResult(ValidationOutcome.LATE, "tail", "received after getPayload")
    if frame.index - 1 == block.superseded_index >= block.builder_cursor.next_index:
        return _superseded(f"index {frame.index} continues a superseded flashblock")
    if frame.index > len(block.entries):
        if len(block.out_of_order) >= OUT_OF_ORDER_FRAMES_MAX:
            return _reject("invalid_index", f"index {frame.index}, expected {len(block.entries)}")
        return ValidationResult(
            ValidationOutcome.BUFFER, "missing_flashblock", f"index {frame.index}, expected {len(block.entries)}"
        )
    if flashblock.base is not None and block.attributes is not None:
        difference = base_mismatch(flashblock.base, block.parent_hash, block.attributes)
        if difference:
            return _reject("base_mismatch", difference)
        forced = block.attributes.transactions
        if flashblock.diff.transactions[: len(forced)] != forced:
            return _reject("base_mismatch", "the forced transactions do not come first")
    return ValidationResult(ValidationOutcome.ACCEPT)


def base_mismatch(base: FlashblockBase, parent_hash: bytes, attributes: PayloadAttributes) -> str:
    """Describe the first field of `base` that differs from the forkchoice update; return "" if all match."""
    expected = {
        "parent_hash": parent_hash,
        "timestamp": attributes.timestamp,
        "prev_randao": attributes.prev_randao,
        "fee_recipient": attributes.fee_recipient,
        "gas_limit": attributes.gas_limit,
        "parent_beacon_block_root": attributes.parent_beacon_block_root,
    }
    for name, value in expected.items():
        if getattr(base, name) != value:
            return f"base.{name} differs from the forkchoice update"
    return _extra_data_mismatch(base.extra_data, attributes)


def _extra_data_mismatch(extra_data: bytes, attributes: PayloadAttributes) -> str:
    jovian = attributes.min_base_fee is not None
    expected_length = EXTRA_DATA_BYTES_JOVIAN if jovian else EXTRA_DATA_BYTES_HOLOCENE
    if len(extra_data) != expected_length or extra_data[0] != int(jovian):
        return "base.extra_data has the wrong format for the active fork"
    # Zero parameters select the chain's defaults, which only the execution client knows.
    if any(attributes.eip1559_params) and extra_data[1:9] != attributes.eip1559_params:
        return "base.extra_data differs from the forkchoice update"
    if jovian and int.from_bytes(extra_data[9:], "big") != attributes.min_base_fee:
        return "base.extra_data has a different minimum base fee than the forkchoice update"
    return ""


def _frame_mismatch(block: BlockState, frame: FlashblockFrame, flashblock: Flashblock) -> str:
    """Describe a mismatch between frame and body, or return "". Conductors and proxies read only the frame's fields."""
    if (frame.number, frame.index, frame.payload_id) != (flashblock.number, flashblock.index, flashblock.payload_id):
        return "block number, index or payload id differs between frame and body"
    is_on_demand = frame.index == 0 and block.is_on_demand
    if frame.single_flashblock != (is_on_demand or flashblock.is_subsecond):
        return "the single-flashblock flag differs between frame and body"
    if frame.block_hash != flashblock.diff.block_hash:
        return "the block hash differs between frame and body"
    if frame.parent_hash != block.parent_hash:
        return "the parent is not the head of the forkchoice update"
    if block.entries and frame.number != block.number:
        return f"block number {frame.number}, expected {block.number}"
    return ""


def _superseded(detail: str) -> ValidationResult:
    return ValidationResult(ValidationOutcome.SUPERSEDED, "superseded", detail)


def _reject(reason: str, detail: str) -> ValidationResult:
    return ValidationResult(ValidationOutcome.REJECT, reason, detail)
