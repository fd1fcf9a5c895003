"""Read a flashblock stream exactly as it arrives, without repairing gaps or dropping duplicates."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial

import orjson
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS
from flashblocks.actors.links.websocket.stream_sources import Progress, StreamSources
from flashblocks.websocket_proxy.filters import with_progress
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.frames import (
    AnnounceGapFrame,
    FlashblockFrame,
    Frame,
    RewindFrame,
    SealedFrame,
    decode_frame,
)
from flashblocks.wire.hexadecimal import WireError, to_bytes
from flashblocks.wire.sizes import JSON_BYTES_MAX

RETRY_S = 0.1
CONNECT_S_MAX = 2.0

StreamMessage = Frame | ExternalFlashblock | WireError


async def stream_messages(
    urls: Sequence[str],
    *,
    frames: bool = True,
    resume: bool = False,
    heads: bool = False,
    on_link: Callable[[bool], None] = lambda up: None,
    on_error: Callable[[Exception], None] = lambda error: None,
    platform: Platform = REAL_PLATFORM,
) -> AsyncGenerator[StreamMessage]:
    """Yield a stream's flashblocks, gaps and rewinds, moving to another URL when a connection is lost or stalls.

    An undecodable message is yielded as a WireError.

    Args:
        urls: Stream URLs, tried in rotation.
        frames: Whether to request binary frames. A server that does not support them sends JSON.
        resume: Whether a new connection continues after the last flashblock received. A server that sends JSON
            instead of the requested frames is another program, and is not asked to.
        heads: Whether to yield the announcements of sealed blocks too, which only binary frames have.
        on_link: Called with True on connect, and with False on disconnect or a failed attempt.
        on_error: Called with the cause of a lost connection or a failed attempt.
    """
    position = ResumePosition()
    seen = ResumePosition()  # unlike `position`, it also follows a server that cannot resume
    dial = partial(
        platform.websocket_client,
        subprotocols=OFFERED_SUBPROTOCOLS if frames else None,
        max_size=JSON_BYTES_MAX,
        open_timeout=CONNECT_S_MAX,
    )
    urls = [with_progress(url) if resume else url for url in urls]
    sources = StreamSources(urls, dial, lambda: Progress(seen.next, seen.rewind_epoch))
    for url in sources:
        try:
            async with (
                dial(position.add_to(url) if resume else url) as connection,
                aclosing(sources.read(connection)) as messages,
            ):
                on_link(True)
                foreign = None if connection.subprotocol in OFFERED_SUBPROTOCOLS else ExternalStreamDecoder()
                async for message in messages:
                    if message:  # upstream's proxies send empty messages as pings
                        decoded = _decode_message(message, foreign)
                        seen.advance(decoded)
                        if foreign is None or not frames:
                            position.advance(decoded)
                        is_progress = isinstance(decoded, FlashblockFrame) and not decoded.body  # of a filter
                        if not is_progress and (heads or not isinstance(decoded, SealedFrame)):
                            yield decoded
        except (OSError, ConnectionClosed, InvalidHandshake, TimeoutError) as error:
            on_error(error)
        on_link(False)
        await asyncio.sleep(RETRY_S)


class ResumePosition:
    """The position in a stream at which a new connection resumes."""

    def __init__(self) -> None:
        self.next: tuple[int, int] | None = None
        self.rewind_epoch = 0

    def advance(self, message: StreamMessage) -> None:
        """Record a message of the stream."""
        if isinstance(message, FlashblockFrame | ExternalFlashblock):
            self.next = (message.number, message.index + 1)
        elif isinstance(message, RewindFrame) and message.epoch > self.rewind_epoch:
            self.rewind_epoch = message.epoch
            self.next = self.next and min(self.next, (message.number + 1, 0))

    def add_to(self, url: str) -> str:
        """Return the URL with the query that resumes here."""
        if self.next is None:
            return url
        number, index = self.next
        return f"{url}{'&' if '?' in url else '?'}from={number}.{index}&rewind_epoch={self.rewind_epoch}"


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
