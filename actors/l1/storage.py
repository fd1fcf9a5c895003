"""The simulated L1's files: its transactions, and an index of its blocks with which a start does not depend on its age.

The index is only a cache. If it is missing, damaged or from another L1, it is built again from the transactions.
"""

from contextlib import ExitStack, closing, suppress
from pathlib import Path

import orjson

from flashblocks.execution.chain.database import Database, delete_database, number_key
from flashblocks.execution.chain.store import StoreCorrupt
from flashblocks.l1.chain import L1Block
from flashblocks.wire.hexadecimal import WireError, data, to_bytes

TRANSACTIONS_FILE = "l1.jsonl"
INDEX_FILE = "l1-index.mdb"
IDENTITY_KEY = b"identity"
OFFSET_KEY = b"offset"  # the index has all transactions before this offset in their file


class L1Storage:
    """The `L1Index` on disk. `identity` holds everything that the hashes of empty blocks depend on."""

    def __init__(self, directory: Path, identity: bytes) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._transactions = directory / TRANSACTIONS_FILE
        self._transactions.touch()
        self.unwritten = {IDENTITY_KEY: identity}
        self._database = self._open_index(directory / INDEX_FILE, identity)

    def _open_index(self, path: Path, identity: bytes) -> Database:
        with suppress(StoreCorrupt), ExitStack() as unusable:
            self._database = unusable.enter_context(closing(Database(path)))
            if self._database.get(IDENTITY_KEY) == identity and self._offset() <= self._transactions.stat().st_size:
                unusable.pop_all()
                return self._database
        delete_database(path)
        return Database(path)

    def close(self) -> None:
        """Close the index, and delete it if a read has found damage. Idempotent."""
        self._database.close()
        if self._database.damage is not None:
            delete_database(self._database.path)

    def get(self, key: bytes, /) -> bytes | None:
        """Return a value of the index, or None. Raises StoreError."""
        return self.unwritten.get(key) or self._database.get(key)

    def __setitem__(self, key: bytes, value: bytes, /) -> None:
        self.unwritten[key] = value

    def check(self) -> None:
        """Raise StoreCorrupt if a read has found damage."""
        if self._database.damage is not None:
            raise StoreCorrupt(f"{self._database.damage}; the next start builds it again")

    def flush(self, *, has_all_transactions: bool) -> None:
        """Write the new entries of the index, atomically. Raises StoreError."""
        if has_all_transactions:
            self.unwritten[OFFSET_KEY] = number_key(self._transactions.stat().st_size)
        self._database.write(self.unwritten.items())
        self._database.release_pages()
        self.unwritten = {}

    def append_transactions(self, block: L1Block) -> None:
        """Store the transactions of a new block."""
        with self._transactions.open("ab") as file:
            file.write(orjson.dumps([block.number, [data(each.raw) for each in block.transactions]]) + b"\n")

    def read_transactions(self) -> dict[int, list[bytes]]:
        """Return the transactions that the index may lack, by block number. A torn line is skipped."""
        stored = {}
        line = b"\n"
        with self._transactions.open("r+b") as file:
            file.seek(self._offset())
            for line in file:
                with suppress(ValueError, WireError):
                    number, raws = orjson.loads(line)
                    stored[int(number)] = [to_bytes(raw, None, "transaction") for raw in raws]
            if not line.endswith(b"\n"):  # otherwise the next line would be lost too
                file.write(b"\n")
        return stored

    def _offset(self) -> int:
        return int.from_bytes(self.get(OFFSET_KEY) or b"")
