"""The live chain's block that a fork continues from: its header, L1 attributes and active hard forks."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from flashblocks.execution.block.fees import HOLOCENE_EXTRA_DATA_BYTES, JOVIAN_EXTRA_DATA_BYTES
from flashblocks.execution.chain_spec import FORK_TIMES, KNOWN_FORK_TIMES
from flashblocks.fork.requests import BlockRef
from flashblocks.op_node.deposits import L1_BLOCK_PREDEPLOY, L1Info
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY as BASE_TIME
from flashblocks.wire.base_time import SET_MILLIS_PART_SELECTOR
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

OP_MAINNET: Final = 10
OP_SEPOLIA: Final = 11_155_420
SHARED_SCHEDULES: Final = {
    **dict.fromkeys((130, 57_073, 1_868), OP_MAINNET),
    **dict.fromkeys((1_301, 763_373, 1_946), OP_SEPOLIA),
}
"""Unichain, Ink and Soneium, and their testnets. Lagoon is scheduled per chain, and only these have it besides OP's."""
LATER_FORKS: Final = ("osaka", "karst", "lagoon")
"""The hard forks that a header does not show, in order."""


class PinnedBlock(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that a fork inherits from the live block. Fees are in wei; `extra_data` is as in the header."""

    chain_id: int
    number: int
    hash: bytes
    timestamp: int
    gas_limit: int
    gas_used: int
    base_fee: int
    extra_data: bytes
    blob_gas_used: int
    forks: tuple[str, ...]
    l1: L1Info | None
    """None if the chain is not an OP chain."""
    single_flashblock: bool = False
    """Whether the chain has sub-second blocks, as Base does since Denim."""

    @property
    def pin(self) -> BlockRef:
        """The block's number and hash."""
        return BlockRef(self.number, self.hash)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form for the disk cache, which `parse_pinned_block` reads."""
        first = [] if self.l1 is None else [{"to": data(L1_BLOCK_PREDEPLOY), "input": data(self.l1.to_calldata())}]
        first += [{"to": data(BASE_TIME), "input": data(SET_MILLIS_PART_SELECTOR)}] if self.single_flashblock else []
        return {
            "chainId": quantity(self.chain_id),
            "number": quantity(self.number),
            "hash": data(self.hash),
            "timestamp": quantity(self.timestamp),
            "gasLimit": quantity(self.gas_limit),
            "gasUsed": quantity(self.gas_used),
            "baseFeePerGas": quantity(self.base_fee),
            "extraData": data(self.extra_data),
            "blobGasUsed": quantity(self.blob_gas_used),
            **({"requestsHash": data(bytes(32))} if "isthmus" in self.forks else {}),
            "transactions": first,
        }


class CannotFork(ValueError):
    """The chain or block cannot be forked. The message says what can be forked instead."""


def parse_pinned_block(chain_id: int, block: Mapping[str, Any]) -> PinnedBlock:
    """Parse the result of `eth_getBlockBy…(…, true)`. Raises WireError or CannotFork."""
    number, timestamp = (to_int(block.get(name), name) for name in ("number", "timestamp"))
    extra_data = to_bytes(block.get("extraData", "0x"), None, "extraData")
    l1 = _l1_attributes(block)
    if l1 is not None and len(extra_data) not in (HOLOCENE_EXTRA_DATA_BYTES, JOVIAN_EXTRA_DATA_BYTES):
        raise CannotFork(f"block {number} is older than Holocene (January 2025 on OP Mainnet): fork a newer one")
    return PinnedBlock(
        chain_id=chain_id,
        number=number,
        hash=to_bytes(block.get("hash"), 32, "hash"),
        timestamp=timestamp,
        gas_limit=to_int(block.get("gasLimit"), "gasLimit"),
        gas_used=to_int(block.get("gasUsed"), "gasUsed"),
        base_fee=to_int(block.get("baseFeePerGas"), "baseFeePerGas"),
        extra_data=extra_data,
        blob_gas_used=to_int(block.get("blobGasUsed") or 0, "blobGasUsed"),
        forks=_active_forks(chain_id, timestamp, block, extra_data)
        if l1 is not None
        else ("isthmus", "jovian", "osaka", "karst"),
        l1=l1,
        single_flashblock=l1 is not None and _has_subsecond_time(block),
    )


def _has_subsecond_time(block: Mapping[str, Any]) -> bool:
    """Return whether the block's second transaction sets the millisecond part of its time."""
    second = [*block["transactions"], None, None][1]
    if not isinstance(second, dict) or second.get("to") is None:
        return False
    calldata = to_bytes(second.get("input") or "0x", None, "input")
    return to_bytes(second["to"], 20, "to") == BASE_TIME and calldata[:4] == SET_MILLIS_PART_SELECTOR


def _l1_attributes(block: Mapping[str, Any]) -> L1Info | None:
    """Return the L1 attributes from an OP block's first transaction, or None for another kind of chain."""
    transactions = block.get("transactions") or [None]
    first = transactions[0]
    if not isinstance(first, dict) or first.get("to") is None:
        return None
    if to_bytes(first["to"], 20, "to") != L1_BLOCK_PREDEPLOY:
        return None
    try:
        return L1Info.from_calldata(to_bytes(first.get("input"), None, "input"))
    except WireError as error:
        raise CannotFork(f"the block's L1 attributes have an unsupported format ({error})") from None


def _active_forks(chain_id: int, timestamp: int, block: Mapping[str, Any], extra_data: bytes) -> tuple[str, ...]:
    """Return the hard forks active in the block.

    Isthmus and Jovian are visible in the header. Later forks use the chain's known schedule, or else OP Mainnet's up
    to Karst.
    """
    found = []
    if block.get("requestsHash") is not None:
        found.append("isthmus")
    if len(extra_data) == JOVIAN_EXTRA_DATA_BYTES:
        found.append("jovian")
        times = KNOWN_FORK_TIMES.get(SHARED_SCHEDULES.get(chain_id, chain_id))
        known = dict(zip(FORK_TIMES, times or KNOWN_FORK_TIMES[OP_MAINNET], strict=True))
        if times is None:
            known["lagoon_time"] = None
        later = [fork for fork in LATER_FORKS if (known[f"{fork}_time"] or timestamp + 1) <= timestamp]
        if "karst" in later and "osaka" not in later:
            later.insert(0, "osaka")
        found += later
    return tuple(found)
