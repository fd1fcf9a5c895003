"""On-disk journal of accepted transactions that are not yet sealed, so that a killed ingress can resume.

The journal is one file of checksummed records, each written before the sender gets a reply. There is no fsync: the
journal survives a process crash but not a power loss, which the in-memory pools would not survive either. The file is
compacted when most of its records are obsolete.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Mapping
from itertools import starmap
from pathlib import Path
from types import MappingProxyType

from flashblocks.execution.chain.store import frame_record, read_frame
from flashblocks.wire.keccak import keccak256

JOURNAL_FILE = "outbox.log"
KIND_TRANSACTION = 1
KIND_DROPPED = 2  # a transaction hash and the reason it was dropped; without a reason if it was sealed or rejected
HASH_BYTES = 32
COMPACTION_BYTES_MIN = 4 * 1024 * 1024  # bytes appended since the last compaction

_ARRIVAL_TIME = struct.Struct(">d")  # Unix seconds


class OutboxJournal:
    """The outbox's journal file in `directory`. Writes raise OSError if the disk is full or failing."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / JOURNAL_FILE
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        self._written_bytes = self._kept_bytes = 0
        self.loaded_drop_reasons: dict[bytes, str] = {}

    def load(self) -> list[tuple[float, bytes]]:
        """Return (arrival time in Unix seconds, raw bytes) for each journaled transaction; truncate a torn tail.

        Removed transactions are left out; the reasons for the dropped ones are put in `loaded_drop_reasons`.
        """
        size = os.fstat(self._file).st_size
        found: dict[bytes, tuple[float, bytes]] = {}
        drop_reasons = self.loaded_drop_reasons
        offset = 0
        while (record := read_frame(self._file, offset, size)) is not None:
            kind, payload, offset = record
            if kind == KIND_DROPPED:
                tx_hash = payload[:HASH_BYTES]
                found.pop(tx_hash, None)
                if reason := payload[HASH_BYTES:].decode(errors="replace"):
                    drop_reasons[tx_hash] = reason
            elif len(payload) > _ARRIVAL_TIME.size:
                raw = payload[_ARRIVAL_TIME.size :]
                tx_hash = keccak256(raw)
                drop_reasons.pop(tx_hash, None)  # resent after it was dropped
                found[tx_hash] = _ARRIVAL_TIME.unpack_from(payload)[0], raw
        os.ftruncate(self._file, offset)
        os.lseek(self._file, offset, os.SEEK_SET)
        self._written_bytes = offset
        return list(found.values())

    def add(self, arrived_at: float, raw: bytes) -> None:
        """Append a transaction. Once this returns, the record survives a process crash."""
        self._written_bytes += _append_record(self._file, _transaction_record(arrived_at, raw))

    def add_removals(self, reasons: Mapping[bytes, str]) -> None:
        """Append, in one write, that these transactions were removed. The reason is empty unless one was dropped."""
        self._written_bytes += _append_record(self._file, b"".join(starmap(_removal_record, reasons.items())))

    def needs_compaction(self) -> bool:
        """Return whether compaction is worthwhile: as many bytes were appended as the last compaction kept."""
        return self._written_bytes >= max(COMPACTION_BYTES_MIN, self._kept_bytes)

    def compact(
        self, transactions: Iterable[tuple[float, bytes]], drop_reasons: Mapping[bytes, str] = MappingProxyType({})
    ) -> None:
        """Atomically replace the journal with these transactions and drop reasons.

        After a failure, the next compaction is due after the same number of appended bytes as after a success.
        """
        self._written_bytes = 0
        path = self._path.with_suffix(".new")
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            records = list(starmap(_removal_record, drop_reasons.items()))
            records += [_transaction_record(arrived_at, raw) for arrived_at, raw in transactions]
            self._kept_bytes = sum(_append_record(file, record) for record in records)
            os.replace(path, self._path)
        except OSError:
            os.close(file)
            raise
        os.close(self._file)
        self._file = file

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _transaction_record(arrived_at: float, raw: bytes) -> bytes:
    return frame_record(KIND_TRANSACTION, _ARRIVAL_TIME.pack(arrived_at) + raw)


def _removal_record(tx_hash: bytes, reason: str) -> bytes:
    return frame_record(KIND_DROPPED, tx_hash + reason.encode())


def _append_record(file: int, record: bytes) -> int:
    written = os.write(file, record)
    if written < len(record):  # the disk just filled up; a partial record must not remain before later ones
        end = os.lseek(file, -written, os.SEEK_CUR)
        os.ftruncate(file, end)
        raise OSError(f"only {written} of {len(record)} bytes could be written")
    return written
