"""A snapshot's bytes, which are the same on disk and on a link. They are encoded and decoded in parts. Sans-I/O.

A snapshot consists of a header (the last two log entries that it covers), the state's parts, and a SHA-256 of both.
"""

import hashlib
from collections.abc import Iterator
from itertools import chain
from typing import Final

import msgspec

from flashblocks.raft.journal import JournalDamaged, LogEntry, NewerFormat
from flashblocks.raft.membership import MembershipOverlay
from flashblocks.replicated_state.state import (
    NewerSnapshot,
    ReplicatedState,
    SnapshotError,
    SnapshotReader,
    snapshot_parts,
)
from flashblocks.wire.hexadecimal import DECODE_ERRORS

MAGIC: Final = b"FBRSNAP\x01"
_LENGTH_BYTES: Final = 8
_DIGEST_BYTES: Final = 32


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's log position (the last two applied entries) and the membership changes up to that point."""

    previous: LogEntry
    last: LogEntry
    members: MembershipOverlay = MembershipOverlay()


class Snapshot(msgspec.Struct, frozen=True):
    """A decoded snapshot."""

    header: SnapshotHeader
    state: ReplicatedState


class SnapshotEncoder:
    """Encodes a snapshot while it is read, and releases each block that it has encoded."""

    def __init__(self, header: SnapshotHeader, state: ReplicatedState) -> None:
        self.last_index = header.last[1]
        encoded = msgspec.msgpack.encode(header)
        start = MAGIC + len(encoded).to_bytes(_LENGTH_BYTES, "big") + encoded
        self._parts = _with_digest(chain([start], snapshot_parts(state)))
        self._unread = memoryview(b"")

    def read(self, size_bytes: int) -> bytes:
        """Return that many bytes, or fewer at the end."""
        pieces = []
        while size_bytes and (unread := self._unread or memoryview(next(self._parts, b""))):
            pieces.append(unread[:size_bytes])
            self._unread = unread[size_bytes:]
            size_bytes -= len(pieces[-1])
        return b"".join(pieces)


def _with_digest(parts: Iterator[bytes]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
        yield part
    yield digest.digest()


class SnapshotDecoder:
    """Decodes a snapshot while it arrives. Nothing of it is valid until `finish` has compared the checksum."""

    def __init__(self, source: str) -> None:
        self.header: SnapshotHeader | None = None
        self._source = source
        self._digest = hashlib.sha256()
        self._tail = b""  # the last bytes, which are the digest once the snapshot has ended
        self._start = bytearray()  # the magic and, until it is decoded, the header
        self._state = SnapshotReader()
        self._error: Exception | None = None

    def feed(self, chunk: bytes) -> None:
        """Decode the next bytes."""
        data = self._tail + chunk
        self._tail = data[-_DIGEST_BYTES:]
        content = memoryview(data)[:-_DIGEST_BYTES]
        self._digest.update(content)
        if self._error is None:
            try:
                self._state.feed(self._feed_header(content) if self.header is None else content)
            except (SnapshotError, *DECODE_ERRORS) as error:
                self._error = error  # only the checksum tells damage from a newer format

    def _feed_header(self, content: memoryview) -> memoryview:
        """Return what follows the header."""
        self._start += content
        start = len(MAGIC) + _LENGTH_BYTES
        end = start + int.from_bytes(self._start[len(MAGIC) : start], "big")
        if len(self._start) < end:
            return memoryview(b"")
        whole = memoryview(self._start)
        self._start = self._start[: len(MAGIC)]
        self.header = msgspec.msgpack.decode(whole[start:end], type=SnapshotHeader)
        return whole[end:]

    def finish(self) -> Snapshot:
        """Return the snapshot. Raises JournalDamaged if it is not intact, and NewerFormat."""
        is_intact = self._digest.digest() == self._tail
        magic = bytes(self._start[: len(MAGIC)])
        if is_intact and magic.startswith(MAGIC[:-1]) and magic > MAGIC:
            raise NewerFormat(f"{self._source} has format {magic[-1]}, but this release reads format {MAGIC[-1]}")
        if not is_intact or magic != MAGIC or self.header is None:
            raise JournalDamaged(f"{self._source}: snapshot checksum mismatch")
        try:
            if self._error is not None:
                raise self._error
            return Snapshot(self.header, self._state.finish())
        except NewerSnapshot as error:
            raise NewerFormat(str(error)) from error
        except SnapshotError as error:
            raise JournalDamaged(f"{self._source}: {error}") from error
