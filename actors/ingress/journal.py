"""What an ingress has taken in and no sealed block holds yet, on disk: a killed ingress goes on where it was.

One file of checksummed records, written before the sender is answered, with no fsync: it survives the process, not the
power (which the pools' memories would not survive either). When most of it is done with, it is written anew.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType

from flashblocks.execution.chain.store import frame_record, read_frame
from flashblocks.wire.keccak import keccak256

JOURNAL_FILE = "outbox.log"
KIND_TRANSACTION = 1
KIND_DROPPED = 2  # a hash, and why it will not be included
HASH_BYTES = 32
COMPACTION_BYTES_MIN = 4 * 1024 * 1024  # of records since the last rewriting

_ARRIVAL_TIME = struct.Struct(">d")  # seconds since the epoch


class OutboxJournal:
    """The journal in `directory`. OSError of a full or broken disk comes out of `add` and `rewrite`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / JOURNAL_FILE
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        self._written_bytes = self._kept_bytes = 0
        self.loaded_drop_reasons: dict[bytes, str] = {}

    def load(self) -> list[tuple[float, bytes]]:
        """When each transaction arrived (seconds since the epoch), and its bytes; a torn end is cut off.

        What had been given up is in `gone_before`, with the reasons.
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
                drop_reasons[tx_hash] = payload[HASH_BYTES:].decode(errors="replace")
            elif len(payload) > _ARRIVAL_TIME.size:
                raw = payload[_ARRIVAL_TIME.size :]
                tx_hash = keccak256(raw)
                drop_reasons.pop(tx_hash, None)  # it was sent again
                found[tx_hash] = _ARRIVAL_TIME.unpack_from(payload)[0], raw
        os.ftruncate(self._file, offset)
        os.lseek(self._file, offset, os.SEEK_SET)
        self._written_bytes = offset
        return list(found.values())

    def add(self, arrived_at: float, raw: bytes) -> None:
        """Note one transaction; it is there when this returns."""
        self._written_bytes += _append_record(self._file, _transaction_record(arrived_at, raw))

    def add_drop(self, tx_hash: bytes, reason: str) -> None:
        """Note that one will not be included."""
        self._written_bytes += _append_record(self._file, frame_record(KIND_DROPPED, tx_hash + reason.encode()))

    def needs_compaction(self) -> bool:
        """Whether enough has been written for a rewriting to pay: as much as the last one had to keep."""
        return self._written_bytes >= max(COMPACTION_BYTES_MIN, self._kept_bytes)

    def compact(
        self, transactions: Iterable[tuple[float, bytes]], drop_reasons: Mapping[bytes, str] = MappingProxyType({})
    ) -> None:
        """Keep only these; whole or not at all. When it fails, the next one is due as much later."""
        self._written_bytes = 0
        path = self._path.with_suffix(".new")
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            records = [
                frame_record(KIND_DROPPED, tx_hash + reason.encode()) for tx_hash, reason in drop_reasons.items()
            ]
            records += [_transaction_record(arrived_at, raw) for arrived_at, raw in transactions]
            self._kept_bytes = sum(_append_record(file, record) for record in records)
            os.replace(path, self._path)
        except OSError:
            os.close(file)
            raise
        os.close(self._file)
        self._file = file

    def close(self) -> None:
        """Let go of the file; idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _transaction_record(arrived_at: float, raw: bytes) -> bytes:
    return frame_record(KIND_TRANSACTION, _ARRIVAL_TIME.pack(arrived_at) + raw)


def _append_record(file: int, record: bytes) -> int:
    written = os.write(file, record)
    if written < len(record):  # a disk that is just full: nothing half may stay in the middle
        end = os.lseek(file, -written, os.SEEK_CUR)
        os.ftruncate(file, end)
        raise OSError(f"only {written} of {len(record)} bytes could be written")
    return written
