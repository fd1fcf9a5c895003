"""Execute a block in lockstep with revm and with py-evm's interpreter, and report the first mismatch."""

from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.post_exec import block_refunds
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.block_state import BlockHashes, BlockState
from flashblocks.execution.state.world import WorldState

StateKey = tuple[bytes, int | None]
"""An address and a storage slot. The slot is None for the account's nonce, balance and code."""


class EngineMismatch(msgspec.Struct, frozen=True):
    """The first transaction on which the two EVMs disagree, the differing field or slot, and both values."""

    transaction: bytes
    index: int
    subject: str
    revm: str
    interpreter: str


def cross_check_block(
    spec: ChainSpec,
    parent: Header,
    parent_state: WorldState,
    block: ChainBlock,
    *,
    block_hashes: BlockHashes | None = None,
    deadline: float,
    clock: Callable[[], float],
) -> EngineMismatch | None:
    """Execute `block` on `parent` with both EVMs. Return None if they agree. Raises OutOfTime."""
    both = []
    for is_interpreted in (False, True):
        working = OpenBlock.from_header(spec, parent, block.header, parent_state, block_hashes=block_hashes)
        working.expect_refunds(block_refunds([tx.raw for tx in block.transactions]))
        working.state.force_interpreter = is_interpreted
        both.append(working)
    for index, tx in enumerate(block.transactions):
        before = [working.state.snapshot() for working in both]
        receipts = [_append(working, tx, deadline, clock) for working in both]
        written = {
            location
            for working, since in zip(both, before, strict=True)
            for location in _written_keys(working.state, since)
        }
        mismatch = _first_difference(receipts, [working.state for working in both], written)
        if mismatch is not None:
            return EngineMismatch(tx.hash, index, *mismatch)
    return None


def _append(working: OpenBlock, tx: Transaction, deadline: float, clock: Callable[[], float]) -> dict[str, Any]:
    try:
        receipt = working.append(tx, deadline=deadline, clock=clock)
    except InvalidTransaction as error:
        return {"invalid": str(error)}
    return {f"receipt.{field}": getattr(receipt, field) for field in receipt.__struct_fields__}


def _written_keys(state: BlockState, since: int) -> set[StateKey]:
    return {(container, key) if type(container) is bytes else (key, None) for container, key, _ in state.undo[since:]}


def _describe_value(state: BlockState, location: StateKey) -> str:
    address, slot = location
    if slot is not None:
        return str(state.get_storage(address, slot))
    record = state.record(address)
    return "no account" if record is None else f"nonce {record[0]}, {record[1]} wei, code 0x{record[2].hash.hex()}"


def _first_difference(
    receipts: list[dict[str, Any]], states: list[BlockState], written: set[StateKey]
) -> tuple[str, str, str] | None:
    revm, interpreter = receipts
    for field in revm | interpreter:
        if revm.get(field) != interpreter.get(field):
            return field, str(revm.get(field)), str(interpreter.get(field))
    for location in sorted(written, key=lambda location: (location[0], location[1] or 0)):
        revm_value, interpreter_value = (_describe_value(state, location) for state in states)
        if revm_value != interpreter_value:
            address, slot = location
            return f"0x{address.hex()}" + ("" if slot is None else f" slot {slot:#x}"), revm_value, interpreter_value
    return None
