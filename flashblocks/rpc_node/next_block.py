"""The block that a transaction sent now will be in. Calls, estimates, `pending` and sends all take it from here."""

import msgspec

from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.execution.rpc.serialization import RpcBlock, block_time_ms
from flashblocks.wire.base_time import BLOCK_TIME_MS


def next_header(spec: ChainSpec, newest: RpcBlock, block_time_s: int, timestamp: int = 0) -> Header:
    """Return a header with the number, time and fees of the block that takes the next transaction.

    Args:
        newest: The open block, or the head if none is open.
        timestamp: The time that a client has requested, or 0. A later time than the open block's ends that block; an
            earlier one starts it again.
    """
    header = newest.header
    if newest.hash != ZERO_HASH or timestamp > header.timestamp:
        return header_after(spec, newest, block_time_s, timestamp)
    return msgspec.structs.replace(header, timestamp=timestamp) if timestamp else header


def header_after(spec: ChainSpec, block: RpcBlock, block_time_s: int, timestamp: int = 0) -> Header:
    """Return the header of an empty block after this one, at `timestamp` if the chain has not passed it."""
    parent = block.header
    time_ms = block_time_ms(block)
    regular_s = parent.timestamp + block_time_s if time_ms is None else (time_ms + BLOCK_TIME_MS) // 1000
    return Header(
        parent_hash=parent.hash,
        number=parent.number + 1,
        timestamp=timestamp if timestamp and timestamp >= parent.timestamp else regular_s,
        base_fee_per_gas=next_base_fee(spec, parent),
        fee_recipient=parent.fee_recipient,
        gas_limit=parent.gas_limit,
        extra_data=parent.extra_data,
        prev_randao=parent.prev_randao,
        state_root=parent.state_root,
        withdrawals_root=parent.withdrawals_root,
        requests_hash=parent.requests_hash,
    )
