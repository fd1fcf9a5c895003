"""Independent stream subscribers that record exactly what they receive, without repairing gaps or duplicates.

A subscriber connects to a proxy or directly to a conductor. It reads either JSON text, like any consumer, or binary
frames, which carry the leader epoch. It starts at the stream's current position and stays connected.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncGenerator, Callable, Sequence

import orjson
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake
from websockets.typing import Subprotocol

from flashblocks.actors.links.websocket.connections import LinkClientConnection
from flashblocks.chaos.history import ConnectionChanged, FlashblockSeen, GapAnnounced, HistoryEvent, RewindAnnounced
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import (
    FRAME_SIZE_BYTES_MAX,
    SUBPROTOCOL,
    AnnounceGapFrame,
    FlashblockFrame,
    Frame,
    RewindFrame,
    decode_frame,
)
from flashblocks.wire.hexadecimal import WireError, data, to_bytes
from flashblocks.wire.keccak import keccak256

RETRY_S = 0.1
CONNECT_S_MAX = 2.0

EventRecorder = Callable[[HistoryEvent], None]
StreamMessage = Frame | ExternalFlashblock | WireError


async def stream_messages(
    urls: Sequence[str], *, frames: bool = True, on_link: Callable[[bool], None] = lambda up: None
) -> AsyncGenerator[StreamMessage, None]:
    """Yield every message of a stream indefinitely, reconnecting to the next URL when a connection is lost.

    An undecodable message is yielded as a WireError.

    Args:
        urls: Stream URLs, tried in rotation.
        frames: Whether to request binary frames. A server that does not support them sends JSON.
        on_link: Called with True on connect, and with False on disconnect or a failed attempt.
    """
    for url in itertools.cycle(urls):
        try:
            async with connect(
                url,
                subprotocols=[Subprotocol(SUBPROTOCOL)] if frames else None,
                compression=None,
                create_connection=LinkClientConnection,
                max_size=4 * FRAME_SIZE_BYTES_MAX,
                open_timeout=CONNECT_S_MAX,
            ) as connection:
                on_link(True)
                foreign = None if connection.subprotocol == SUBPROTOCOL else ExternalStreamDecoder()
                async for message in connection:
                    if message:  # upstream's proxies send empty messages as pings
                        yield _decode_message(message, foreign)
        except (OSError, ConnectionClosed, InvalidHandshake, TimeoutError):
            pass
        on_link(False)
        await asyncio.sleep(RETRY_S)


def _decode_message(message: str | bytes, foreign: ExternalStreamDecoder | None) -> StreamMessage:
    try:
        if foreign is not None:
            return _parse_announcement(message) or foreign.read(message)
        return decode_frame(message if isinstance(message, bytes) else message.encode())
    except WireError as error:
        return error


def _parse_announcement(message: str | bytes) -> AnnounceGapFrame | RewindFrame | None:
    """Parse a gap or rewind announcement, which our proxies send on `?announce=true`.

    Return None for other messages.
    """
    if not isinstance(message, str) or not message.startswith(('{"gap"', '{"rewind"')):
        return None
    announcement = orjson.loads(message)
    if "gap" in announcement:
        return AnnounceGapFrame(**{name.replace("block_", ""): value for name, value in announcement["gap"].items()})
    rewind = announcement["rewind"]
    block_hash = to_bytes(rewind["block_hash"], 32, "block_hash")
    return RewindFrame(rewind["epoch"], rewind["block_number"], block_hash, 0, rewind["reason"])


class Subscriber:
    """A stream subscriber that reconnects until cancelled and records every message as a history event."""

    def __init__(self, name: str, url: str, record: EventRecorder, *, frames: bool, edge: bool = True) -> None:
        self.name = name
        self.url = url
        self._record = record
        self._frames = frames
        self._edge = edge

    async def run(self) -> None:
        """Read the stream until cancelled. A lost connection is recorded and reopened."""

        def on_link(up: bool) -> None:
            self._record(ConnectionChanged(time.time(), self.name, up))

        async for message in stream_messages([self.url], frames=self._frames, on_link=on_link):
            self._record_message(time.time(), message)

    def _record_message(self, at: float, message: StreamMessage) -> None:
        if isinstance(message, WireError):
            raise message
        if isinstance(message, ExternalFlashblock | FlashblockFrame):
            self._record(to_seen_event(at, self.name, message, self._edge))
        elif isinstance(message, AnnounceGapFrame):
            self._record(GapAnnounced(at, self.name, message.number, message.index_from, message.index_to))
        elif isinstance(message, RewindFrame):
            self._record(RewindAnnounced(at, self.name, message.epoch, message.number))


def transactions_of(message: ExternalFlashblock | FlashblockFrame) -> tuple[bytes, ...]:
    """Return the raw transactions of a flashblock. Raises WireError if its body is malformed."""
    return (
        message.transactions if isinstance(message, ExternalFlashblock) else decode_body(message.body).diff.transactions
    )


def to_seen_event(at: float, source: str, message: ExternalFlashblock | FlashblockFrame, edge: bool) -> FlashblockSeen:
    """Convert a flashblock to the history event that the checker needs. Raises WireError if it is malformed."""
    diff = message if isinstance(message, ExternalFlashblock) else decode_body(message.body).diff
    return FlashblockSeen(
        at,
        source,
        message.number,
        message.index,
        data(message.payload_id),
        None if message.index else data(message.parent_hash),
        data(message.block_hash) if message.block_hash else "",
        tuple(data(keccak256(transaction)) for transaction in diff.transactions),
        message.epoch if isinstance(message, FlashblockFrame) else 0,
        edge,
        "" if diff.post_exec_tx is None else data(keccak256(diff.post_exec_tx)),
    )
