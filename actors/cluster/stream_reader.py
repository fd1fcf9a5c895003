"""Read a flashblock stream exactly as it arrives, without repairing gaps or dropping duplicates."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable, Sequence

import orjson
from websockets.exceptions import ConnectionClosed, InvalidHandshake
from websockets.typing import Subprotocol

from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.frames import (
    FRAME_SIZE_BYTES_MAX,
    SUBPROTOCOL,
    AnnounceGapFrame,
    Frame,
    RewindFrame,
    decode_frame,
)
from flashblocks.wire.hexadecimal import WireError, to_bytes

RETRY_S = 0.1
CONNECT_S_MAX = 2.0

StreamMessage = Frame | ExternalFlashblock | WireError


async def stream_messages(
    urls: Sequence[str],
    *,
    frames: bool = True,
    on_link: Callable[[bool], None] = lambda up: None,
    platform: Platform = REAL_PLATFORM,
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
            async with platform.websocket_client(
                url,
                subprotocols=[Subprotocol(SUBPROTOCOL)] if frames else None,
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
