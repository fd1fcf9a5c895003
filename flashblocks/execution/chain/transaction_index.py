"""Which block holds a transaction, and which have logs of a contract, for all there ever were: a small database.

A dictionary of them costs 150 bytes of memory each and is gone with the process; here it is some 20 bytes on disk. Most
blocks have no logs where five come in a second, and whoever looks for some reads none of these.
What it says is a hint – the block itself is looked at –, so nothing is forced to the medium: a damaged or missing
database is made anew out of the log. SQLite itself keeps threads apart.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flashblocks.execution.chain.store import StoreError

DATABASE_FILE = "transactions.db"
WAL_PAGES_MAX = 64  # of 4 KiB: a block writes a few
ROW_LAST_INDEXED, ROW_LOGS_FROM = -1, -2
"""The rows of the block that was indexed last and of the first one whose logs were; the others have keys of 63 bits."""
ANY_ADDRESS_KEY = 0
"""Stands for all contracts."""
QUERY_PAGE_ROWS = 1_000
ROWS_PER_STEP = 1_000
UPSERT_SQL = "REPLACE INTO places VALUES (?, ?)"


class IndexEntry(NamedTuple):
    """What is kept of a block: its height, the hashes of its transactions, and whose logs it has."""

    number: int
    transactions: Sequence[bytes]
    log_addresses: Iterable[bytes]


class TransactionIndex:
    """Transaction hash → height. Of each hash eight bytes are kept, as in the index of blocks."""

    def __init__(self, directory: Path) -> None:
        """Open or create. Where the disk does not let us – it is full, say – it is in memory until the next start."""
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
        """The height up to which everything is in it."""
        self.logs_from = self._read_metadata(ROW_LOGS_FROM, self.last_indexed + 1 if self.last_indexed else 0)
        """The height from which on logs are: earlier releases did not keep them."""

    def _read_metadata(self, row: int, default: int) -> int:
        found = self._database.execute("SELECT number FROM places WHERE key = ?", (row,)).fetchone()
        number: int = found[0] if found else default
        return number

    def _remove(self) -> None:
        for path in self._path.parent.glob(f"{DATABASE_FILE}*"):
            with suppress(OSError):
                path.unlink()

    def add(self, blocks: Iterable[IndexEntry]) -> Iterator[None]:
        """Take in the next blocks, a few milliseconds at a time. Raises StoreError, having none of them.

        Keys are spread over the whole file: many at once, in their order, write each page once instead of every time.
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
        """The height at which the transaction may be; None when there is none, or when the database is out of order."""
        try:
            row = self._database.execute(
                "SELECT number FROM places WHERE key = ?", (_transaction_key(tx_hash),)
            ).fetchone()
        except sqlite3.Error:
            return None
        return row[0] if row else None

    def heights_with_logs(self, emitters: Iterable[bytes], first: int, last: int) -> Iterator[int]:
        """The heights from `first` to `last` at which there may be logs of these contracts, of any if none is named.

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
        """Let go of the file; idempotent."""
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
    """Of the end: known contracts begin alike. 0 is not taken by it."""
    return int.from_bytes(address[-8:], "big") >> 1 or 1
