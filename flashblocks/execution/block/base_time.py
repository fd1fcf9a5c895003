"""The BaseTime contract, which knows a block's milliseconds, and what a block of 200 ms must do with it (Denim).

The contract is our own, after the interface and the storage of Base's: a proxy that lies in every genesis, and behind
it what the first such block puts in place.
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
    """What lies at the address: everything is the implementation's."""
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
    """The milliseconds after the second, for everybody to read and for the protocol alone to set."""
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
    """The milliseconds of the block after which the state is this one; 0 for a block of whole seconds."""
    return state.storage(BASE_TIME_PREDEPLOY, MILLIS_PART_SLOT) & MILLIS_PART_MASK


class ExpectedBlockTime(msgspec.Struct, frozen=True):
    """When a block has to be: `time_ms` since 1970, or later too where slots may be skipped."""

    number: int
    time_ms: int
    may_be_later: bool

    @staticmethod
    def for_child(spec: ChainSpec, parent: Header, state: WorldState, timestamp: int) -> "ExpectedBlockTime | None":
        """Of the block of this second upon `parent`, whose state is `state`; None where whole seconds are all."""
        if not spec.is_denim(timestamp):
            return None
        if not spec.is_denim(parent.timestamp):
            return ExpectedBlockTime(parent.number + 1, timestamp * 1000, may_be_later=False)
        time_ms = parent.timestamp * 1000 + read_millis_part(state) + BLOCK_TIME_MS
        # A genesis may lie years back: its child is of the day on which the chain began to move.
        return ExpectedBlockTime(parent.number + 1, time_ms, may_be_later=spec.skips_lost_time or not parent.number)

    def find_error(self, timestamp: int, transactions: Sequence[bytes]) -> str | None:
        """What is wrong with the second transaction of a block of this second; None when it is the right one."""
        part_ms = part_ms_of(transactions[:2])
        if part_ms is None or part_ms not in MILLIS_PARTS:
            return "transactions[1] must be the BaseTime deposit"
        time_ms = timestamp * 1000 + part_ms
        if time_ms != self.time_ms and not (self.may_be_later and time_ms > self.time_ms):
            return f"block {self.number} is due at {self.time_ms} ms, not at {time_ms}"
        if transactions[1] != encode_base_time(self.number, part_ms):
            return f"transactions[1] is not the BaseTime deposit of block {self.number}"
        return None


def install_implementation(state: BlockState) -> None:
    """Give the proxy its implementation, in the first block of 200 ms; raises InvalidBlock where there is no proxy."""
    if state.get_storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT):
        return
    if not state.get_code(BASE_TIME_PREDEPLOY) or state.get_storage(BASE_TIME_PREDEPLOY, ADMIN_SLOT) != int.from_bytes(
        PROXY_ADMIN, "big"
    ):
        raise InvalidBlock(f"Denim needs the proxy of BaseTime at 0x{BASE_TIME_PREDEPLOY.hex()}: this chain has none")
    state.set_code(IMPLEMENTATION, implementation_code())
    state.set_nonce(IMPLEMENTATION, 1)
    state.set_storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT, int.from_bytes(IMPLEMENTATION, "big"))
    state.end_transaction()


def is_base_time_deposit(tx: Transaction) -> bool:
    """Whether a deposit sets the milliseconds, as the protocol alone may; a user's call is valid, and reverts."""
    return tx.to == BASE_TIME_PREDEPLOY and tx.sender == DEPOSITOR and tx.data[:4] == SET_MILLIS_PART_SELECTOR


def check_millis_stored(state: BlockState, tx: Transaction, *, succeeded: bool) -> None:
    """Raise InvalidTransaction unless the contract has the milliseconds that this deposit has just told it."""
    if not succeeded or state.get_storage(BASE_TIME_PREDEPLOY, MILLIS_PART_SLOT) & MILLIS_PART_MASK != int.from_bytes(
        tx.data[-2:], "big"
    ):
        raise InvalidTransaction("the BaseTime contract has not taken the block's milliseconds")
