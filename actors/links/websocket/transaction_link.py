"""Persistent WebSocket for forwarding transactions between components in batches, with outcomes matched by number.

One HTTP request per transaction and target would cost more than all the work of the pools. Transactions forwarded in
one event loop iteration share a message.

The link also detects failures: when the peer dies its kernel closes the socket, and `on_change` is called. A peer
without this endpoint (a third-party builder) never connects, and the sender falls back to `eth_sendRawTransaction`.
"""

import asyncio
import itertools
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import aiohttp
from aiohttp import WSCloseCode, WSMsgType, web
from msgspec.structs import replace

from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.tokens import RECIPIENT_HEADER, Tokens
from flashblocks.actors.links.websocket.pings import Pings
from flashblocks.actors.links.websocket.versions import SUBPROTOCOL_HEADER, UPGRADE_REQUIRED, RejectionLog
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.hexadecimal import WireError, quantity, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.jwt import REVOKED_MESSAGE, TokenError, authenticate, check_token
from flashblocks.wire.keys import Secret
from flashblocks.wire.transactions import (
    CODE_ACTIVE_BUILDER,
    CODE_RELAY,
    CODE_RELAY_AGAIN,
    MESSAGE_BYTES_MAX,
    NOTIFICATION_NUMBER,
    PATH,
    TRANSACTION_SUBPROTOCOLS,
    UNKNOWN_ERA,
    ForwardedTransaction,
    ForwardResult,
    decode_forwarded,
    decode_results,
    encode,
    next_batch_size,
    split_results,
)
from flashblocks.wire.urls import split_credentials

CONNECT_S_MAX = 5.0
CLOSE_S_MAX = 0.5
RETRY_S_FIRST = 0.05
RETRY_S_MAX = 0.5
KEEPALIVE_S = 1
KEEPALIVES_MAX = 3
IN_FLIGHT_MAX = 8_192  # unacknowledged transactions per link, enforced at both ends
BUSY_MESSAGE = f"busy: {IN_FLIGHT_MAX} transactions are already in flight on this link"

BatchHandler = Callable[
    [tuple[ForwardedTransaction, ...], bool, Callable[[Sequence[ForwardResult]], None]], Awaitable[None]
]
"""Handles one message: (transactions, whether their claimed senders are trusted, callback for their outcomes).

The handler reports at most one outcome per transaction, and returns once it has started on all of them, in order.
"""


class RelayedTransaction(NamedTuple):
    """A transaction that a pool has accepted from a user at its own port, in this era."""

    raw: bytes
    era: int
    is_repeat: bool = False  # whether the pool has had it for a while, and no user has just sent it

    def notice(self) -> ForwardResult:
        """Return the result that carries it."""
        code = CODE_RELAY_AGAIN if self.is_repeat else CODE_RELAY
        return ForwardResult(NOTIFICATION_NUMBER, code, "" if self.era == UNKNOWN_ERA else quantity(self.era), self.raw)


class _PendingBatch:
    """Transactions forwarded in one call, and a future that completes when all have an outcome."""

    __slots__ = ("future", "outcomes", "remaining")

    def __init__(self, count: int) -> None:
        self.remaining = count
        self.outcomes = [ForwardResult(0)] * count
        self.future: asyncio.Future[list[ForwardResult]] = asyncio.get_running_loop().create_future()

    def set_outcome(self, position: int, outcome: ForwardResult) -> None:
        self.outcomes[position] = outcome
        self.remaining -= 1
        if not self.remaining and not self.future.done():
            self.future.set_result(self.outcomes)

    def fail(self, reason: str) -> None:
        if not self.future.done():
            self.future.set_exception(RpcNoResponse(reason))
            self.future.exception()  # mark as retrieved: the caller may have stopped waiting


class ForwardingClient:
    """The sending end of a transaction link, which reconnects automatically.

    Args:
        on_change: Called with True when the link comes up and False when it is lost.
        on_dropped: Called with (hash, reason) when the receiver drops a transaction that it had accepted, even if that
            happened while the link was down.
        on_building: Called when the receiver reports that it is building the next block.
        on_relayed: Called with a transaction that the receiver has accepted from a user at its own port.
        chain: The sender's chain. A receiver of another chain refuses the link.
    """

    def __init__(
        self,
        url: str,
        on_change: Callable[[bool], None],
        *,
        secret: Secret | None = None,
        on_dropped: Callable[[bytes, str], None] = lambda tx_hash, reason: None,
        on_building: Callable[[], None] = lambda: None,
        on_relayed: Callable[[RelayedTransaction], None] = lambda relayed: None,
        chain: ChainIdentity = UNKNOWN_CHAIN,
    ) -> None:
        self.url = url
        self._chain = chain
        self._on_change = on_change
        self._on_dropped = on_dropped
        self._on_building = on_building
        self._on_relayed = on_relayed
        self._tokens = Tokens(secret)
        self._numbers = itertools.count(1)
        self._in_flight: dict[int, tuple[_PendingBatch, int]] = {}
        self._queued: list[ForwardedTransaction] = []
        self._websocket: aiohttp.ClientWebSocketResponse | None = None
        self._task: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None

    @property
    def connected(self) -> bool:
        """Whether the link is up."""
        return self._websocket is not None and not self._websocket.closed

    def start(self) -> None:
        """Start connecting in a background task."""
        self._task = asyncio.create_task(self._keep_connected(), name=f"transaction-link {self.url}")

    async def close(self) -> None:
        """Close the link; transactions in flight fail with RpcNoResponse."""
        self._on_change = lambda up: None
        tasks = [task for task in (self._task, self._writing) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._task = self._writing = None

    def forward(self, transactions: Sequence[ForwardedTransaction]) -> asyncio.Future[list[ForwardResult]]:
        """Number transactions and queue them for the next message. Return a future for their outcomes, in order.

        The future fails with RpcNoResponse if the link is lost first.

        Raises:
            RpcNoResponse: If the link is down or has too many transactions in flight.
        """
        if not self.connected:
            raise RpcNoResponse(f"{self.url}: link is down")
        if len(self._in_flight) + len(transactions) > IN_FLIGHT_MAX:
            raise RpcNoResponse(f"{self.url}: {BUSY_MESSAGE}")
        pending = _PendingBatch(len(transactions))
        for position, transaction in enumerate(transactions):
            number = next(self._numbers)
            self._in_flight[number] = (pending, position)
            self._queued.append(replace(transaction, number=number))
        if self._writing is None:
            self._writing = asyncio.create_task(self._write())
        return pending.future

    async def reconnect(self) -> None:
        """Close the connection to an unresponsive peer; a new one is opened automatically."""
        if self._websocket is not None:
            await self._websocket.close(code=WSCloseCode.TRY_AGAIN_LATER, message=b"no answer")

    async def _write(self) -> None:
        try:
            while self._queued and self._websocket is not None:
                if (renewal := self._tokens.take_renewal()) is not None:
                    await self._websocket.send_str(renewal)
                    continue
                count = next_batch_size(self._queued)
                batch = self._queued[:count]
                self._queued = self._queued[count:]
                await self._websocket.send_bytes(encode(batch))
        except ConnectionError, aiohttp.ClientError:
            pass  # the reader sees the failure too, and fails all transactions in flight
        finally:
            self._writing = None

    async def _keep_connected(self) -> None:
        backoff = Backoff(RETRY_S_FIRST, RETRY_S_MAX)
        rejections = RejectionLog(self.url, TRANSACTION_SUBPROTOCOLS)
        async with aiohttp.ClientSession() as session:
            while True:
                started_at = time.monotonic()
                try:
                    await self._run_connection(session)
                except aiohttp.WSServerHandshakeError as error:
                    headers: Mapping[str, str] = error.headers or {}
                    if not self._tokens.recipient and (name := headers.get(RECIPIENT_HEADER)):
                        self._tokens.recipient = name.encode()
                        continue
                    rejections.on_response(error.status, headers.get(SUBPROTOCOL_HEADER, ""))
                except aiohttp.ClientError, OSError, TimeoutError, WireError:
                    pass
                self._tokens.recipient = b""  # only a server that has just responded gets a valid token
                await asyncio.sleep(backoff.next_delay_s(time.monotonic() - started_at))

    async def _run_connection(self, session: aiohttp.ClientSession) -> None:
        url, credentials = split_credentials(self.url)
        headers = self._tokens.headers(PATH.encode()) | credentials | self._chain.headers
        limit = asyncio.timeout(CONNECT_S_MAX)
        async with (
            limit,
            session.ws_connect(
                url.rstrip("/") + PATH,
                headers=headers,
                protocols=TRANSACTION_SUBPROTOCOLS.names,
                max_msg_size=MESSAGE_BYTES_MAX,
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S_MAX),
            ) as opened,
        ):
            limit.reschedule(None)  # the timeout applies only to connecting
            _enable_keepalive(opened.get_extra_info("socket"))
            self._websocket = opened
            try:
                self._on_change(True)
                async for message in opened:
                    if message.type is WSMsgType.BINARY:
                        self._on_outcomes(decode_results(message.data))
            finally:
                self._websocket = None
                self._queued = []
                for pending, _ in self._in_flight.values():
                    pending.fail(f"{self.url}: link lost")
                self._in_flight = {}
                self._on_change(False)

    def _on_outcomes(self, outcomes: Sequence[ForwardResult]) -> None:
        for outcome in outcomes:
            if outcome.number == NOTIFICATION_NUMBER:
                if outcome.code == CODE_ACTIVE_BUILDER:
                    self._on_building()
                elif outcome.code in (CODE_RELAY, CODE_RELAY_AGAIN):
                    era = to_int(outcome.message) if outcome.message else UNKNOWN_ERA
                    self._on_relayed(RelayedTransaction(outcome.hash, era, outcome.code == CODE_RELAY_AGAIN))
                else:
                    self._on_dropped(outcome.hash, outcome.message)
            elif (waiting := self._in_flight.pop(outcome.number, None)) is not None:
                waiting[0].set_outcome(waiting[1], outcome)


def _enable_keepalive(link: socket.socket | None) -> None:
    """Have the kernel close an idle link whose path is cut.

    Once the path is back, a new link works at once, whereas the receiver may not retransmit on the old one for minutes.
    """
    if link is not None:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVES_MAX)


class ForwardingEndpoint:
    """The receiving end of transaction links, served at `PATH` by an `RpcServer`.

    Any client may connect, just as any client may call `eth_sendRawTransaction`. Claimed transaction senders are
    trusted only on a link with a valid JWT. An invalid JWT gets HTTP 401. After a rotation of the secret, a client
    sends a renewal as a text message before its next batch; otherwise that batch closes the link.
    """

    subprotocols = TRANSACTION_SUBPROTOCOLS

    def __init__(
        self,
        on_batch: BatchHandler,
        secret: Secret | None = None,
        *,
        dropped: Callable[[], Mapping[bytes, str]] = dict,
        relayed: Callable[[], Iterable[RelayedTransaction]] = tuple,
    ) -> None:
        self.pings = Pings()
        """The links that have a valid JWT."""
        self.links_accepted = 0
        """Since the start, including those that have ended."""
        self._on_batch = on_batch
        self._secret = secret
        self._dropped = dropped
        self._relayed = relayed
        self._links: dict[_OutcomeWriter, bool] = {}  # whether each may get relayed transactions

    def notify_dropped(self, tx_hash: bytes, reason: str) -> None:
        """Notify all connected clients that a transaction was dropped. Later clients are sent `dropped()` instead."""
        for outcome_writer in self._links:
            outcome_writer.add_dropped({tx_hash: reason})

    def notify_building(self) -> None:
        """Notify all connected clients that this node is building the next block."""
        for outcome_writer in self._links:
            outcome_writer.add((ForwardResult(NOTIFICATION_NUMBER, CODE_ACTIVE_BUILDER),))

    def relay(self, transaction: RelayedTransaction) -> None:
        """Pass a user's transaction to the connected clients with a JWT. Later ones are sent `relayed()` instead."""
        for outcome_writer, is_trusted in self._links.items():
            if is_trusted:
                outcome_writer.add_notices((transaction.notice(),))

    async def serve(self, websocket: web.WebSocketResponse, request: web.Request) -> None:
        """Receive transactions until the client disconnects."""
        authorization = authenticate(self._secret, request.headers.get("Authorization"), time.time())
        outcome_writer = _OutcomeWriter(websocket)
        self._links[outcome_writer] = is_trusted = authorization is not None or self._secret is None
        self.links_accepted += 1
        outcome_writer.add_dropped(self._dropped())
        if is_trusted:
            outcome_writer.add_notices([each.notice() for each in self._relayed()])
        writer = asyncio.create_task(outcome_writer.write())
        if authorization is not None:
            self.pings.add(outcome_writer, outcome_writer, outcome_writer.ping)
        try:
            async for message in websocket:
                if message.type is WSMsgType.PONG:
                    self.pings.on_pong(outcome_writer)
                if message.type is WSMsgType.PING:
                    with suppress(ConnectionError):
                        await websocket.pong(message.data)
                if message.type is WSMsgType.TEXT and authorization is not None:
                    authorization.renew(message.data)
                if message.type is not WSMsgType.BINARY:
                    continue
                if authorization is not None and authorization.revoked:
                    await websocket.close(code=WSCloseCode.POLICY_VIOLATION, message=REVOKED_MESSAGE.encode())
                    return
                try:
                    batch = decode_forwarded(message.data)
                except WireError as error:
                    await websocket.close(code=WSCloseCode.INVALID_TEXT, message=str(error).encode()[:120])
                    return
                if not outcome_writer.reserve(len(batch)):
                    await websocket.close(code=WSCloseCode.TRY_AGAIN_LATER, message=BUSY_MESSAGE.encode())
                    return
                with self.pings.not_reading(outcome_writer):
                    await self._on_batch(batch, authorization is not None, outcome_writer.add)
        finally:
            self.pings.remove(outcome_writer)
            del self._links[outcome_writer]
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    def reject(self, request: web.Request) -> web.Response | None:
        """Return HTTP 426 for incompatible protocol versions, HTTP 401 for an invalid JWT, and otherwise None."""
        if message := self.subprotocols.incompatibility(request.headers.get(SUBPROTOCOL_HEADER)):
            headers = {SUBPROTOCOL_HEADER: ", ".join(self.subprotocols.names)}
            return web.Response(status=UPGRADE_REQUIRED, text=message, headers=headers)
        authorization = request.headers.get("Authorization")
        if self._secret is not None and authorization is not None:
            try:
                check_token(self._secret, authorization, time.time())
            except TokenError as error:
                return web.Response(status=401, text=str(error))
        return None


class _OutcomeWriter:
    """Sends the outcomes of one link, batching all that are ready into one message."""

    def __init__(self, websocket: web.WebSocketResponse) -> None:
        self._websocket = websocket
        self._ready: list[ForwardResult] = []
        self._has_outcomes = asyncio.Event()
        self._expected = 0
        self._is_ping_due = False

    def ping(self) -> None:
        self._is_ping_due = True
        self._has_outcomes.set()

    def reserve(self, count: int) -> bool:
        """Add `count` transactions in flight; return False over the limit, which `ForwardingClient` respects."""
        self._expected += count
        return self._expected <= IN_FLIGHT_MAX

    def add(self, outcomes: Sequence[ForwardResult]) -> None:
        self._ready.extend(outcomes)
        self._has_outcomes.set()

    def add_notices(self, notices: Sequence[ForwardResult]) -> None:
        """Queue unsolicited results, unless the peer has stopped reading."""
        if notices and len(self._ready) <= IN_FLIGHT_MAX:
            self.add(notices)

    def add_dropped(self, dropped: Mapping[bytes, str]) -> None:
        self.add_notices(
            [ForwardResult(NOTIFICATION_NUMBER, SERVER_ERROR, reason, tx_hash) for tx_hash, reason in dropped.items()]
        )

    async def write(self) -> None:
        while True:
            await self._has_outcomes.wait()
            self._has_outcomes.clear()
            batch = self._ready
            self._ready = []
            # Release the capacity first: the client may send more before `send_bytes` returns.
            self._expected -= sum(each.number != NOTIFICATION_NUMBER for each in batch)
            try:
                if self._is_ping_due:
                    self._is_ping_due = False
                    await self._websocket.ping()
                for results in split_results(batch):
                    await self._websocket.send_bytes(encode(results))
            except ConnectionError:
                return
