"""Fit what an external rollup-boost streams or returns to the committed open block.

Upstream's rollup-boost validates no flashblock, and every forkchoice update makes it start again at index 0. Its
indices and payload ids therefore say nothing about the open block. Only the contents do: a block continues the open
block if it has the same base and begins with all committed transactions, with the results that were published. What it
adds becomes the next flashblock. The roots of the last committed flashblock therefore cover the receipts of all others.
"""

from contextlib import suppress
from functools import lru_cache
from typing import Final

import msgspec
from msgspec.structs import replace

from flashblocks.replicated_state.state import CommittedFlashblocks, ReplicatedState
from flashblocks.wire.assembly import assemble, attributes_from_flashblock
from flashblocks.wire.dialects import OMITTED_HASH, has_hashes
from flashblocks.wire.engine import POST_EXEC_PREFIX, Envelope, PayloadAttributes
from flashblocks.wire.external_stream import UNKNOWN_HASH, decompress_message, sort_receipts
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    decode_body,
    encode_body,
)
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import payload_id, with_payload_era

PAYLOAD_ID_BYTES: Final = 8
DECODED_BODIES_MAX: Final = 16  # the open block's are read again for each flashblock

_decode = lru_cache(DECODED_BODIES_MAX)(decode_body)


class PartialBlock(msgspec.Struct, frozen=True):
    """A block so far. Unlike a flashblock's, its `diff` and `metadata` have all transactions and receipts."""

    payload_id: bytes
    base: FlashblockBase
    diff: FlashblockDiff
    metadata: FlashblockMetadata
    earlier_diffs: tuple[FlashblockDiff, ...] = ()
    """What `diff` was after each earlier flashblock of the same build."""

    @property
    def payload_transactions(self) -> tuple[bytes, ...]:
        """The transactions of the block's payload, which end with the refunds if it has any."""
        refunds = self.diff.post_exec_tx
        return self.diff.transactions if refunds is None else (*self.diff.transactions, refunds)


def read_streamed(message: str | bytes, state: ReplicatedState) -> FlashblockFrame:
    """Convert a message of the stream to a frame for the core. Raises WireError if it is not a flashblock.

    Only what `next_frame` makes of it is proposed, so the frame needs no digest and no parent. Nor does it need the
    receipts of a flashblock that only repeats the open block, because the roots can be compared instead.
    """
    entries = () if state.open_block is None else state.open_block.entries
    committed = {tx_hash for entry in entries for tx_hash in _decode(entry.body).metadata.receipts}
    text = decompress_message(message)
    flashblock = decode_json(text, committed)
    diff = flashblock.diff
    is_incomplete = committed and len(flashblock.metadata.receipts) < len(diff.transactions)
    if state.open_block is not None and is_incomplete and not has_same_transactions(state.open_block, diff):
        flashblock = decode_json(text)
    position = flashblock.number, flashblock.index, flashblock.payload_id
    return FlashblockFrame(0, *position, UNKNOWN_HASH, flashblock.diff.block_hash, b"", "", encode_body(flashblock))


def extend(block: PartialBlock | None, flashblock: Flashblock) -> PartialBlock | None:
    """Return the block that a stream has built after this flashblock, or None if one before it is missing."""
    if flashblock.base is not None:
        return PartialBlock(flashblock.payload_id, flashblock.base, flashblock.diff, flashblock.metadata)
    if block is None or (flashblock.payload_id, flashblock.index) != (block.payload_id, len(block.earlier_diffs) + 1):
        return None
    diff = replace(flashblock.diff, transactions=block.diff.transactions + flashblock.diff.transactions)
    receipts = block.metadata.receipts | flashblock.metadata.receipts
    metadata = replace(flashblock.metadata, block_number=block.base.block_number, receipts=receipts)
    return PartialBlock(block.payload_id, block.base, diff, metadata, (*block.earlier_diffs, block.diff))


def from_payload(envelope: Envelope) -> PartialBlock:
    """Return a complete block in the form of a streamed one. It has no receipts and no balances."""
    payload = envelope.payload
    has_refunds = bool(payload.transactions) and payload.transactions[-1][:1] == POST_EXEC_PREFIX
    base = FlashblockBase(
        envelope.parent_beacon_block_root,
        payload.parent_hash,
        payload.fee_recipient,
        payload.prev_randao,
        payload.block_number,
        payload.gas_limit,
        payload.timestamp,
        payload.extra_data,
        payload.base_fee_per_gas,
    )
    diff = FlashblockDiff(
        payload.state_root,
        payload.receipts_root,
        payload.logs_bloom,
        payload.gas_used,
        payload.block_hash,
        payload.transactions[:-1] if has_refunds else payload.transactions,
        payload.withdrawals_root or OMITTED_HASH,
        payload.blob_gas_used,
        payload.transactions[-1] if has_refunds else None,
    )
    metadata = FlashblockMetadata(payload.block_number)
    first = Flashblock(payload.block_hash[:PAYLOAD_ID_BYTES], 0, base, diff, metadata)
    with suppress(WireError):  # before Holocene, a header does not hold all attributes
        first = replace(first, payload_id=payload_id(payload.parent_hash, attributes_from_flashblock(first)))
    return PartialBlock(first.payload_id, base, diff, metadata)


def next_frame(state: ReplicatedState, block: PartialBlock) -> FlashblockFrame | None:
    """Return the flashblock that brings the open block to `block`, or None if `block` does not continue it."""
    open_block = state.open_block
    if block.base.parent_hash != state.head_hash:
        return None
    if not has_hashes(block.diff.state_root):  # op-rbuilder still sends a hash, which belongs to no block
        block = replace(block, diff=replace(block.diff, block_hash=OMITTED_HASH))
    if open_block is None:
        flashblock = sort_receipts(
            Flashblock(with_payload_era(block.payload_id, state.era), 0, block.base, block.diff, block.metadata)
        )
    else:
        if (added := added_transactions(open_block, block)) is None:
            return None
        known = block.metadata.receipts
        receipts = {each: known[each] for each in map(keccak256, added if known else ()) if each in known}
        diff, metadata = replace(block.diff, transactions=added), replace(block.metadata, receipts=receipts)
        flashblock = Flashblock(open_block.payload_id, len(open_block.entries), None, diff, metadata)
    frame = build_frame(flashblock, encode_body(flashblock), state.head_hash)
    return replace(frame, single_flashblock=False)  # only a validated payload seals a block


def added_transactions(open_block: CommittedFlashblocks, block: PartialBlock) -> tuple[bytes, ...] | None:
    """Return the transactions of `block` after the committed ones, or None if it does not continue the open block."""
    committed = committed_transactions(open_block)
    if block.base != _decode(open_block.entries[0].body).base or block.diff.transactions[: len(committed)] != committed:
        return None
    return block.diff.transactions[len(committed) :]


def has_same_transactions(open_block: CommittedFlashblocks, diff: FlashblockDiff) -> bool:
    """Return whether the cumulative `diff` has exactly the transactions and the refunds of the open block."""
    has_same_refunds = diff.post_exec_tx == last_diff(open_block).post_exec_tx
    return has_same_refunds and diff.transactions == committed_transactions(open_block)


def has_same_results(first: FlashblockDiff, second: FlashblockDiff) -> bool:
    """Return whether two blocks agree on their gas, receipts and state. A root that either omits is not compared."""
    roots = (first.receipts_root, second.receipts_root), (first.state_root, second.state_root)
    return first.gas_used == second.gas_used and all(pair[0] == pair[1] or OMITTED_HASH in pair for pair in roots)


def confirms_results(open_block: CommittedFlashblocks, block: PartialBlock) -> bool:
    """Return whether a build shows that it has executed the committed transactions with the published results.

    Its roots show that if one of its flashblocks ends where the open block does. Otherwise only its receipts can, as
    when op-rbuilder puts a transaction of its own behind the forced ones.
    """
    committed = [_decode(entry.body) for entry in open_block.entries]
    published = committed[-1].diff
    count = sum(len(flashblock.diff.transactions) for flashblock in committed)
    comparable = [
        diff
        for diff in (*block.earlier_diffs, block.diff)
        if (len(diff.transactions), diff.post_exec_tx) == (count, published.post_exec_tx)
    ]
    if comparable:
        return any(has_same_results(published, diff) for diff in comparable)
    return all(
        len(flashblock.metadata.receipts) >= len(flashblock.diff.transactions)
        and flashblock.metadata.receipts.items() <= block.metadata.receipts.items()
        for flashblock in committed
    )


def repeats_open_block(state: ReplicatedState, block: PartialBlock) -> bool:
    """Return whether `block` is only the start of a build that resumes the open block."""
    if block.earlier_diffs or state.open_block is None:
        return False
    return block.diff.transactions == committed_transactions(state.open_block)


def prefix_attributes(open_block: CommittedFlashblocks, *, no_tx_pool: bool) -> PayloadAttributes:
    """Return the open block's attributes with its transactions forced. Raises WireError if its base is invalid."""
    flashblocks = [_decode(entry.body) for entry in open_block.entries]
    # The refunds must be the last transaction, so a block that goes on gets new ones.
    forced = assemble(flashblocks).payload.transactions if no_tx_pool else committed_transactions(open_block)
    return replace(attributes_from_flashblock(flashblocks[0]), transactions=forced, no_tx_pool=no_tx_pool)


def last_diff(open_block: CommittedFlashblocks) -> FlashblockDiff:
    """Return the diff of the last committed flashblock, whose roots and refunds are those of the open block."""
    return _decode(open_block.entries[-1].body).diff


def committed_transactions(open_block: CommittedFlashblocks) -> tuple[bytes, ...]:
    """Return the transactions of the open block, without its refunds."""
    return tuple(raw for entry in open_block.entries for raw in _decode(entry.body).diff.transactions)
