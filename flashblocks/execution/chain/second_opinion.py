"""A block executed twice in step, by revm and by py-evm's interpreter: where do they part?"""

from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.post_exec import refunds_of
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.block_state import BlockHashes, BlockState
from flashblocks.execution.state.world import WorldState

Place = tuple[bytes, int | None]
"""An account and a slot; None for nonce, balance and code."""


class Difference(msgspec.Struct, frozen=True):
    """The first transaction of which the two think differently, about what, and what each of them says."""

    transaction: bytes
    index: int
    what: str
    revm: str
    interpreter: str


def second_opinion(
    spec: ChainSpec,
    parent: Header,
    parent_state: WorldState,
    block: ChainBlock,
    *,
    block_hashes: BlockHashes | None = None,
    deadline: float,
    clock: Callable[[], float],
) -> Difference | None:
    """Execute `block` on `parent` with both; None when they agree. Raises OutOfTime."""
    both = []
    for is_interpreted in (False, True):
        working = OpenBlock.on_header(spec, parent, block.header, parent_state, block_hashes=block_hashes)
        working.expect_refunds(refunds_of([tx.raw for tx in block.transactions]))
        working.state.is_interpreted = is_interpreted
        both.append(working)
    for index, tx in enumerate(block.transactions):
        before = [working.state.snapshot() for working in both]
        receipts = [_append(working, tx, deadline, clock) for working in both]
        written = {
            place for working, since in zip(both, before, strict=True) for place in _written(working.state, since)
        }
        parted = _first_difference(receipts, [working.state for working in both], written)
        if parted is not None:
            return Difference(tx.hash, index, *parted)
    return None


def _append(working: OpenBlock, tx: Transaction, deadline: float, clock: Callable[[], float]) -> dict[str, Any]:
    try:
        receipt = working.append(tx, deadline=deadline, clock=clock)
    except InvalidTransaction as error:
        return {"invalid": str(error)}
    return {f"receipt.{field}": getattr(receipt, field) for field in receipt.__struct_fields__}


def _written(state: BlockState, since: int) -> set[Place]:
    return {(container, key) if type(container) is bytes else (key, None) for container, key, _ in state.undo[since:]}


def _value(state: BlockState, place: Place) -> str:
    address, slot = place
    if slot is not None:
        return str(state.get_storage(address, slot))
    record = state.record(address)
    return "nobody" if record is None else f"nonce {record[0]}, {record[1]} wei, code 0x{record[2].hash.hex()}"


def _first_difference(
    receipts: list[dict[str, Any]], states: list[BlockState], written: set[Place]
) -> tuple[str, str, str] | None:
    revm, interpreter = receipts
    for field in revm | interpreter:
        if revm.get(field) != interpreter.get(field):
            return field, str(revm.get(field)), str(interpreter.get(field))
    for place in sorted(written, key=lambda place: (place[0], place[1] or 0)):
        mine, other = (_value(state, place) for state in states)
        if mine != other:
            address, slot = place
            return f"0x{address.hex()}" + ("" if slot is None else f" slot {slot:#x}"), mine, other
    return None
