"""Storage and transfer of state snapshots, implementing PySyncObj's serializer interface.

The replicated state is immutable, so a background thread writes the snapshot while commands continue; the leader never
pauses and nothing is forked. A file consists of a header (the last two log entries that it covers), the state's parts,
and a SHA-256 of both. It is installed atomically and loaded only if the checksum matches. A file that
turns out to be damaged while it is sent is written anew from the state in memory.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec

from flashblocks.raft.journal import Journal, JournalDamaged, LogEntry, NewerFormat
from flashblocks.raft.membership import MembershipOverlay
from flashblocks.replicated_state.state import ReplicatedState, snapshot_parts
from flashblocks.wire.durable import sync_directory

MAGIC: Final = b"FBRSNAP\x01"
CHUNK_BYTES: Final = 256 * 1024
LINK_BACKLOG_BYTES_MAX: Final = 4 * 1024 * 1024
"""Snapshot chunks are sent only while the link's backlog is below this, so that they do not delay live entries."""
SYNC_BYTES: Final = 4 * 1024 * 1024
"""A snapshot is synced in steps of this size, because the journal's syncs wait for the same disk."""
RETRY_S: Final = 5.0
"""Delay before retrying after a snapshot could not be written."""
_LENGTH_BYTES: Final = 8
_DIGEST_BYTES: Final = 32

# The library's SERIALIZER_STATE codes.
IDLE: Final = 0
WRITING: Final = 1
WRITTEN: Final = 2
FAILED: Final = 3

_log = logging.getLogger(__name__)


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's log position (the last two applied entries) and the membership changes up to that point."""

    previous: LogEntry
    last: LogEntry
    members: MembershipOverlay = MembershipOverlay()


class Snapshot(msgspec.Struct, frozen=True):
    """A decoded snapshot: its header, and the state's bytes for `StateMachine.restore`."""

    header: SnapshotHeader
    state_bytes: bytes


class _OutgoingTransfer:
    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.first = True
        self._digest = hashlib.sha256()
        self._tail = b""  # the last bytes, which are the stored digest once the file has ended

    def read_chunk(self) -> bytes:
        """Return the next chunk, or nothing at the end. Raises JournalDamaged instead if the checksum is wrong."""
        chunk = self.file.read(CHUNK_BYTES)
        unhashed = self._tail + chunk
        self._digest.update(unhashed[:-_DIGEST_BYTES])
        self._tail = unhashed[-_DIGEST_BYTES:]
        if not chunk and self._tail != self._digest.digest():
            raise JournalDamaged("snapshot checksum mismatch")
        return chunk


class SnapshotStore:
    """One node's newest snapshot. PySyncObj calls the camel-case methods on the Raft thread."""

    def __init__(
        self,
        path: Path,
        get_state: Callable[[], ReplicatedState],
        first_index_to_keep: Callable[[], int],
        overlay: Callable[[int], MembershipOverlay],
        backlog_bytes: Callable[[str], int],
        on_no_chunk: Callable[[Any], None],
        on_damaged: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._path = path
        self._get_state = get_state
        self._first_index_to_keep = first_index_to_keep
        self._overlay = overlay
        self._backlog_bytes = backlog_bytes
        self._on_no_chunk = on_no_chunk
        self._on_damaged = on_damaged
        self._clock = clock
        # With a new thread for each snapshot, every arena of malloc would come to keep a snapshot's buffers.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="raft-snapshot")
        self._writing: Future[None] | None = None
        self._write_status = IDLE
        self._failed_at = 0.0
        self._compact_up_to = 0
        self._stored_index = 0  # the last entry that the file covers
        self._sending: dict[str, _OutgoingTransfer] = {}
        self._receiving: BinaryIO | None = None
        self.failure: str | None = None
        """The reason why the last snapshot could not be written, or None."""

    def load(self) -> Snapshot | None:
        """Return the stored snapshot, or None if there is none. Raises JournalDamaged on a checksum mismatch."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return None
        snapshot = _decode(data, self._path)
        self._stored_index = snapshot.header.last[1]
        return snapshot

    def wait_for_write(self) -> None:
        """Block until no snapshot is being written."""
        if self._writing is not None:
            self._writing.result()

    def close(self) -> None:
        """Wait for any snapshot write to finish and close all files."""
        self._writer.shutdown()
        self._stop_sending_all()
        if self._receiving is not None:
            self._receiving.close()
            self._receiving = None

    def serialize(self, data: tuple[Any, LogEntry, LogEntry, Any], id_: int) -> None:
        """Start writing a snapshot of the current state in a background thread."""
        if self._write_status != IDLE:
            return
        _, last, previous, _ = data
        members = self._overlay(last[1])
        header = SnapshotHeader((previous[0], previous[1], previous[2]), (last[0], last[1], last[2]), members)
        self._compact_up_to = self._first_index_to_keep()
        self._write_status = WRITING
        self._writing = self._writer.submit(self._write, header, self._get_state())

    def checkSerializing(self) -> tuple[int, int | None]:
        """Return the write status and the index up to which the log may be compacted."""
        if self._write_status == IDLE:
            return IDLE, None
        writing = self._write_status == WRITING
        waiting = self._write_status == FAILED and self._clock() - self._failed_at < RETRY_S
        if writing or waiting:
            return WRITING, self._compact_up_to
        outcome = self._write_status
        self._write_status = IDLE
        self._stop_sending_all()
        return outcome, self._compact_up_to

    def _write(self, header: SnapshotHeader, state: ReplicatedState) -> None:
        temporary = self._path.with_suffix(".new")
        try:
            with temporary.open("wb") as file:
                digest = hashlib.sha256()
                for part in _parts(header, state):
                    digest.update(part)
                    _append(file, part)
                file.write(digest.digest())
                file.flush()
                os.fsync(file.fileno())
            temporary.rename(self._path)
            sync_directory(self._path.parent)
        except Exception as error:  # the executor would hide it, and the log would never be compacted again
            with suppress(OSError):
                temporary.unlink()
            reason = error.strerror if isinstance(error, OSError) else repr(error)
            self.failure = f"snapshot cannot be written: {reason}"
            _log.warning("%s: %s", self._path, self.failure)
            self._failed_at = self._clock()
            self._write_status = FAILED
        else:
            self.failure = None
            self._stored_index = header.last[1]
            self._write_status = WRITTEN

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool] | None:
        """Return the next (chunk, is_first, is_last) for a member, or None while its link or the writer is busy."""
        chunk = self._next_chunk(node)
        if chunk is None:
            self._on_no_chunk(node)
        return chunk

    def _next_chunk(self, node: Any) -> tuple[bytes, bool, bool] | None:
        if self._write_status == WRITING or self._backlog_bytes(node.id) > LINK_BACKLOG_BYTES_MAX:
            return None
        try:
            if node.id not in self._sending:
                self._sending[node.id] = _OutgoingTransfer(self._path.open("rb"))
            sending = self._sending[node.id]
            chunk = sending.read_chunk()
        except (OSError, JournalDamaged) as error:
            _log.warning("%s cannot be sent, and is written anew: %s", self._path, error)
            self._stop_sending_all()
            self._on_damaged()
            return None
        first = sending.first
        sending.first = False
        if not chunk:
            self.cancelTransmisstion(node)
        return chunk, first, not chunk

    def setTransmissionData(self, data: tuple[bytes, bool, bool] | None) -> bool:
        """Store a received chunk and return True once the file is that valid snapshot, or a later one."""
        if data is None:
            return False
        chunk, first, last = data
        incoming = self._path.with_suffix(".incoming")
        if first:
            if self._receiving is not None:
                self._receiving.close()
            self._receiving = incoming.open("wb")
        if self._receiving is None:
            return False
        _append(self._receiving, chunk)
        if not last:
            return False
        self._receiving.flush()
        os.fsync(self._receiving.fileno())
        self._receiving.close()
        self._receiving = None
        try:
            index = _decode(incoming.read_bytes(), incoming).header.last[1]
        except JournalDamaged as error:
            _log.warning("rejected a peer's snapshot: %s", error)
            return False
        self.wait_for_write()
        if index >= self._stored_index:  # an earlier one may end before the compacted journal begins
            incoming.rename(self._path)
            sync_directory(self._path.parent)
            self._stored_index = index
        incoming.unlink(missing_ok=True)
        return True

    def cancelTransmisstion(self, node: Any) -> None:
        """Cancel the transfer to a member; the next transfer restarts from the first chunk."""
        sending = self._sending.pop(node.id, None)
        if sending is not None:
            sending.file.close()

    def _stop_sending_all(self) -> None:
        for sending in self._sending.values():
            sending.file.close()
        self._sending.clear()


def first_index_to_keep(log: Journal, applied_index: int, entries_max: int, bytes_max: int) -> int:
    """Return the first log index to keep after a snapshot at `applied_index`, retaining a bounded tail."""
    position = applied_index - log[0][1]
    kept_bytes = 0
    oldest = max(0, position - entries_max)
    while position > oldest:
        kept_bytes += len(log[position - 1][0])
        if kept_bytes > bytes_max:
            break
        position -= 1
    return log[0][1] + position


def _append(file: BinaryIO, data: bytes) -> None:
    file.write(data)
    if file.tell() % SYNC_BYTES < len(data):
        file.flush()
        os.fdatasync(file.fileno())


def _parts(header: SnapshotHeader, state: ReplicatedState) -> Any:
    encoded = msgspec.msgpack.encode(header)
    yield MAGIC + len(encoded).to_bytes(_LENGTH_BYTES, "big") + encoded
    yield from snapshot_parts(state)


def _decode(data: bytes, path: Path) -> Snapshot:
    is_intact = hashlib.sha256(memoryview(data)[:-_DIGEST_BYTES]).digest() == data[-_DIGEST_BYTES:]
    if is_intact and data.startswith(MAGIC[:-1]) and data[: len(MAGIC)] > MAGIC:
        raise NewerFormat(f"{path} has format {data[len(MAGIC) - 1]}, but this release reads format {MAGIC[-1]}")
    if not is_intact or not data.startswith(MAGIC):
        raise JournalDamaged(f"{path}: snapshot checksum mismatch")
    start = len(MAGIC) + _LENGTH_BYTES
    end = start + int.from_bytes(data[len(MAGIC) : start], "big")
    header = msgspec.msgpack.decode(data[start:end], type=SnapshotHeader)
    return Snapshot(header, data[end:-_DIGEST_BYTES])
