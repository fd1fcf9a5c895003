"""On-disk journal of accepted transactions that are not yet sealed, so that a killed ingress can resume.

The journal is one file of checksummed records, many of which share one sync. A damaged record costs only itself: the
intact ones after it are found by their checksums. The file is compacted when most of its records are obsolete, and
after a failed write or sync.
"""

import asyncio
import os
import re
import shutil
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, starmap
from pathlib import Path
from types import MappingProxyType

import msgspec

from flashblocks.execution.chain.store import frame_record, read_frame, sync_path
from flashblocks.execution.chain.sync_mark import SyncMark
from flashblocks.wire.durable import make_directory, sync_directory
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.lineage import Lineage

JOURNAL_FILE = "outbox.log"
SYNC_MARK_FILE = "outbox.synced"
DAMAGED_FILE = "outbox.damaged"
KIND_TRANSACTION = 1
KIND_DROPPED = 2  # a transaction hash and the reason it was dropped; without a reason if it was sealed or rejected
HASH_BYTES = 32
COMPACTION_BYTES_MIN = 4 * 1024 * 1024  # bytes appended since the last compaction

_ARRIVAL_TIME = struct.Struct(">d")  # Unix seconds
_LINEAGE_PREFIX = b"lineage".ljust(23, b"\0")
_LINEAGE = struct.Struct(">23sQB")
"""The prefix, the rewind epoch and the era, in place of a removed transaction's hash. The rewinds may follow as JSON.

Earlier releases skip what they do not know of it.
"""
_RECORD_START = re.compile(rb"\x00(?=.{7}[\x01\x02])", re.DOTALL)  # a length below 16 MiB, a checksum and a kind


class OutboxJournal:
    """The outbox's journal file in `directory`. Writes raise OSError if the disk is full or failing."""

    def __init__(self, directory: Path) -> None:
        make_directory(directory)
        self._path = directory / JOURNAL_FILE
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        self._written_bytes = self._kept_bytes = 0
        self._sync_mark = SyncMark(directory / SYNC_MARK_FILE)
        self._is_name_synced = False
        self._compactions = 0
        self.has_holes = False
        """Whether records may be missing in the middle of the file. Nothing is synced until it is compacted."""
        self._has_unsynced_tail = False  # from an earlier process, whose sync may have failed
        self.loaded_drop_reasons: dict[bytes, str] = {}
        self.lineage: Lineage | None = None
        """The rewinds that the journaled transactions reflect, or None if the file does not say."""
        self.damage: str | None = None
        """Where `load` found synced records missing. It keeps a copy of such a file."""

    def load(self) -> list[tuple[float, bytes]]:
        """Return (arrival time in Unix seconds, raw bytes) for each journaled transaction; truncate a torn tail.

        Removed transactions are left out; the reasons for the dropped ones are put in `loaded_drop_reasons`.
        """
        found: dict[bytes, tuple[float, bytes]] = {}
        drop_reasons = self.loaded_drop_reasons
        for kind, payload in self._read_records():
            if kind == KIND_DROPPED and payload.startswith(_LINEAGE_PREFIX):
                self.lineage = _decode_lineage(payload)
            elif kind == KIND_DROPPED:
                tx_hash = payload[:HASH_BYTES]
                found.pop(tx_hash, None)
                if reason := payload[HASH_BYTES:].decode(errors="replace"):
                    drop_reasons[tx_hash] = reason
            elif len(payload) > _ARRIVAL_TIME.size:
                raw = payload[_ARRIVAL_TIME.size :]
                tx_hash = keccak256(raw)
                drop_reasons.pop(tx_hash, None)  # resent after it was dropped
                found[tx_hash] = _ARRIVAL_TIME.unpack_from(payload)[0], raw
        return list(found.values())

    def _read_records(self) -> Iterator[tuple[int, bytes]]:
        content = self._path.read_bytes()
        end = 0
        first_hole = None
        position = 0
        while start := _RECORD_START.search(content, position):
            position = start.start() + 1
            if record := read_frame(self._file, start.start(), len(content)):
                if first_hole is None and start.start() > end:
                    first_hole = end
                position = end = record[2]
                yield record[:2]
        intact_bytes = end if first_hole is None else first_hole
        if intact_bytes < self._sync_mark.position:
            self.damage = f"{self._path}: synced records are damaged or missing at byte {intact_bytes}"
            with suppress(OSError):
                shutil.copyfile(self._path, self._path.with_name(DAMAGED_FILE))
        self.has_holes = first_hole is not None or self.damage is not None
        self._has_unsynced_tail = end > self._sync_mark.position
        os.ftruncate(self._file, end)
        os.lseek(self._file, end, os.SEEK_SET)
        self._written_bytes = end

    def add(self, arrived_at: float, raw: bytes) -> None:
        """Append a transaction. Once this returns, the record survives a process crash."""
        self._append(_transaction_record(arrived_at, raw))

    def add_removals(self, reasons: Mapping[bytes, str]) -> None:
        """Append, in one write, that these transactions were removed. The reason is empty unless one was dropped."""
        self._append(b"".join(starmap(_removal_record, reasons.items())))

    def _append(self, records: bytes) -> None:
        try:
            self._written_bytes += _append_record(self._file, records)
        except OSError:
            self.has_holes = True
            raise

    async def sync(self) -> bool:
        """Flush the records so far in another thread, and return whether they all survive a power loss."""
        end = os.lseek(self._file, 0, os.SEEK_CUR)
        if self.has_holes or (end <= self._sync_mark.position and self._is_name_synced):
            return not self.has_holes
        compactions = self._compactions
        try:
            await asyncio.to_thread(self._flush, self._is_name_synced)
        except OSError:
            self.has_holes = True  # Linux has discarded the writes, and would report success the next time
            raise
        if compactions == self._compactions:  # a compaction syncs the new file itself
            self._is_name_synced = True
            self._sync_mark.write(end)
        return not self.has_holes

    def _flush(self, is_name_synced: bool) -> None:
        sync_path(self._path)  # by name, because a compaction may close the descriptor meanwhile
        if not is_name_synced:
            sync_directory(self._path.parent)

    def needs_compaction(self) -> bool:
        """Return whether as many bytes were appended as the last compaction kept, or the file may have holes."""
        is_large = self._written_bytes >= max(COMPACTION_BYTES_MIN, self._kept_bytes)
        return is_large or self.has_holes or self._has_unsynced_tail

    def compact(
        self,
        transactions: Iterable[tuple[float, bytes]],
        drop_reasons: Mapping[bytes, str] = MappingProxyType({}),
        lineage: Lineage | None = None,
    ) -> None:
        """Atomically replace the journal with these transactions and drop reasons, and the rewinds that they reflect.

        Once this returns, they survive a power loss. After a failure, a file with holes still needs a compaction. For
        any other, the next is due after the same number of appended bytes as after a success.
        """
        self._written_bytes = 0
        path = self._path.with_suffix(".new")
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            records = chain(starmap(_removal_record, drop_reasons.items()), starmap(_transaction_record, transactions))
            if lineage is not None:
                _append_record(file, _lineage_record(lineage))
            self._kept_bytes = sum(_append_record(file, record) for record in records)
            if self._kept_bytes:
                os.fdatasync(file)  # otherwise a power loss could leave the new name with an empty file
            self._sync_mark.write(0)
            os.replace(path, self._path)
        except OSError:
            os.close(file)
            path.unlink(missing_ok=True)  # it may have taken the last free space
            raise
        os.close(self._file)
        self._file = file
        self.lineage = lineage
        self._compactions += 1
        self.has_holes = True  # unless the new name reaches the disk
        sync_directory(self._path.parent)
        self.has_holes = self._has_unsynced_tail = False
        self._is_name_synced = True

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _transaction_record(arrived_at: float, raw: bytes) -> bytes:
    return frame_record(KIND_TRANSACTION, _ARRIVAL_TIME.pack(arrived_at) + raw)


def _removal_record(tx_hash: bytes, reason: str) -> bytes:
    return frame_record(KIND_DROPPED, tx_hash + reason.encode())


def _lineage_record(lineage: Lineage) -> bytes:
    fixed = _LINEAGE.pack(_LINEAGE_PREFIX, lineage.rewind_epoch, lineage.era)
    return frame_record(KIND_DROPPED, fixed + (msgspec.json.encode(lineage.rewinds) if lineage.rewinds else b""))


def _decode_lineage(payload: bytes) -> Lineage:
    _, rewind_epoch, era = _LINEAGE.unpack_from(payload)
    rewinds = msgspec.json.decode(payload[_LINEAGE.size :] or b"[]", type=tuple[RewindFrame, ...])
    return Lineage(rewind_epoch, era, rewinds)


def _append_record(file: int, record: bytes) -> int:
    written = os.write(file, record)
    if written < len(record):  # the disk just filled up; a partial record must not remain before later ones
        end = os.lseek(file, -written, os.SEEK_CUR)
        os.ftruncate(file, end)
        raise OSError(f"only {written} of {len(record)} bytes could be written")
    return written
