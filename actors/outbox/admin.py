"""The ingress's admin methods, which list the outbox and remove stuck transactions from it and from every pool."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.operator_methods import DropMethods
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.outbox.targets import PoolTarget
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.ingress.actions import Action, ReportRemovalAction
from flashblocks.ingress.outbox import Outbox
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.urls import redact_secrets


class IngressAdmin(DropMethods):
    """Drops transactions from the outbox first, so that they are not forwarded again, and then from the pools.

    A pool that does not respond may still have the transaction. The call then finishes its other work and fails with an
    error that names the pool; it can be repeated.

    `execute_actions` executes the outbox's actions. `compact_journal` makes the drop survive a restart and returns
    whether it succeeded.
    """

    def __init__(
        self,
        outbox: Outbox,
        targets: Collection[PoolTarget],
        execute_actions: Callable[[list[Action]], None],
        compact_journal: Callable[[], bool],
    ) -> None:
        self._outbox = outbox
        self._targets = targets
        self._execute_actions = execute_actions
        self._compact_journal = compact_journal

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
        from_outbox = self._drop_from_outbox([entry.transaction.hash for entry in self._outbox.table])
        responses = await self._call_all_pools("admin_clearTxpool")
        return max([len(from_outbox), *(response for response in responses if isinstance(response, int))])

    def _drop_from_outbox(self, hashes: Iterable[bytes]) -> list[str]:
        actions = self._outbox.drop(hashes)
        self._execute_actions(actions)
        dropped = [data(action.hash) for action in actions if isinstance(action, ReportRemovalAction)]
        if dropped and not self._compact_journal():
            text = (
                "dropped, but the journal cannot be written: a restarted ingress would forward the transactions again"
            )
            raise RpcError(SERVER_ERROR, text)
        return dropped

    async def _call_all_pools(self, method: str, *params: Any) -> list[Any]:
        """Call `method` on every pool and return the results. Raise RpcError naming the pools that failed."""
        responses = await asyncio.gather(*(self._call_pool(target, method, params) for target in self._targets))
        failed = [response for response in responses if isinstance(response, _PoolFailure)]
        if failed:
            text = f"dropped here and in {len(responses) - len(failed)} of {len(responses)} pools; not in "
            raise RpcError(SERVER_ERROR, text + ", ".join(str(each) for each in failed))
        return responses

    async def _call_pool(self, target: PoolTarget, method: str, params: Sequence[Any]) -> Any:
        try:
            return await target.call_admin(method, *params)
        except (RpcNoResponse, RpcRejected) as error:
            return _PoolFailure(f"{redact_secrets(target.url)} ({error})")


class _PoolFailure(str):
    """The URL and error of a pool on which an admin call failed."""
