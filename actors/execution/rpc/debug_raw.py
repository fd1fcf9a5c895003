"""The `debug_getRaw…` methods, for sealed blocks and for the open block so far."""

from __future__ import annotations

from typing import Any

from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.rpc.serialization import RpcBlock, raw_block
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError


class RpcDebugRaw:
    """debug_getRawBlock, debug_getRawHeader, debug_getRawReceipts and debug_getRawTransaction on one chain view."""

    def __init__(self, view: ChainView) -> None:
        self._view = view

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
        return data(raw_block(await self._require_block(name)))

    async def header(self, name: Any) -> str:
        """debug_getRawHeader: return the header's RLP."""
        return data((await self._require_block(name)).header.rlp())

    async def receipts(self, name: Any) -> list[str]:
        """debug_getRawReceipts: return the consensus encodings of the block's receipts."""
        return [data(receipt.consensus_rlp()) for receipt in (await self._require_block(name)).receipts]

    async def transaction(self, tx_hash: Any) -> str:
        """debug_getRawTransaction: return the encoded transaction, or "0x" if no block contains it, as in geth."""
        location = self._view.find_transaction_for_caller(to_bytes(tx_hash, 32, "transaction hash"))
        return "0x" if location is None else data(location[0].transactions[location[1]].raw)

    async def _require_block(self, name: Any) -> RpcBlock:
        block = await self._view.block(name)
        if block is None:
            raise RpcError(SERVER_ERROR, "block not found")
        return block
