"""The snapshot file: written from the state, or received from a leader. It has PySyncObj's serializer interface.

The replicated state is immutable, so a background thread writes the snapshot while commands continue; the leader never
pauses and nothing is forked. A file (`snapshot_format.py`) is installed atomically, and loaded only if it is intact.

The journal's syncs wait for the same disk. That thread therefore works in small steps, and pauses between them. It
frees large files in steps too: where blocks are discarded, deleting 128 MB at once holds up every sync for 0.1 s.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from flashblocks.raft.journal import JournalDamaged, open_if_large
from flashblocks.raft.snapshot_format import Snapshot, SnapshotDecoder, SnapshotEncoder
from flashblocks.wire.durable import sync_directory

CHUNK_BYTES: Final = 256 * 1024
SYNC_BYTES: Final = 1024 * 1024
FREE_BYTES: Final = 4 * 1024 * 1024
"""The sizes of the steps in which a file is synced and freed."""
PAUSE_FACTOR: Final = 7
"""How much longer a pause is than the step before it."""
PAUSE_S_MAX: Final = 0.5
RETRY_S: Final = 5.0
"""Delay before retrying after a snapshot could not be written."""

# The library's SERIALIZER_STATE codes.
IDLE: Final = 0
WRITING: Final = 1
WRITTEN: Final = 2
FAILED: Final = 3

_log = logging.getLogger(__name__)


class SnapshotStore:
    """One node's newest snapshot. PySyncObj calls `serialize` and the camel-case methods on the Raft thread.

    Args:
        take_snapshot: Returns the applied state.
        first_index_to_keep: Returns where the log begins after a snapshot that ends at the given index.
        on_receiving: Called with the last index of a snapshot that has begun to arrive.
    """

    def __init__(
        self,
        path: Path,
        take_snapshot: Callable[[], SnapshotEncoder],
        first_index_to_keep: Callable[[int], int],
        on_receiving: Callable[[int], None],
        clock: Callable[[], float],
    ) -> None:
        self._path = path
        self._take_snapshot = take_snapshot
        self._first_index_to_keep = first_index_to_keep
        self._on_receiving = on_receiving
        self._clock = clock
        # With a new thread for each snapshot, every arena of malloc would come to keep a snapshot's buffers.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="raft-snapshot")
        self._writing: Future[None] | None = None
        self._is_awaited = threading.Event()  # ends the pauses
        self._write_status = IDLE
        self._failed_at = 0.0
        self.stored_index = 0
        """The last entry that the file covers."""
        self._receiving: tuple[BinaryIO, SnapshotDecoder] | None = None
        self._received: Snapshot | None = None
        self.failure: str | None = None
        """The reason why the last snapshot could not be written, or None."""

    def load(self) -> Snapshot | None:
        """Return the stored snapshot, or None if there is none. Raises JournalDamaged or NewerFormat."""
        decoder = SnapshotDecoder(str(self._path))
        try:
            with self._path.open("rb") as file:
                for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
                    decoder.feed(chunk)
        except FileNotFoundError:
            return None
        snapshot = decoder.finish()
        self.stored_index = snapshot.header.last[1]
        return snapshot

    def take_received(self) -> Snapshot:
        """Return the snapshot that `setTransmissionData` has just completed."""
        snapshot, self._received = self._received, None
        assert snapshot is not None
        return snapshot

    def wait_for_write(self) -> None:
        """Block until no snapshot is being written."""
        if self._writing is not None:
            self._is_awaited.set()
            self._writing.result()
            self._is_awaited.clear()

    def close(self) -> None:
        """Wait for any snapshot write to finish and close all files."""
        self._is_awaited.set()
        self._writer.shutdown()
        self.stop_receiving()

    def serialize(self, *_position: object) -> None:
        """Start writing a snapshot of the applied state in a background thread."""
        if self._write_status == IDLE:
            self._write_status = WRITING
            self._writing = self._writer.submit(self._write, self._take_snapshot())

    def checkSerializing(self) -> tuple[int, int | None]:
        """Return the write status and, once a snapshot is written, the index up to which the log is compacted."""
        status = self._write_status
        if status == WRITING or (status == FAILED and self._clock() - self._failed_at < RETRY_S):
            return WRITING, None
        self._write_status = IDLE
        return status, self._first_index_to_keep(self.stored_index) if status == WRITTEN else None

    def _write(self, snapshot: SnapshotEncoder) -> None:
        temporary = self._path.with_suffix(".new")
        try:
            with temporary.open("wb") as file:
                for chunk in self._paced(iter(partial(snapshot.read, SYNC_BYTES), b"")):
                    _append(file, chunk)
                file.flush()
                os.fsync(file.fileno())
            self._replace_with(temporary, self._free)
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
            self.stored_index = snapshot.last_index
            self._write_status = WRITTEN

    def _replace_with(self, path: Path, free: Callable[[int], None]) -> None:
        former = open_if_large(self._path)
        try:
            path.rename(self._path)
            sync_directory(self._path.parent)
        finally:
            if former is not None:
                free(former)

    def free_later(self, descriptor: int) -> None:
        """Free a deleted file of this directory in the background, and close it."""
        self._writer.submit(self._free, descriptor)

    def _free(self, descriptor: int) -> None:
        with suppress(OSError):  # closing frees the rest
            sync_directory(self._path.parent)  # or a power loss could bring its name back
            status = os.fstat(descriptor)
            for size in self._paced(range(0 if status.st_nlink else status.st_size - FREE_BYTES, 0, -FREE_BYTES)):
                os.ftruncate(descriptor, size)
                os.fsync(descriptor)
        os.close(descriptor)

    def _paced[T](self, steps: Iterable[T]) -> Iterator[T]:
        started_at = self._clock()
        for number, step in enumerate(steps):
            if number:
                self._is_awaited.wait(min(PAUSE_FACTOR * (self._clock() - started_at), PAUSE_S_MAX))
                started_at = self._clock()
            yield step

    def setTransmissionData(self, data: tuple[bytes, bool, bool] | None) -> bool:
        """Store and decode a received chunk. Return True once the file is that valid snapshot, or a later one."""
        if data is None:
            return False
        chunk, first, last = data
        incoming = self._path.with_suffix(".incoming")
        if first:
            self.stop_receiving()
            self._receiving = incoming.open("wb"), SnapshotDecoder(str(incoming))
        if self._receiving is None:
            return False
        file, decoder = self._receiving
        _append(file, chunk)
        had_header = decoder.header is not None
        decoder.feed(chunk)
        if decoder.header is not None and not had_header:
            self._on_receiving(decoder.header.last[1])
        if not last:
            return False
        file.flush()
        os.fsync(file.fileno())
        self.stop_receiving()
        try:
            self._received = decoder.finish()
        except JournalDamaged as error:
            _log.warning("rejected a peer's snapshot: %s", error)
            return False
        self.wait_for_write()
        index = self._received.header.last[1]
        if index >= self.stored_index:  # an earlier one may end before the compacted journal begins
            self._replace_with(incoming, self.free_later)
            self.stored_index = index
        incoming.unlink(missing_ok=True)
        return True

    def stop_receiving(self) -> None:
        """Release the part of a snapshot that has arrived."""
        if self._receiving is not None:
            self._receiving[0].close()
            self._receiving = None


def _append(file: BinaryIO, data: bytes) -> None:
    file.write(data)
    if file.tell() % SYNC_BYTES < len(data):
        file.flush()
        os.fdatasync(file.fileno())
