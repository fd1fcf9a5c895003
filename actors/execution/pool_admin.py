"""The `admin_drop…` methods of an execution client, with which an operator removes stuck transactions from the pool."""

from __future__ import annotations

from collections.abc import Iterable

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.links.jsonrpc.operator_methods import DropMethods
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.wire.hexadecimal import data, to_bytes


class PoolAdmin(DropMethods):
    """The pool's drop methods. A preconfirmed transaction is never dropped: it stays until its block is sealed."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live

    async def drop_transaction(self, tx_hash: str) -> bool:
        """Drop one transaction, and return whether it was in the pool and was dropped."""
        return bool(self._drop((to_bytes(tx_hash, 32, "transaction hash"),)))

    async def drop_sender_transactions(self, account: str) -> list[str]:
        """Drop all transactions of one account, and return their hashes in nonce order."""
        queue = self._live.pool.queue(parse_address(account))
        return [data(tx.hash) for tx in self._drop(tx.hash for tx in queue)]

    async def clear(self) -> int:
        """Drop all transactions, and return how many were dropped."""
        return len(self._drop([tx.hash for tx in self._live.pool.transactions()]))

    def _drop(self, hashes: Iterable[bytes]) -> list[Transaction]:
        live = self._live
        preconfirmed = {
            tx.hash
            for followed in live.follower.blocks()
            if followed.number > live.chain.head.number
            for tx in followed.transactions()
        }
        dropped = live.pool.drop_by_operator(tx_hash for tx_hash in hashes if tx_hash not in preconfirmed)
        if dropped:
            live.log.warning(
                "operator dropped transactions from the pool", count=len(dropped), first=data(dropped[0].hash)
            )
        return dropped
