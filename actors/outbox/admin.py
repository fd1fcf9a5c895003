"""The ingress's admin methods, which list the outbox and remove stuck transactions from it and from every pool."""

from collections.abc import Iterable
from typing import Any

from flashblocks.actors.links.jsonrpc.fan_out import ask_all
from flashblocks.actors.links.jsonrpc.operator_methods import DropMethods
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.outbox.service import OutboxService
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.urls import redact_secrets


class IngressAdmin(DropMethods):
    """Drops transactions from the outbox first, so that they are not forwarded again, and then from the pools.

    A pool that does not respond may still have the transaction. The call then finishes its other work and fails with an
    error that names the pool; it can be repeated.
    """

    def __init__(self, service: OutboxService) -> None:
        self._service = service
        self._outbox = service.outbox

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name. Serve them only behind a token check."""
        return {**super().methods(), "admin_queuedTransactions": self.queued_transactions}

    async def queued_transactions(self) -> list[str]:
        """Return the raw transactions that are not yet sealed, oldest first."""
        return [data(entry.transaction.raw) for entry in self._outbox.table]

    async def drop_transaction(self, tx_hash: str) -> bool:
        """Drop one transaction, and return whether the outbox or any pool had it."""
        from_outbox = self._drop_from_outbox((to_bytes(tx_hash, 32, "transaction hash"),))
        return any([bool(from_outbox), *await self._call_all_pools("admin_dropTransaction", tx_hash)])

    async def drop_sender_transactions(self, account: str) -> list[str]:
        """Drop an account's transactions and return their hashes: the outbox's by nonce, then those only pools had."""
        from_outbox = self._drop_from_outbox(self._outbox.table.hashes_by_nonce(parse_address(account)))
        responses = await self._call_all_pools("admin_dropSenderTransactions", account)
        from_pools = (tx_hash for response in responses if isinstance(response, list) for tx_hash in response)
        return list(dict.fromkeys([*from_outbox, *from_pools]))

    async def clear(self) -> int:
        """Drop all transactions, and return the largest number dropped from the outbox or any one pool."""
        from_outbox = self._drop_from_outbox(self._outbox.table.hashes())
        responses = await self._call_all_pools("admin_clearTxpool")
        return max([len(from_outbox), *(response for response in responses if isinstance(response, int))])

    def _drop_from_outbox(self, hashes: Iterable[bytes]) -> list[str]:
        dropped = self._service.drop(hashes)
        if dropped and not self._service.compact_journal():
            text = (
                "dropped, but the journal cannot be written: a restarted ingress would forward the transactions again"
            )
            raise RpcError(SERVER_ERROR, text)
        return list(map(data, dropped))

    async def _call_all_pools(self, method: str, *params: Any) -> list[Any]:
        """Call `method` on every pool and return the results. Raise RpcError naming the pools that failed."""
        outcomes = await ask_all(self._service.targets, lambda target: target.call_admin(method, *params))
        failed = [f"{redact_secrets(url)} ({error})" for url, error in outcomes.items() if isinstance(error, Exception)]
        if failed:
            text = f"dropped here and in {len(outcomes) - len(failed)} of {len(outcomes)} pools; not in "
            raise RpcError(SERVER_ERROR, text + ", ".join(failed))
        return list(outcomes.values())
