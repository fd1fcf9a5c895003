"""Block references: the fields that op-node needs to build on a block and to report it.

The JSON format is that of upstream's `optimism_syncStatus`, where numbers are plain integers, not hex quantities.
"""

from typing import Any

import msgspec

from flashblocks.op_node.deposits import L1_INFO_TRANSACTION_TYPE, L1Info, decode_l1_info
from flashblocks.wire.base_time import block_timestamp_ms
from flashblocks.wire.engine import ExecutionPayload
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int


class BlockId(msgspec.Struct, frozen=True):
    """Number and hash of a block."""

    number: int
    hash: bytes

    def to_json(self) -> dict[str, Any]:
        """Serialize the id in upstream op-node's format."""
        return {"hash": data(self.hash), "number": self.number}


class L2BlockRef(msgspec.Struct, frozen=True, kw_only=True):
    """An L2 block with its L1 origin. `sequence_number` counts the blocks of one origin from 0."""

    hash: bytes
    number: int
    parent_hash: bytes
    timestamp: int
    l1_origin: BlockId
    sequence_number: int
    part_ms: int = 0
    """The millisecond part of the timestamp of a 200 ms block."""

    @property
    def time_ms(self) -> int:
        """The block's Unix time in milliseconds."""
        return self.timestamp * 1000 + self.part_ms

    def to_json(self) -> dict[str, Any]:
        """Serialize the reference as in `optimism_syncStatus`."""
        return {
            "hash": data(self.hash),
            "number": self.number,
            "parentHash": data(self.parent_hash),
            "timestamp": self.timestamp,
            "l1origin": self.l1_origin.to_json(),
            "sequenceNumber": self.sequence_number,
        }

    @property
    def id(self) -> BlockId:
        """The block's number and hash."""
        return BlockId(self.number, self.hash)


def block_ref_from_payload(payload: ExecutionPayload) -> L2BlockRef:
    """Build a block reference from a payload and its L1-attributes deposit. Raises WireError if it has none."""
    if not payload.transactions:
        raise WireError("block has no L1-attributes deposit")
    info = decode_l1_info(payload.transactions[0])
    time_ms = block_timestamp_ms(payload.timestamp, payload.transactions)
    return _block_ref(payload.block_hash, payload.block_number, payload.parent_hash, time_ms, info)


def block_ref_from_json(block: dict[str, Any], genesis: L2BlockRef) -> L2BlockRef:
    """Build a block reference from an `eth_getBlockByNumber(_, true)` response.

    `genesis` supplies the L1 origin of the genesis block, which has no deposit. Raises WireError naming an invalid
    field.
    """
    number = to_int(block.get("number"), "number")
    block_hash = to_bytes(block.get("hash"), 32, "hash")
    parent_hash = to_bytes(block.get("parentHash"), 32, "parentHash")
    timestamp = to_int(block.get("timestamp"), "timestamp")
    if number == genesis.number:
        return msgspec.structs.replace(genesis, hash=block_hash, parent_hash=parent_hash, timestamp=timestamp)
    transactions = block.get("transactions") or [None]
    first = transactions[0]
    if not isinstance(first, dict) or to_int(first.get("type"), "type") != L1_INFO_TRANSACTION_TYPE:
        raise WireError("block has no L1-attributes deposit")
    info = L1Info.from_calldata(to_bytes(first.get("input"), None, "input"))
    time_ms = to_int(block.get("timestampMs", timestamp * 1000), "timestampMs")
    return _block_ref(block_hash, number, parent_hash, time_ms, info)


def _block_ref(block_hash: bytes, number: int, parent_hash: bytes, time_ms: int, info: L1Info) -> L2BlockRef:
    return L2BlockRef(
        hash=block_hash,
        number=number,
        parent_hash=parent_hash,
        timestamp=time_ms // 1000,
        l1_origin=BlockId(info.number, info.hash),
        sequence_number=info.sequence_number,
        part_ms=time_ms % 1000,
    )
