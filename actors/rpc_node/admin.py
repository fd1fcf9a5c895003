"""The rpc-node's `admin_drop…` methods: one call reaches every ingress, and through them every pool.

A node with the JWT secret checks the caller's token, and sends its own. One without forwards the caller's token, and
lets the ingresses decide. Afterwards it removes the transactions from its standby and its own table, so that they are
not resent, and the `pending` nonce no longer counts them.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.fan_out import ask_all
from flashblocks.actors.links.jsonrpc.operator_methods import DropMethods
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret

RESPONSE_S_MAX = 20.0  # an ingress waits for its slowest pool


class RpcAdmin(DropMethods):
    """Forwards `admin_drop…` calls to `urls`: the ingresses, or the execution clients if there is no ingress."""

    def __init__(
        self,
        view: ChainView,
        sent: SentTransactions,
        standby: Standby,
        urls: Sequence[str],
        secret: Secret | None,
        platform: Platform,
    ) -> None:
        self._view = view
        self._sent = sent
        self._standby = standby
        self._backends = [platform.rpc_client(url, jwt_secret=secret, timeout_s=RESPONSE_S_MAX) for url in urls]

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(backend.close() for backend in self._backends))

    async def drop_transaction(self, tx_hash: str) -> bool:
        """Drop one transaction, and return whether any ingress or pool had it."""
        wanted = to_bytes(tx_hash, 32, "transaction hash")
        return any(await self._call_all_backends((wanted,), "admin_dropTransaction", tx_hash))

    async def drop_sender_transactions(self, account: str) -> list[str]:
        """Drop all transactions of an account, and return the hashes that any ingress or pool dropped."""
        local_hashes = self._sent.hashes_by_nonce(parse_address(account))
        responses = await self._call_all_backends(local_hashes, "admin_dropSenderTransactions", account)
        return list(dict.fromkeys(tx_hash for response in responses for tx_hash in response))

    async def clear(self) -> int:
        """Drop all transactions, and return the largest number that any one ingress or pool dropped."""
        return max(await self._call_all_backends(self._sent.hashes(), "admin_clearTxpool"), default=0)

    async def _call_all_backends(self, local_hashes: Iterable[bytes], method: str, *params: Any) -> list[Any]:
        """Call `method` on every backend and return the results. Raise RpcError for the first that failed."""
        headers = {"Authorization": CALLER.get().authorization}  # a client with a secret replaces it
        outcomes = (await ask_all(self._backends, lambda each: each.call(method, *params, headers=headers))).values()
        responses = [outcome for outcome in outcomes if not isinstance(outcome, Exception)]
        if responses:
            await self._standby.drop(method, *params)
            for tx_hash in local_hashes:
                if self._view.find_transaction(tx_hash) is None:
                    self._sent.discard(tx_hash)
        for outcome in outcomes:
            if isinstance(outcome, RpcRejected):
                raise RpcError(outcome.code, outcome.message, outcome.data)
            if isinstance(outcome, RpcNoResponse):
                raise RpcError(SERVER_ERROR, f"not dropped from every ingress and pool: {outcome}")
        return responses
