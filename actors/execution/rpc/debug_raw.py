"""The `debug_getRaw…` methods, for sealed blocks and for the open block so far."""

from collections.abc import Iterator
from typing import Any

from flashblocks.actors.execution.rpc.formatting import collect_in_steps, format_block
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.execution.time_slicing import StepRunner, as_single_step
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.rpc.serialization import RpcBlock, raw_block
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

RECEIPT_RLP_BYTES = 270  # about, without logs
LOG_RLP_BYTES = 26  # about, without topics and data


class RpcDebugRaw:
    """debug_getRawBlock, debug_getRawHeader, debug_getRawReceipts and debug_getRawTransaction on one chain view."""

    def __init__(self, view: ChainView, run: StepRunner) -> None:
        self._view = view
        self._run = run

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "debug_getRawBlock": self.block,
            "debug_getRawHeader": self.header,
            "debug_getRawReceipts": self.receipts,
            "debug_getRawTransaction": self.transaction,
        }

    async def block(self, name: Any) -> str:
        """debug_getRawBlock: return the block's RLP. An unknown block is an error, as in geth."""
        block = await self._require_block(name)
        steps = as_single_step(lambda: data(raw_block(block)))
        return await format_block(self._run, block, 2 * block.listing.size_bytes, steps)

    async def header(self, name: Any) -> str:
        """debug_getRawHeader: return the header's RLP."""
        return data((await self._require_block(name)).header.rlp())

    async def receipts(self, name: Any) -> list[str]:
        """debug_getRawReceipts: return the consensus encodings of the block's receipts."""
        block = await self._require_block(name)
        log_count, content_bytes = block.log_totals
        size_bytes = 2 * (block.transaction_count * RECEIPT_RLP_BYTES + log_count * LOG_RLP_BYTES + content_bytes)
        return await format_block(self._run, block, size_bytes, collect_in_steps(_raw_receipts(block)))

    async def transaction(self, tx_hash: Any) -> str:
        """debug_getRawTransaction: return the encoded transaction, or "0x" if no block contains it, as in geth."""
        location = self._view.find_transaction_for_caller(to_bytes(tx_hash, 32, "transaction hash"))
        return "0x" if location is None else data(location[0].transactions[location[1]].raw)

    async def _require_block(self, name: Any) -> RpcBlock:
        block = await self._view.block(name)
        if block is None:
            raise RpcError(SERVER_ERROR, "block not found")
        return block


def _raw_receipts(block: RpcBlock) -> Iterator[str]:
    for receipt in block.receipts:
        yield data(receipt.consensus_rlp())
