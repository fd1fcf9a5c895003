"""The BaseTime contract, which stores a block's milliseconds, and the timing rules of 200 ms blocks (Denim).

The contract is written here to match the interface and storage layout of Base's. Every genesis contains the proxy; the
first Denim block installs the implementation behind it.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from flashblocks.execution.block.fees import predeploy_address
from flashblocks.execution.block.predeploys import DEPOSITOR, require_depositor
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidBlock, InvalidTransaction
from flashblocks.execution.evm.assembler import assemble, dispatch, return_string
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.base_time import (
    BASE_TIME_PREDEPLOY,
    BLOCK_TIME_MS,
    MILLIS_PARTS,
    SET_MILLIS_PART_SELECTOR,
    encode_base_time,
)
from flashblocks.wire.base_time import read_millis_part as part_ms_of

PROXY_ADMIN: Final = predeploy_address(0x18)
IMPLEMENTATION: Final = bytes.fromhex("c0d3c0d3c0d3c0d3c0d3c0d3c0d3c0d3c0d30030")
IMPLEMENTATION_SLOT: Final = int.from_bytes(keccak256(b"eip1967.proxy.implementation"), "big") - 1
ADMIN_SLOT: Final = int.from_bytes(keccak256(b"eip1967.proxy.admin"), "big") - 1
MILLIS_PART_SLOT: Final = 0
MILLIS_PART_MASK: Final = 0xFFFF


def proxy_code() -> bytes:
    """Return the bytecode of the BaseTime proxy, which delegates every call to the implementation."""
    return assemble(
        f"""
        calldatasize push0 push0 calldatacopy
        push0 push0 calldatasize push0 0x{IMPLEMENTATION_SLOT:064x} sload gas delegatecall
        returndatasize push0 push0 returndatacopy
        @succeeded jumpi
            returndatasize push0 revert
        succeeded:
            returndatasize push0 return
        """
    )


def implementation_code() -> bytes:
    """Return the BaseTime implementation: public getters for the milliseconds, and a depositor-only setter."""
    functions = {
        "timestampMillisPart()": "part",
        "timestampMs()": "milliseconds",
        "setTimestampMillisPart(uint16)": "set",
        "version()": "version",
    }
    part = f"{MILLIS_PART_SLOT} sload 0x{MILLIS_PART_MASK:x} and"
    return assemble(
        f"""
        {dispatch(functions)}
        push0 push0 revert
        part:
            {part} push0 mstore 32 push0 return
        milliseconds:
            {part} timestamp 1000 mul add push0 mstore 32 push0 return
        version:
            {return_string("1.0.0")}
        set:
            {require_depositor("set")}
            4 calldataload dup1 0x{MILLIS_PART_MASK:x} lt @bad jumpi
            {MILLIS_PART_SLOT} sload 0x{MILLIS_PART_MASK:x} not and or {MILLIS_PART_SLOT} sstore stop
        bad:
            push0 push0 revert
        """
    )


def read_millis_part(state: WorldState) -> int:
    """Return the millisecond part of the timestamp of the block that produced `state`; 0 before Denim."""
    return state.storage(BASE_TIME_PREDEPLOY, MILLIS_PART_SLOT) & MILLIS_PART_MASK


class ExpectedBlockTime(msgspec.Struct, frozen=True):
    """The timestamp that a Denim block must have: `time_ms` (Unix time), or later if slots may be skipped."""

    number: int
    time_ms: int
    may_be_later: bool

    @staticmethod
    def for_child(spec: ChainSpec, parent: Header, state: WorldState, timestamp: int) -> ExpectedBlockTime | None:
        """Return the expected time of the child of `parent`, or None if Denim is not active at `timestamp`.

        Args:
            spec: The chain's fork schedule.
            parent: The parent block's header.
            state: The state after the parent block.
            timestamp: The child's timestamp, in Unix seconds.
        """
        if not spec.is_denim(timestamp):
            return None
        if not spec.is_denim(parent.timestamp):
            return ExpectedBlockTime(parent.number + 1, timestamp * 1000, may_be_later=False)
        time_ms = parent.timestamp * 1000 + read_millis_part(state) + BLOCK_TIME_MS
        # The genesis timestamp may be years old, so the next block may carry the time at which the chain was started.
        is_first = parent.number == spec.genesis_number
        return ExpectedBlockTime(parent.number + 1, time_ms, may_be_later=spec.skips_lost_time or is_first)

    def find_error(self, timestamp: int, transactions: Sequence[bytes]) -> str | None:
        """Return why the block's second transaction is not the expected BaseTime deposit, or None if it is."""
        part_ms = part_ms_of(transactions[:2])
        if part_ms is None or part_ms not in MILLIS_PARTS:
            return "transactions[1] must be the BaseTime deposit"
        time_ms = timestamp * 1000 + part_ms
        if time_ms != self.time_ms and not (self.may_be_later and time_ms > self.time_ms):
            return f"block {self.number} is due at {self.time_ms} ms, but its timestamp is {time_ms} ms"
        if transactions[1] != encode_base_time(self.number, part_ms):
            return f"transactions[1] is not the BaseTime deposit of block {self.number}"
        return None


def install_implementation(state: BlockState) -> None:
    """Install the implementation behind the BaseTime proxy, in the first Denim block.

    Raises:
        InvalidBlock: If the chain has no BaseTime proxy.
    """
    if state.get_storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT):
        return
    if not state.get_code(BASE_TIME_PREDEPLOY) or state.get_storage(BASE_TIME_PREDEPLOY, ADMIN_SLOT) != int.from_bytes(
        PROXY_ADMIN, "big"
    ):
        raise InvalidBlock(f"Denim requires the BaseTime proxy at 0x{BASE_TIME_PREDEPLOY.hex()}; this chain has none")
    state.set_code(IMPLEMENTATION, implementation_code())
    state.set_nonce(IMPLEMENTATION, 1)
    state.set_storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT, int.from_bytes(IMPLEMENTATION, "big"))
    state.end_transaction()


def is_base_time_deposit(tx: Transaction) -> bool:
    """Return whether the depositor account calls the BaseTime setter. A user's call is valid, but reverts."""
    return tx.to == BASE_TIME_PREDEPLOY and tx.sender == DEPOSITOR and tx.data[:4] == SET_MILLIS_PART_SELECTOR


def check_millis_stored(state: BlockState, tx: Transaction, *, succeeded: bool) -> None:
    """Raise InvalidTransaction unless BaseTime has stored the milliseconds that the deposit `tx` set."""
    if not succeeded or state.get_storage(BASE_TIME_PREDEPLOY, MILLIS_PART_SLOT) & MILLIS_PART_MASK != int.from_bytes(
        tx.data[-2:], "big"
    ):
        raise InvalidTransaction("the BaseTime contract did not store the block's milliseconds")
