"""A SQLite index of the whole chain: transaction hash → block number, and log address → block numbers.

A dict would cost 150 bytes of memory per transaction and be lost on restart; this costs about 20 bytes on disk. With
five blocks a second most blocks have no logs, and the index lets a log query skip them. Results are hints that the
caller checks against the block, so nothing is fsynced: a corrupt or missing database is rebuilt from the block log.
SQLite handles concurrent threads.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flashblocks.execution.chain.store import StoreError

DATABASE_FILE = "transactions.db"
WAL_PAGES_MAX = 64  # pages of 4 KiB; a block writes a few
ROW_LAST_INDEXED = -1
ROW_LOGS_FROM = -2
"""Metadata rows: the last indexed block, and the first block with indexed logs. Other keys are 63-bit hashes."""
ANY_ADDRESS_KEY = 0
"""The log index key that matches every contract."""
QUERY_PAGE_ROWS = 1_000
ROWS_PER_STEP = 1_000
UPSERT_SQL = "REPLACE INTO places VALUES (?, ?)"


class IndexEntry(NamedTuple):
    """The indexed data of one block: its number, its transaction hashes and the addresses that emitted logs."""

    number: int
    transactions: Sequence[bytes]
    log_addresses: Iterable[bytes]


class TransactionIndex:
    """Transaction hash → block number. Like the block index, it stores eight bytes of each hash."""

    def __init__(self, directory: Path) -> None:
        """Open or create the index. If the disk fails (when full, say), keep it in memory until the next start."""
        self._path = directory / DATABASE_FILE
        try:
            self._database = _open(str(self._path))
        except sqlite3.Error:
            self._remove()
            try:
                self._database = _open(str(self._path))
            except sqlite3.Error:
                self._database = _open(":memory:")
        self.last_indexed = self._read_metadata(ROW_LAST_INDEXED, 0)
        """The block number up to which every block is indexed."""
        self.logs_from = self._read_metadata(ROW_LOGS_FROM, self.last_indexed + 1 if self.last_indexed else 0)
        """The first block whose logs are indexed. Earlier releases did not index logs."""

    def _read_metadata(self, row: int, default: int) -> int:
        found = self._database.execute("SELECT number FROM places WHERE key = ?", (row,)).fetchone()
        number: int = found[0] if found else default
        return number

    def _remove(self) -> None:
        for path in self._path.parent.glob(f"{DATABASE_FILE}*"):
            with suppress(OSError):
                path.unlink()

    def add(self, blocks: Iterable[IndexEntry]) -> Iterator[None]:
        """Index the next blocks, yielding every few milliseconds. On StoreError none of them is indexed.

        Keys are spread over the whole file. Inserting many in sorted order writes each page once instead of once per
        key.
        """
        rows: list[tuple[int, int]] = []
        logs: set[tuple[int, int]] = set()
        last = self.last_indexed
        for block in blocks:
            last = block.number
            rows += [(_transaction_key(tx_hash), last) for tx_hash in block.transactions]
            keys = {_address_key(each) for each in block.log_addresses}
            logs.update((key, last) for key in ({ANY_ADDRESS_KEY, *keys} if keys else ()))
            yield
        rows.sort()
        metadata = [(ROW_LAST_INDEXED, last), (ROW_LOGS_FROM, self.logs_from)]
        try:
            with self._database:
                self._database.execute("BEGIN")
                for at in range(0, len(rows), ROWS_PER_STEP):
                    self._database.executemany(UPSERT_SQL, rows[at : at + ROWS_PER_STEP])
                    yield
                self._database.executemany(UPSERT_SQL, metadata)
                self._database.executemany("INSERT OR IGNORE INTO logs VALUES (?, ?)", sorted(logs))
        except sqlite3.Error as error:
            raise StoreError(f"{self._path}: {error}") from error
        self.last_indexed = last

    def find(self, tx_hash: bytes) -> int | None:
        """Return the number of the block that may contain the transaction. None if unknown or on a database error."""
        try:
            row = self._database.execute(
                "SELECT number FROM places WHERE key = ?", (_transaction_key(tx_hash),)
            ).fetchone()
        except sqlite3.Error:
            return None
        return row[0] if row else None

    def heights_with_logs(self, emitters: Iterable[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty).

        Raises StoreError.
        """
        keys = sorted({_address_key(each) for each in emitters}) or [ANY_ADDRESS_KEY]
        marks = ",".join("?" * len(keys))
        where = f"key IN ({marks}) AND number BETWEEN ? AND ?"
        query = f"SELECT DISTINCT number FROM logs WHERE {where} ORDER BY number LIMIT {QUERY_PAGE_ROWS}"
        found = [(first - 1,)]
        while found:
            try:
                found = self._database.execute(query, (*keys, found[-1][0] + 1, last)).fetchall()
            except sqlite3.Error as error:
                raise StoreError(f"{self._path}: {error}") from error
            yield from (number for (number,) in found)

    def close(self) -> None:
        """Close the database. Idempotent."""
        self._database.close()


def _open(path: str) -> sqlite3.Connection:
    database = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
    try:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = OFF")
        database.execute(f"PRAGMA wal_autocheckpoint = {WAL_PAGES_MAX}")
        database.execute("CREATE TABLE IF NOT EXISTS places (key INTEGER PRIMARY KEY, number INTEGER)")
        logs = "(key INTEGER, number INTEGER, PRIMARY KEY (key, number)) WITHOUT ROWID"
        database.execute(f"CREATE TABLE IF NOT EXISTS logs {logs}")
    except sqlite3.Error:
        database.close()
        raise
    return database


def _transaction_key(tx_hash: bytes) -> int:
    return int.from_bytes(tx_hash[:8], "big") >> 1


def _address_key(address: bytes) -> int:
    """Derive a non-zero key from the end of the address, because well-known contracts share a prefix."""
    return int.from_bytes(address[-8:], "big") >> 1 or 1
