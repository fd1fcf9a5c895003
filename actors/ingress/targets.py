"""One pool as the ingress sees it: over its kept link, or with batches of `eth_sendRawTransaction` if it has none."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.links.deadlines import Deadlines
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import PoolResult
from flashblocks.ingress.rejections import Rejection
from flashblocks.tracing.context import transaction_root
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.transactions import CODE_ACCEPTED

RESPONSE_S_MAX = 3.0
LINK_RESPONSE_S_MAX = 15.0  # the link tells of a death; who is only slow gets no work twice, and holds up nobody else


class PoolTarget:
    """A builder's or an execution client's pool. `on_change(up)` tells of its restarts and deaths, where it has a link,
    `on_gone(hash, refusal)` of what it has found impossible to include, `on_builds()` that it makes the next block.

    `secret` is the JWT's: with it the pool of a builder of ours believes the senders recovered here.
    """

    def __init__(
        self,
        url: str,
        on_change: Callable[[bool], None],
        secret: bytes | None,
        on_unincludable: Callable[[bytes, str], None] = lambda tx_hash, rejection: None,
        on_building: Callable[[], None] = lambda: None,
    ) -> None:
        self.url = url
        self.responded = False  # whether the last batch was answered
        self._on_change = on_change
        self._link = ForwardingClient(
            url, self._on_link_change, secret=secret, on_dropped=on_unincludable, on_building=on_building
        )
        self._rpc = RpcClient(url, timeout_s=RESPONSE_S_MAX)
        self._admin = RpcClient(url, timeout_s=RESPONSE_S_MAX, jwt_secret=secret)
        self._send_lock = asyncio.Lock()
        self._deadlines = Deadlines()

    @property
    def is_up(self) -> bool:
        """Whether it is there, as far as one can know."""
        return self._link.connected or self.responded

    def start(self) -> None:
        """Begin to connect."""
        self._link.start()

    async def close(self) -> None:
        """Let go of the connections."""
        await self._link.close()
        await self._rpc.close()
        await self._admin.close()

    async def forward(self, transactions: Sequence[Transaction]) -> dict[bytes, PoolResult]:
        """Hand over in this order: the pool's answer per hash, without those it did not answer.

        Raises RpcUnknown or RpcRefused when it answered none.
        """
        async with self._send_lock:
            try:
                results = await (self._forward_over_link if self._link.connected else self._forward_over_rpc)(
                    transactions
                )
            except (RpcNoResponse, RpcRejected):
                self.responded = False
                raise
        self.responded = True
        return results

    async def call_admin(self, method: str, *params: Any) -> Any:
        """An operator's call, with the token, once the batch on its way has arrived; RpcUnknown or RpcRefused.

        Overtaking the batch would drop what is in it before it comes.
        """
        try:
            async with asyncio.timeout(LINK_RESPONSE_S_MAX), self._send_lock:
                return await self._admin.call(method, *params)
        except TimeoutError:
            raise RpcNoResponse("no answer") from None

    def _on_link_change(self, up: bool) -> None:
        self.responded = self.responded and up
        self._on_change(up)

    async def _forward_over_link(self, transactions: Sequence[Transaction]) -> dict[bytes, PoolResult]:
        try:
            response = self._link.forward([(tx.raw, tx.sender, "", True) for tx in transactions])
            outcomes = await self._deadlines.wait(response, time.monotonic() + LINK_RESPONSE_S_MAX)
        except TimeoutError:
            await self._link.reconnect()
            raise RpcNoResponse(f"{self.url}: no answer") from None
        return {
            tx.hash: None if outcome.code == CODE_ACCEPTED else Rejection(outcome.code, outcome.message)
            for tx, outcome in zip(transactions, outcomes, strict=True)
        }

    async def _forward_over_rpc(self, transactions: Sequence[Transaction]) -> dict[bytes, PoolResult]:
        # Says to the pool that these have a trace. A batch has many: each has its own, derived from its hash.
        headers = {"traceparent": transaction_root(transactions[0].hash).traceparent}
        calls = [("eth_sendRawTransaction", (data(tx.raw),)) for tx in transactions]
        responses = await call_batch(self._rpc, calls, headers=headers)
        return {
            tx.hash: None if response[1] is None else _parse_rejection(response[1])
            for tx, response in zip(transactions, responses, strict=True)
            if response is not None
        }


def _parse_rejection(error: dict[str, Any]) -> Rejection:
    code = error.get("code")
    return Rejection(code if isinstance(code, int) else SERVER_ERROR, str(error.get("message", "refused")))
