"""Client end of a frame link: a WebSocket that reconnects automatically and can also send frames."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from urllib.parse import quote, urlencode, urlsplit

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidProxyStatus, InvalidStatus
from websockets.frames import CloseCode
from websockets.protocol import State

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.other_chain import OtherChainLog
from flashblocks.actors.links.tokens import WRONG_RECIPIENT, Tokens
from flashblocks.actors.links.websocket.connections import LinkClientConnection
from flashblocks.actors.links.websocket.dial import open_websocket
from flashblocks.actors.links.websocket.frame_server import (
    OFFERED_SUBPROTOCOLS,
    PING_INTERVAL_S,
    PONG_TIMEOUT_S,
    LinkCounters,
)
from flashblocks.actors.links.websocket.pings import CLIENT_HEADER
from flashblocks.actors.links.websocket.stream_check import NotAStream, StreamCheck
from flashblocks.actors.links.websocket.stream_server import CLOSE_TIMEOUT_S, HANDSHAKE_TIMEOUT_S
from flashblocks.actors.links.websocket.versions import SUBPROTOCOL_HEADER, RejectionLog
from flashblocks.proxy_choice import UnusableProxy
from flashblocks.wire.chain_identity import CHAIN_HEADER, UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.frames import FRAME_SUBPROTOCOLS, Frame, decode_frame, encode_frame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keys import Secret
from flashblocks.wire.sizes import FRAME_SIZE_BYTES_MAX, JSON_BYTES_MAX
from flashblocks.wire.urls import url_origin

CLIENT_WRITE_BYTES_MAX = 64 * 1024 * 1024

TOO_LARGE_MESSAGE = "closed the stream of %s at a message that is too large (%s); limit its builder's flashblock size"

WRONG_URL_STATUSES = (HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED)

RETRY_FIRST_S = 0.010
RETRY_MAX_S = 0.500


class FrameClient:
    """Keeps a connection open to a `FrameServer` or to a third-party stream of flashblock JSON.

    Callbacks must not block. An exception from a callback is a bug: it fails `tasks` and propagates from `run()`.

    Args:
        on_frame: Called with every frame, in order.
        on_change: Called with True when the link comes up and False when it is lost.
        on_foreign: Called with each raw message (text or bytes) from a peer that does not support the frame
            subprotocol. Without it such messages count as malformed.
        on_progress: Called now and then while much data arrives, even within one frame.
        start: Called before each connection attempt; returns the (block, index) to resume from, sent as `?from=`.
        chain: The client's chain. A connection to a server that names another is closed before anything is read.
        accepts_chain: Decides on the server's chain, if that does not conflict with `chain`.
        name: The name under which a conductor counts this client among those that reach it.
    """

    def __init__(
        self,
        url: str,
        on_frame: Callable[[Frame], None],
        on_change: Callable[[bool], None] | None = None,
        *,
        on_foreign: Callable[[str | bytes], None] | None = None,
        on_progress: Callable[[], None] | None = None,
        start: Callable[[], tuple[int, int] | None] | None = None,
        ping_interval_s: float = PING_INTERVAL_S,
        pong_timeout_s: float = PONG_TIMEOUT_S,
        retry_first_s: float = RETRY_FIRST_S,
        retry_max_s: float = RETRY_MAX_S,
        connect_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        tasks: Tasks | None = None,
        secret: Secret | None = None,
        chain: ChainIdentity = UNKNOWN_CHAIN,
        accepts_chain: Callable[[ChainIdentity], bool] = lambda named: True,
        name: str = "",
    ) -> None:
        self.url = url
        self._name_header = {CLIENT_HEADER: quote(name)} if name and secret is not None else {}
        self._chain = chain
        self._accepts_chain = accepts_chain
        self._other_chain = OtherChainLog(url)
        self._secret = secret
        self.counters = LinkCounters()
        self._on_frame = on_frame
        self._on_change = on_change
        self._on_foreign = on_foreign
        self._on_progress = on_progress
        self._start_at = start
        self._ping_interval_s = ping_interval_s
        self._pong_timeout_s = pong_timeout_s
        self._connect_timeout_s = connect_timeout_s
        self._backoff = Backoff(min(retry_first_s, retry_max_s), retry_max_s)
        self._connection: ClientConnection | None = None
        self._task: asyncio.Task[None] | None = None
        self._tasks = tasks or Tasks()
        self._logged_refusal = ""

    @property
    def connected(self) -> bool:
        """Whether the link is up."""
        return self._connection is not None and self._connection.state is State.OPEN

    @property
    def speaks_frames(self) -> bool:
        """Whether the link is up and uses the binary frame subprotocol."""
        return self._connection is not None and self._connection.subprotocol in OFFERED_SUBPROTOCOLS

    async def start(self) -> None:
        """Start connecting in the background; the peer does not have to be up yet."""
        if self._task is None:
            self._task = self._tasks.spawn(self._keep_connected(), f"frame-client {self.url}")

    async def run(self) -> None:
        """Wait until a callback fails, and raise its exception."""
        await self._tasks.wait()

    async def close(self) -> None:
        """Close the connection (code 1000) and stop reconnecting. Idempotent, and bounded by the close timeout."""
        task = self._task
        self._task = None
        if task is None:
            return
        task.cancel()
        await asyncio.wait([task])

    def send(self, frame: Frame) -> bool:
        """Write a frame, and return False if the link is down. Frames are not buffered; the caller must resend.

        If more than `CLIENT_WRITE_BYTES_MAX` is waiting to be written, the connection is aborted and re-established.
        """
        connection = self._connection
        if connection is None or connection.state is not State.OPEN:
            return False
        if connection.transport.get_write_buffer_size() > CLIENT_WRITE_BYTES_MAX:
            self.counters.shed += 1
            connection.transport.abort()
            return False
        connection.protocol.send_binary(encode_frame(frame))
        connection.send_data()
        self.counters.sent += 1
        return True

    async def _keep_connected(self) -> None:
        loop = asyncio.get_running_loop()
        rejections = RejectionLog(self.url, FRAME_SUBPROTOCOLS)
        while True:
            started_at = loop.time()
            try:
                await self._run_connection()
            except InvalidStatus as error:
                response = error.response
                rejections.on_response(response.status_code, ",".join(response.headers.get_all(SUBPROTOCOL_HEADER)))
                if response.status_code in WRONG_URL_STATUSES:
                    self._log_refusal(f"it answers HTTP {response.status_code}; check the URL and its key")
            except (NotAStream, UnusableProxy, InvalidProxyStatus) as error:
                self._log_refusal(str(error))
            except ConnectionClosed as closed:
                if closed.sent is not None and closed.sent.code == CloseCode.MESSAGE_TOO_BIG:
                    logging.getLogger(__name__).error(TOO_LARGE_MESSAGE, url_origin(self.url), closed.sent.reason)
            except OSError, TimeoutError, InvalidHandshake, EOFError:
                pass
            await asyncio.sleep(self._backoff.next_delay_s(loop.time() - started_at))

    def _log_refusal(self, reason: str) -> None:
        """Log why the URL cannot work: once, although the client keeps retrying."""
        if reason != self._logged_refusal:
            self._logged_refusal = reason
            logging.getLogger(__name__).error("cannot subscribe to %s: %s", url_origin(self.url), reason)

    async def _open(self, tokens: Tokens) -> LinkClientConnection:
        try:
            connection = await open_websocket(
                self._resume_url(),
                tokens.headers() | self._name_header,
                subprotocols=OFFERED_SUBPROTOCOLS,
                open_timeout=self._connect_timeout_s,
                ping_interval=self._ping_interval_s,
                ping_timeout=self._pong_timeout_s,
                close_timeout=CLOSE_TIMEOUT_S,
                max_size=FRAME_SIZE_BYTES_MAX if self._on_foreign is None else JSON_BYTES_MAX,
            )
        except InvalidStatus as error:
            if error.response.status_code != WRONG_RECIPIENT or not error.response.body or not tokens.headers():
                raise
            if tokens.recipient:  # a load balancer has chosen another server, and a public stream needs no token
                return await self._open(Tokens(None))
            tokens.recipient = bytes(error.response.body)
            return await self._open(tokens)
        connection.tokens = tokens
        return connection

    async def _run_connection(self) -> None:
        self.counters.attempts += 1
        connection = await self._open(Tokens(self._secret))
        assert connection.response is not None
        named = ChainIdentity.decode(",".join(connection.response.headers.get_all(CHAIN_HEADER)))
        if named.conflicts_with(self._chain):
            self._other_chain.report(named)
        if named.conflicts_with(self._chain) or not self._accepts_chain(named):
            connection.transport.abort()
            return
        check = StreamCheck(connection)
        try:
            self._connection = connection
            self.counters.connects += 1
            if self._on_change is not None:
                self._on_change(True)
            speaks_frames = connection.subprotocol in OFFERED_SUBPROTOCOLS
            receive_at_once = partial(self._call_back, self._receive, speaks_frames)
            if speaks_frames:  # otherwise `check` must see the first message
                self._logged_refusal = ""
                connection.on_message = receive_at_once
            connection.on_progress = partial(self._call_back, self._report_progress, connection)
            async for message in connection:
                check.on_message(message)
                self._logged_refusal = ""
                connection.on_message = receive_at_once
                self._receive(speaks_frames, message)
        finally:
            check.close()
            self._connection = connection.on_message = connection.on_progress = None
            self.counters.losses += 1
            try:
                if self._on_change is not None:
                    self._on_change(False)
            finally:
                try:
                    await connection.close()
                except asyncio.CancelledError:  # cancelled again: skip the closing handshake
                    connection.transport.abort()
                    raise

    def _resume_url(self) -> str:
        start = self._start_at() if self._start_at is not None else None
        if start is None:
            return self.url
        separator = "&" if urlsplit(self.url).query else "?"
        return f"{self.url}{separator}{urlencode({'from': f'{start[0]}.{start[1]}'})}"

    def _call_back(self, callback: Callable[..., None], *arguments: object) -> None:
        """Run a connection's callback as the reader task would: skip it once cancelled, and stop on an exception."""
        task = self._task
        if task is not None and not task.cancelling():
            try:
                callback(*arguments)
            except Exception as bug:
                self._tasks.fail(bug)
                task.cancel()

    def _report_progress(self, connection: LinkClientConnection) -> None:
        if self.speaks_frames:
            connection.send_pong()  # the server's ping may be waiting behind the data
        if self._on_progress is not None:
            self._on_progress()

    def _receive(self, speaks_frames: bool, message: str | bytes) -> None:
        if not speaks_frames and self._on_foreign is not None:
            self.counters.received += 1
            self._on_foreign(message)
            return
        try:
            if isinstance(message, str):
                raise WireError("expected a binary frame, got a text message")
            frame = decode_frame(message)
        except WireError:
            self.counters.malformed += 1
            return
        self.counters.received += 1
        self._on_frame(frame)
