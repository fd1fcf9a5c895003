"""Independent stream subscribers that record exactly what they receive, without repairing gaps or duplicates.

A subscriber connects to a proxy or directly to a conductor. It reads either JSON text, like any consumer, or binary
frames, which carry the leader epoch. It starts at the stream's current position. After a disconnection it resumes
where it left off, unless the stream may be another program's.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress

from flashblocks.actors.links.stream_reader import StreamMessage, stream_messages
from flashblocks.actors.links.websocket.stream_check import NotAStream
from flashblocks.chaos.clients.receipts import published_results
from flashblocks.chaos.history import (
    ConnectionChanged,
    FlashblockSeen,
    GapAnnounced,
    HistoryEvent,
    MessageUnreadable,
    RewindAnnounced,
    SealAnnounced,
)
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.flashblock import FlashblockDiff, decode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import (
    AnnounceGapFrame,
    FlashblockFrame,
    RewindFrame,
    SealedFrame,
)
from flashblocks.wire.hexadecimal import WireError, data
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.urls import redact_secrets

EventRecorder = Callable[[HistoryEvent], None]


class Subscriber:
    """A stream subscriber that reconnects until cancelled and records every message as a history event."""

    def __init__(
        self,
        name: str,
        urls: Sequence[str],
        record: EventRecorder,
        *,
        frames: bool,
        edge: bool = True,
        resumes: bool = True,
        seals: bool = False,
        on_error: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.name = name
        self._urls = urls
        self._on_error = on_error
        self._record = record
        self._frames = frames
        self._edge = edge
        self._seals = seals
        self._resumes = resumes and edge

    async def run(self) -> None:
        """Read the stream until cancelled. A lost connection is recorded and reopened.

        Raises:
            NotAStream: If the server is not a stream, and has never been one.
        """
        is_up = None
        has_received = False
        is_foreign = False  # such a server is not asked to resume

        def on_link(up: bool) -> None:
            nonlocal is_up
            if up != is_up:
                self._record(ConnectionChanged(time.time(), self.name, up, self._resumes and not is_foreign))
            is_up = up

        def on_error(error: Exception) -> None:
            self._on_error(redact_secrets(str(error) or "timed out", self._urls))
            if isinstance(error, NotAStream) and not has_received:
                raise error

        messages = stream_messages(
            self._urls, frames=self._frames, resume=self._resumes, heads=self._seals, on_link=on_link, on_error=on_error
        )
        async with aclosing(messages):
            async for message in messages:
                has_received = True
                is_foreign |= self._frames and isinstance(message, ExternalFlashblock)
                try:
                    self._record_message(time.time(), message)
                except WireError as error:
                    self._record(MessageUnreadable(time.time(), self.name, redact_secrets(str(error), self._urls)))

    def _record_message(self, at: float, message: StreamMessage) -> None:
        if isinstance(message, WireError):
            raise message
        if isinstance(message, ExternalFlashblock | FlashblockFrame):
            self._record(to_seen_event(at, self.name, message, self._edge))
        elif isinstance(message, AnnounceGapFrame):
            self._record(GapAnnounced(at, self.name, message.number, message.index_from, message.index_to))
        elif isinstance(message, RewindFrame):
            self._record(RewindAnnounced(at, self.name, message.epoch, message.number))
        elif isinstance(message, SealedFrame):
            self._record(SealAnnounced(at, self.name, message.epoch, message.number))


def to_seen_event(at: float, source: str, message: ExternalFlashblock | FlashblockFrame, edge: bool) -> FlashblockSeen:
    """Convert a flashblock to the history event that the checker needs. Raises WireError if it is malformed."""
    flashblock = None
    diff: ExternalFlashblock | FlashblockDiff
    if isinstance(message, ExternalFlashblock):
        diff = message
        with suppress(WireError):  # the transactions can be checked even if the results have an unknown format
            flashblock = decode_json(message.text)
    else:
        flashblock = decode_body(message.body)
        diff = flashblock.diff
    hashes = [keccak256(transaction) for transaction in diff.transactions]
    return FlashblockSeen(
        at,
        source,
        message.number,
        message.index,
        data(message.payload_id),
        None if message.index else data(message.parent_hash),
        data(message.block_hash) if message.block_hash else "",
        tuple(map(data, hashes)),
        message.epoch if isinstance(message, FlashblockFrame) else 0,
        edge,
        "" if diff.post_exec_tx is None else data(keccak256(diff.post_exec_tx)),
        sum(transaction[:1] == DEPOSIT_PREFIX for transaction in diff.transactions),
        *(published_results(flashblock, hashes) if flashblock is not None and edge else ("", ())),
        timestamp=0 if flashblock is None or flashblock.base is None else flashblock.base.timestamp,
    )
