"""Formatting of results whose size grows with a block: where it runs, and the room that it needs."""

from collections.abc import Iterable
from typing import Any

from flashblocks.actors.execution.time_slicing import StepRunner, Steps
from flashblocks.actors.links.jsonrpc.response_budget import SMALL_BYTES_MAX, claim_room
from flashblocks.execution.primitives.receipt import LogTotals
from flashblocks.execution.rpc.serialization import RpcBlock, logs_json_bytes_min, receipt_json

INLINE_TRANSACTIONS_MAX = 32


def is_small(block: RpcBlock, size_bytes: int) -> bool:
    """Return whether a result of this size about a block may be formatted on the event loop."""
    return block.transaction_count <= INLINE_TRANSACTIONS_MAX and size_bytes <= SMALL_BYTES_MAX


async def format_block[T](run: StepRunner, block: RpcBlock, size_bytes: int, steps: Steps[T]) -> T:
    """Return a result of about `size_bytes` of JSON. Raises NoRoomError.

    A small one is formatted inline, and any other through `run`, where it is scheduled fairly with other calls.
    """
    claim_room(size_bytes)
    result: T
    if not is_small(block, size_bytes):
        result = await run(steps)
        return result
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result = finished.value
        return result


def format_receipt(block: RpcBlock, index: int) -> dict[str, Any]:
    """Return the receipt of a block's transaction. Raises NoRoomError."""
    claim_room(logs_json_bytes_min(LogTotals.of_receipts(block.body_slice(index, index + 1)[1])))
    return receipt_json(block, index)


def collect_in_steps[T](items: Iterable[T]) -> Steps[list[T]]:
    """Return the items as a list, with one step for each."""
    collected = []
    for item in items:
        collected.append(item)
        yield None
    return collected
