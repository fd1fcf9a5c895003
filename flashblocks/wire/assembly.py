"""Assemble a block from its flashblocks, and recover its payload attributes from the first flashblock."""

from collections.abc import Sequence
from itertools import takewhile

import msgspec

from flashblocks.wire.engine import DEPOSIT_PREFIX, Envelope, ExecutionPayload, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.payload_id import payload_era, payload_id

EXTRA_DATA_BYTES_HOLOCENE = 9
EXTRA_DATA_BYTES_JOVIAN = 17


def assemble(flashblocks: Sequence[Flashblock]) -> Envelope:
    """Build the block from flashblocks 0..k of one payload, with the base of the first and the roots of the last.

    Raises:
        WireError: If the sequence is empty, has a gap or mixes payloads.
    """
    if not flashblocks or flashblocks[0].base is None:
        raise WireError("assembly: the flashblocks must start at index 0")
    first = flashblocks[0]
    last = flashblocks[-1]
    base = flashblocks[0].base
    diff = last.diff
    for position, flashblock in enumerate(flashblocks):
        if flashblock.index != position or flashblock.payload_id != first.payload_id:
            raise WireError(f"assembly: expected index {position} of one payload, got {flashblock.index}")
    payload = ExecutionPayload(
        parent_hash=base.parent_hash,
        fee_recipient=base.fee_recipient,
        state_root=diff.state_root,
        receipts_root=diff.receipts_root,
        logs_bloom=diff.logs_bloom,
        prev_randao=base.prev_randao,
        block_number=base.block_number,
        gas_limit=base.gas_limit,
        gas_used=diff.gas_used,
        timestamp=base.timestamp,
        extra_data=base.extra_data,
        base_fee_per_gas=base.base_fee_per_gas,
        block_hash=diff.block_hash,
        transactions=(
            *(tx for flashblock in flashblocks for tx in flashblock.diff.transactions),
            *(() if diff.post_exec_tx is None else (diff.post_exec_tx,)),
        ),
        blob_gas_used=diff.blob_gas_used or 0,
        excess_blob_gas=0,
        withdrawals_root=diff.withdrawals_root,
    )
    return Envelope(base.parent_beacon_block_root, payload)


def attributes_from_flashblock(first: Flashblock) -> PayloadAttributes:
    """Recover the payload attributes, and thus the payload id, of a block from its index-0 flashblock.

    Index 0 contains only the forced transactions, which are those of the attributes. In a single-flashblock (200 ms)
    block the forced transactions are the leading deposits. extraData carries the EIP-1559 parameters (Holocene: 0x00,
    u32, u32; Jovian: 0x01, u32, u32, u64 minimum base fee).

    Raises:
        WireError: If the flashblock has no base, or its extraData has neither format.
    """
    base = first.base
    if base is None:
        raise WireError("attributes: only index 0 carries the base")
    extra = base.extra_data
    if len(extra) not in (EXTRA_DATA_BYTES_HOLOCENE, EXTRA_DATA_BYTES_JOVIAN):
        raise WireError(f"attributes: extraData of {len(extra)} bytes is neither Holocene's nor Jovian's")
    jovian = len(extra) == EXTRA_DATA_BYTES_JOVIAN
    attributes = PayloadAttributes(
        timestamp=base.timestamp,
        prev_randao=base.prev_randao,
        fee_recipient=base.fee_recipient,
        parent_beacon_block_root=base.parent_beacon_block_root,
        transactions=_forced_transactions(first),
        no_tx_pool=False,
        gas_limit=base.gas_limit,
        eip1559_params=extra[1:9],
        min_base_fee=int.from_bytes(extra[9:17], "big") if jovian else None,
        era=payload_era(first.payload_id),
    )
    # Zero parameters mean "use the chain's configuration". extraData does not show that, but the payload id does.
    unset = msgspec.structs.replace(attributes, eip1559_params=bytes(8))
    return unset if payload_id(base.parent_hash, unset)[1:] == first.payload_id[1:] else attributes


def _forced_transactions(first: Flashblock) -> tuple[bytes, ...]:
    transactions = first.diff.transactions
    if not first.whole:
        return transactions
    return tuple(takewhile(lambda raw: raw[:1] == DEPOSIT_PREFIX, transactions))
