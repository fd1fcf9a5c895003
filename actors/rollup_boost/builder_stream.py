"""Reconnecting subscription to the builder's flashblocks, received as internal frames or as public JSON."""

import asyncio
from collections.abc import Callable

import msgspec

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.rollup_boost.events import BuilderBusyEvent, Event, FlashblockReceivedEvent, MalformedMessageEvent
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import CandidateFrame, FlashblockFrame, Frame, HealthFrame
from flashblocks.wire.hexadecimal import WireError

RESEND_CONNECT_S_MAX = 0.5


class ConnectionTimeouts(msgspec.Struct, frozen=True):
    """Reconnect delays and timeouts of the WebSocket connection to the builder, in seconds."""

    reconnect_first_s: float
    reconnect_max_s: float
    connect_timeout_s: float
    ping_interval_s: float
    pong_timeout_s: float


class BuilderStream:
    """Converts the builder's messages into events for `dispatch`. Calls `on_link(up)` on connection changes."""

    def __init__(
        self,
        url: str,
        frame_client: type[FrameClient],
        dispatch: Callable[[Event], object],
        on_link: Callable[[bool], None],
        on_candidate: Callable[[CandidateFrame], None],
        metrics: UpstreamMetrics,
        timeouts: ConnectionTimeouts,
        tasks: Tasks,
    ) -> None:
        self._url = url
        self._frame_client = frame_client
        self._dispatch = dispatch
        self._on_link = on_link
        self._on_candidate = on_candidate
        self._metrics = metrics
        self._timeouts = timeouts
        self._tasks = tasks
        self._json_decoder = ExternalStreamDecoder()
        self._malformed = 0
        self._resending = False
        self._link = self._new_link()

    @property
    def connected(self) -> bool:
        """Whether the connection to the builder is open."""
        return self._link.connected

    @property
    def is_external(self) -> bool:
        """Whether the builder is connected, and streams JSON."""
        return self._link.connected and not self._link.speaks_frames

    async def start(self) -> None:
        """Start connecting. The builder need not be running yet."""
        await self._link.start()

    async def close(self) -> None:
        """Close the connection."""
        await self._link.close()

    async def request_resend(self) -> None:
        """Reconnect to recover a missed flashblock: the builder resends the open block to every new subscriber."""
        if self._resending:
            return
        self._resending = True
        try:
            old = self._link
            self._link = self._new_link()
            await old.close()
            self._malformed = 0
            await self._link.start()
            await asyncio.sleep(RESEND_CONNECT_S_MAX)
        finally:
            self._resending = False
        if not self._link.connected:
            self._on_link(False)

    def report_malformed(self) -> None:
        """Report messages that the connection failed to decode since the last call."""
        malformed = self._link.counters.malformed
        if malformed > self._malformed:
            self._dispatch(MalformedMessageEvent(f"{malformed - self._malformed} malformed messages"))
        self._malformed = malformed

    def _new_link(self) -> FrameClient:
        return self._frame_client(
            self._url,
            self._on_frame,
            self._on_connection,
            on_foreign=self._on_json_message,
            ping_interval_s=self._timeouts.ping_interval_s,
            pong_timeout_s=self._timeouts.pong_timeout_s,
            retry_first_s=self._timeouts.reconnect_first_s,
            retry_max_s=self._timeouts.reconnect_max_s,
            connect_timeout_s=self._timeouts.connect_timeout_s,
            tasks=self._tasks,
        )

    def _on_connection(self, up: bool) -> None:
        self._metrics.gauge("flashblocks_ws_inbound_connection_status", int(up))
        self._metrics.set_count("flashblocks_ws_inbound_reconnect_attempts", self._link.counters.attempts)
        if not self._resending:
            self._on_link(up)

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, CandidateFrame):
            self._on_candidate(frame)
            return
        self._metrics.count("flashblocks_ws_inbound_messages_received")
        self.report_malformed()
        if isinstance(frame, HealthFrame) and frame.stream_idle:
            self._dispatch(BuilderBusyEvent())
            return
        if not isinstance(frame, FlashblockFrame):
            self._dispatch(MalformedMessageEvent(f"unexpected {type(frame).__name__} from the builder"))
            return
        try:
            flashblock = decode_body(frame.body)
        except WireError as error:
            self._dispatch(MalformedMessageEvent(str(error)))
            return
        self._dispatch(FlashblockReceivedEvent(frame, flashblock))

    def _on_json_message(self, message: str | bytes) -> None:
        """Handle a message from a builder that streams public JSON, as op-rbuilder does."""
        self._metrics.count("flashblocks_ws_inbound_messages_received")
        try:
            external = self._json_decoder.read(message)
            event = FlashblockReceivedEvent(external.frame, external.flashblock)  # decodes the remaining fields
        except WireError as error:
            self._dispatch(MalformedMessageEvent(str(error)))
            return
        self._dispatch(event)
