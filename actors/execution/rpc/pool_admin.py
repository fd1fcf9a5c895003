"""The `admin_` methods of an execution client, which drop or export its pooled transactions and bundles."""

from collections.abc import Iterable
from typing import Any

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.links.jsonrpc.operator_methods import DropMethods
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.wire.hexadecimal import data, to_bytes


class PoolAdmin(DropMethods):
    """The pool's drop methods. A preconfirmed transaction is never dropped: it stays until its block is sealed."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name. Serve them only behind a token check."""
        return {**super().methods(), "admin_exportTxpool": self.export}

    async def export(self) -> dict[str, Any]:
        """admin_exportTxpool: return the era, the pool's raw transactions, and the bundles for eth_sendBundle."""
        live = self._live
        return {
            "era": live.era,
            "transactions": [data(tx.raw) for tx in live.pool.transactions()],
            "bundles": [bundle.to_json() for bundle in live.bundles],
        }

    async def drop_transaction(self, tx_hash: str) -> bool:
        """Drop one transaction, and return whether it was in the pool and was dropped."""
        return bool(self._drop((to_bytes(tx_hash, 32, "transaction hash"),)))

    async def drop_sender_transactions(self, account: str) -> list[str]:
        """Drop all transactions of one account, and return their hashes in nonce order."""
        sender = parse_address(account)
        bundled = [tx for tx in self._live.bundles.transactions() if tx.sender == sender]
        queue = [*self._live.pool.queue(sender), *bundled]
        return [data(tx.hash) for tx in sorted(self._drop(tx.hash for tx in queue), key=lambda tx: tx.nonce)]

    async def clear(self) -> int:
        """Drop all transactions, and return how many were dropped."""
        return len(self._drop([tx.hash for tx in self._live.pending_transactions()]))

    def _drop(self, hashes: Iterable[bytes]) -> list[Transaction]:
        live = self._live
        preconfirmed = {tx.hash for followed in live.open_blocks() for tx in followed.transactions()}
        dropped = live.drop_by_operator([tx_hash for tx_hash in hashes if tx_hash not in preconfirmed])
        if dropped:
            live.log.warning(
                "operator dropped transactions from the pool", count=len(dropped), first=data(dropped[0].hash)
            )
        return dropped
