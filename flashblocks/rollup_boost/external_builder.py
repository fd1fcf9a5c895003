"""Fit the flashblocks of an external builder, such as op-rbuilder, to the block.

Such a builder's payload ids have no era. It executes no other leader's flashblocks, and starts every build at index 0.
To take over inside a block, it gets the block's transactions as forced ones. What it adds becomes the next flashblock.
"""

from msgspec.structs import replace

from flashblocks.rollup_boost.block_state import BlockState, ExternalBuild
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.keccak import keccak256


def resume(block: BlockState) -> PayloadAttributes | None:
    """Prepare for a new build, and return its attributes. Return None if the block's own will do."""
    if block.attributes is None or not block.entries:
        return None
    block.is_resumed = True
    block.builder_confirmed = False
    return replace(block.attributes, transactions=_transactions(block))


def fit(block: BlockState, flashblock: Flashblock) -> Flashblock | None:
    """Return the flashblock with the block's payload id and next index, or None if it does not continue the block."""
    build = ExternalBuild(flashblock.payload_id) if flashblock.index == 0 else block.external_build
    is_next = (flashblock.payload_id, flashblock.index) == (build.payload_id, build.flashblocks)
    built = build.transactions + flashblock.diff.transactions
    if is_next:
        block.external_build = ExternalBuild(build.payload_id, build.flashblocks + 1, built)
    if not block.is_resumed and all(entry.from_local_builder for entry in block.entries):
        return replace(flashblock, payload_id=block.payload_id)
    known = _transactions(block)
    if not is_next or not block.entries or built[: len(known)] != known or (flashblock.index == 0 and built == known):
        return None
    added = built[len(known) :]
    receipts = flashblock.metadata.receipts
    metadata = replace(
        flashblock.metadata, receipts={key: receipts[key] for key in map(keccak256, added) if key in receipts}
    )
    return Flashblock(
        block.payload_id, len(block.entries), None, replace(flashblock.diff, transactions=added), metadata
    )


def _transactions(block: BlockState) -> tuple[bytes, ...]:
    return tuple(raw for entry in block.entries for raw in entry.flashblock.diff.transactions)
