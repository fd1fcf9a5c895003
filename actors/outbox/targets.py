"""Client for one target pool: uses a persistent link, or batches of `eth_sendRawTransaction` without one."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Protocol

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.deadlines import Deadlines
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.transaction_link import RelayedTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import PoolResult
from flashblocks.ingress.rejections import Rejection
from flashblocks.tracing.context import forwarding_traceparent
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.keys import Secret
from flashblocks.wire.transactions import CODE_ACCEPTED, UNKNOWN_ERA, ForwardedTransaction

RESPONSE_S_MAX = 3.0
# long, because the link detects a dead pool; a slow pool gets no duplicate work and delays no other
LINK_RESPONSE_S_MAX = 15.0
FIRST_LINK_S_MAX = 2.0  # a pool that has not accepted a link by then may be a third party's
DROP_RETRY_S = 1.0
DROP_TRIES_MAX = 60
DROP_QUEUE_MAX = 20_000


class PoolListener(Protocol):
    """Receives what the pools report over their links."""

    def on_link_change(self, url: str, up: bool) -> None:
        """Handle a link that has come up or gone down."""

    def on_building(self, url: str) -> None:
        """Handle a builder that starts the next block."""

    def on_unincludable(self, tx_hash: bytes, message: str) -> None:
        """Handle a transaction that a pool can never include."""

    def on_relayed(self, relayed: RelayedTransaction) -> None:
        """Handle a transaction that a user has sent to a pool's own port."""


class PoolTarget:
    """The transaction pool of a builder or execution client, as a forwarding target.

    Args:
        url: The JSON-RPC URL of the builder or execution client.
        secret: The JWT secret, with which this project's pools trust the sender addresses recovered by the ingress.
        is_trace_requested: Returns whether the sender of the transaction with this hash asked for a trace.
    """

    def __init__(
        self,
        url: str,
        listener: PoolListener,
        secret: Secret | None,
        is_trace_requested: Callable[[bytes], bool],
        tasks: Tasks,
        log: Logger,
        platform: Platform,
    ) -> None:
        self._is_trace_requested = is_trace_requested
        self._tasks = tasks
        self._log = log
        self._now = platform.monotonic
        self.url = url
        self.responded = False  # whether the last batch got a response
        self._listener = listener
        self._expects_link_until = 0.0
        self._create_link = partial(
            platform.forwarding_client,
            url,
            self._on_link_change,
            secret=secret,
            on_dropped=listener.on_unincludable,
            on_building=partial(listener.on_building, url),
            on_relayed=listener.on_relayed,
        )
        self._link = self._create_link()
        self.rpc = platform.rpc_client(url, timeout_s=RESPONSE_S_MAX)
        self._admin = platform.rpc_client(url, timeout_s=RESPONSE_S_MAX, jwt_secret=secret)
        self._send_lock = asyncio.Lock()
        self._deadlines = Deadlines()
        self._to_drop = deque[str](maxlen=DROP_QUEUE_MAX)

    @property
    def is_up(self) -> bool:
        """Whether the link is connected or the last batch got a response."""
        return self._link.connected or self.responded

    def start(self) -> None:
        """Start connecting the link."""
        self._expects_link_until = self._expects_link_until or self._now() + FIRST_LINK_S_MAX
        self._link.start()

    def stop(self) -> Awaitable[None]:
        """Give up the link until the next `start`. Await the result to close it."""
        link = self._link
        self._link = self._create_link()
        self.responded = False
        return link.close()

    async def close(self) -> None:
        """Close the connections."""
        await self._link.close()
        await self.rpc.close()
        await self._admin.close()

    async def forward(self, transactions: Sequence[Transaction], era: int = UNKNOWN_ERA) -> dict[bytes, PoolResult]:
        """Forward transactions in order, and return the pool's result by hash for those it responded to.

        Raises:
            RpcNoResponse: If the batch got no response.
            RpcRejected: If the batch was rejected as a whole.
        """
        async with self._send_lock:
            try:
                if self._link.connected:
                    results = await self._forward_over_link(transactions, era)
                elif era != UNKNOWN_ERA and self._now() < self._expects_link_until:
                    raise RpcNoResponse(f"{self.url}: only the link can carry the era")
                else:
                    results = await self._forward_over_rpc(transactions)
            except RpcNoResponse, RpcRejected:
                self.responded = False
                raise
        self.responded = True
        return results

    async def call_admin(self, method: str, *params: Any) -> Any:
        """Call an admin method with the JWT, after the in-flight batch. Raise RpcNoResponse or RpcRejected.

        A drop that overtook the batch would miss the transactions in it.
        """
        try:
            async with asyncio.timeout(LINK_RESPONSE_S_MAX), self._send_lock:
                return await self._admin.call(method, *params)
        except TimeoutError:
            raise RpcNoResponse("no response") from None

    def drop_later(self, tx_hash: bytes) -> None:
        """Ask the pool to drop a transaction. It gets such requests one at a time, with retries."""
        self._to_drop.append(data(tx_hash))
        if len(self._to_drop) == 1:
            self._tasks.spawn(self._send_drops(), "drop")

    async def _send_drops(self) -> None:
        """Empty the queue. After a minute without a response, discard the rest: the pool is probably gone."""
        tries = 0
        while self._to_drop and tries < DROP_TRIES_MAX:
            try:
                await self.call_admin("admin_dropTransaction", tx_hash := self._to_drop[0])
            except RpcRejected as rejected:  # a third-party client lacks this method and evicts by its own rules
                self._log.debug("pool rejected the drop request", target=self.url, tx=tx_hash, error=str(rejected))
            except RpcNoResponse:
                tries += 1
                await asyncio.sleep(DROP_RETRY_S)
                continue
            tries = 0
            self._to_drop.popleft()
        self._to_drop.clear()

    def _on_link_change(self, up: bool) -> None:
        self.responded = self.responded and up
        self._expects_link_until = math.inf
        self._listener.on_link_change(self.url, up)

    async def _forward_over_link(self, transactions: Sequence[Transaction], era: int) -> dict[bytes, PoolResult]:
        try:
            outgoing = [
                ForwardedTransaction(
                    0, tx.raw, tx.sender, traced=True, era=era, is_trace_requested=self._is_trace_requested(tx.hash)
                )
                for tx in transactions
            ]
            response = self._link.forward(outgoing)
            outcomes = await self._deadlines.wait(response, self._now() + LINK_RESPONSE_S_MAX)
        except TimeoutError:
            await self._link.reconnect()
            raise RpcNoResponse(f"{self.url}: no response") from None
        return {
            tx.hash: None if outcome.code == CODE_ACCEPTED else Rejection(outcome.code, outcome.message)
            for tx, outcome in zip(transactions, outcomes, strict=True)
        }

    async def _forward_over_rpc(self, transactions: Sequence[Transaction]) -> dict[bytes, PoolResult]:
        # The header tells the pool that the batch is traced. Each transaction has its own trace, derived from its hash.
        named = next((tx.hash for tx in transactions if self._is_trace_requested(tx.hash)), transactions[0].hash)
        headers = {"traceparent": forwarding_traceparent(named, is_requested=self._is_trace_requested(named))}
        calls = [("eth_sendRawTransaction", (data(tx.raw),)) for tx in transactions]
        responses = await call_batch(self.rpc, calls, headers=headers)
        return {
            tx.hash: None if response[1] is None else _parse_rejection(response[1])
            for tx, response in zip(transactions, responses, strict=True)
            if response is not None
        }


def _parse_rejection(error: dict[str, Any]) -> Rejection:
    code = error.get("code")
    return Rejection(code if isinstance(code, int) else SERVER_ERROR, str(error.get("message", "rejected")))
