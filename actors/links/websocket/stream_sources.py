"""The servers of one stream, for a reader that uses one at a time and must not stay with one that has stalled.

A proxy that is cut off from the leader still answers pings, and looks like an idle chain. Only another proxy can show
the difference. So a reader whose position stands still listens to the others too, and moves to one that is ahead.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosedOK, WebSocketException

from flashblocks.actors.links.websocket.dial import Dial
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS
from flashblocks.actors.links.websocket.stream_check import StreamCheck
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame, decode_frame
from flashblocks.wire.hexadecimal import WireError

STALL_S = 3.0  # longer than a block, because a filtered stream may advance only once in each
GRACE_S = 1.0  # when a chain resumes, another proxy may deliver a moment before the reader's own


class Progress(NamedTuple):
    """The (block number, index) that a reader expects next, and the epoch of the last rewind that it has received."""

    next: tuple[int, int] | None
    rewind_epoch: int

    def lacks(self, message: Frame | ExternalFlashblock) -> bool:
        """Return whether a message is a flashblock or a rewind that the reader has yet to receive."""
        if isinstance(message, FlashblockFrame | ExternalFlashblock):
            return self.next is None or (message.number, message.index) >= self.next
        return isinstance(message, RewindFrame) and message.epoch > self.rewind_epoch


class StreamSources:
    """Iterates endlessly over the URL for each new connection: that of a server that is ahead, or else the next one.

    Args:
        dial: Connects to a URL.
        progress: Returns the reader's progress.
    """

    def __init__(self, urls: Sequence[str], dial: Dial, progress: Callable[[], Progress]) -> None:
        self._urls = urls
        self._dial = dial
        self._progress = progress
        self._current = self._next = 0
        self._probes: set[asyncio.Task[None]] = set()

    def __iter__(self) -> Iterator[str]:
        while self._urls:
            self._current = self._next
            self._next = (self._current + 1) % len(self._urls)
            yield self._urls[self._current]

    async def read(self, connection: ClientConnection) -> AsyncGenerator[str | bytes]:
        """Yield the messages of the current URL's connection, which is aborted if it stalls while another is ahead.

        Raises:
            NotAStream: If the server turns out to serve JSON-RPC.
        """
        check = StreamCheck(connection)
        try:
            while True:
                progress = self._progress()
                timer = connection.loop.call_later(STALL_S, self._start_probes, connection, progress)
                try:
                    while self._progress() == progress:
                        message = await connection.recv()
                        check.on_message(message)
                        yield message
                finally:
                    timer.cancel()
                    for probe in self._probes:
                        probe.cancel()
        except ConnectionClosedOK:
            pass
        finally:
            check.close()
            await asyncio.gather(*self._probes, return_exceptions=True)

    def _start_probes(self, stalled: ClientConnection, progress: Progress) -> None:
        for source in range(len(self._urls)):
            if source != self._current:
                probe = asyncio.create_task(self._probe(source, stalled, progress))
                self._probes.add(probe)
                probe.add_done_callback(self._probes.discard)

    async def _probe(self, source: int, stalled: ClientConnection, progress: Progress) -> None:
        # `read` cannot cancel a probe while its consumer is busy, but the progress has then changed.
        while self._progress() == progress:
            try:
                await self._wait_until_ahead(self._urls[source], progress)
            except OSError, EOFError, WebSocketException:
                await asyncio.sleep(STALL_S)
                continue
            await asyncio.sleep(GRACE_S)
            if self._progress() == progress:
                self._next = source
                stalled.transport.abort()
            return

    async def _wait_until_ahead(self, url: str, progress: Progress) -> None:
        async with self._dial(url) as connection:
            speaks_frames = connection.subprotocol in OFFERED_SUBPROTOCOLS
            decode = decode_frame if speaks_frames else ExternalStreamDecoder().read
            try:
                while True:
                    with suppress(WireError):
                        if (message := await connection.recv(decode=False)) and progress.lacks(decode(message)):
                            return
            finally:
                connection.transport.abort()  # a closing handshake would wait for a server that hangs
