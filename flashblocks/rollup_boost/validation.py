"""What a flashblock must fulfil before the execution client is asked: the checks that need no execution.

Upstream looks at payload id, index and the presence of ``base`` only.  Here ``base`` must be what the forkchoice update
asked for, the forced transactions must come first, and a flashblock once received cannot change.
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
    """What to do with a flashblock of the builder."""

    ACCEPT = "accept"
    DUPLICATE = "duplicate"
    BUFFER = "hold"
    LATE = "late"
    REJECT = "refuse"


class ValidationResult(msgspec.Struct, frozen=True):
    """A finding; ``reason`` is one of few short texts (it labels a counter), ``detail`` says more."""

    outcome: ValidationOutcome
    reason: str = ""
    detail: str = ""


def validate_flashblock(block: BlockState, frame: FlashblockFrame, flashblock: Flashblock) -> ValidationResult:
    """Check a flashblock that carries this block's payload id."""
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
            # A builder that has not yet heard of another leader's flashblock; it will be told and start behind it.
            return ValidationResult(
                ValidationOutcome.LATE, "superseded", f"index {frame.index} is committed from elsewhere"
            )
        return _reject("equivocation", f"index {frame.index} came twice with different content")
    if block.payload_requested:
        return ValidationResult(ValidationOutcome.LATE, "tail", "the payload was already asked for")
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
    """Name the first field of ``base`` that is not what the forkchoice update asked for; empty when all are."""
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
        return "base.extra_data has not the form of the fork"
    # Zero parameters ask for the chain's own constants, which only the execution client knows.
    if any(attributes.eip1559_params) and extra_data[1:9] != attributes.eip1559_params:
        return "base.extra_data differs from the forkchoice update"
    if jovian and int.from_bytes(extra_data[9:], "big") != attributes.min_base_fee:
        return "base.extra_data has another minimum base fee"
    return ""


def _frame_mismatch(block: BlockState, frame: FlashblockFrame, flashblock: Flashblock) -> str:
    """The fields beside the body must be those in it: the ledger and the proxies read only the former."""
    if (frame.number, frame.index, frame.payload_id) != (flashblock.number, flashblock.index, flashblock.payload_id):
        return "number, index or payload id beside the body differ from those in it"
    if frame.single_flashblock != flashblock.whole:
        return "whether it is a whole block is told otherwise beside the body"
    if frame.block_hash != flashblock.diff.block_hash:
        return "the block hash beside the body differs from the one in it"
    if frame.parent_hash != block.parent_hash:
        return "the parent is not the head of the forkchoice update"
    if block.entries and frame.number != block.number:
        return f"block number {frame.number}, the block's is {block.number}"
    return ""


def _reject(reason: str, detail: str) -> ValidationResult:
    return ValidationResult(ValidationOutcome.REJECT, reason, detail)
