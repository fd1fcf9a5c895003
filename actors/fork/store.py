"""The disk cache of fetched fork state, keyed by chain id and block hash and shared by all processes.

Entries are immutable, so writing one again writes the same value. SQLite serializes concurrent writers.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec
import orjson

from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.fork.pinned_block import PinnedBlock, parse_pinned_block
from flashblocks.fork.requests import StateKey
from flashblocks.wire.hexadecimal import WireError, data

BLOCK_FILE: Final = "block.json"
PARTS_FILE: Final = "parts.sqlite"
LOCK_S_MAX: Final = 10.0
KEYS_PER_QUERY: Final = 500


def default_directory() -> Path:
    """Return the default root of the fork cache, in the user's cache directory."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "flashblocks" / "forks"


def block_directory(root: Path, block: PinnedBlock) -> Path:
    """Return the block's cache directory under `root`."""
    return root / str(block.chain_id) / data(block.hash)


def save_block(root: Path, block: PinnedBlock) -> Path:
    """Write the pinned block to its cache directory and return that directory."""
    directory = block_directory(root, block)
    directory.mkdir(parents=True, exist_ok=True)
    fresh = directory / f".{BLOCK_FILE}.{os.getpid()}"
    fresh.write_bytes(orjson.dumps(block.to_json(), option=orjson.OPT_INDENT_2))
    fresh.replace(directory / BLOCK_FILE)
    return directory


def cached_blocks(root: Path) -> list[PinnedBlock]:
    """Return all cached pinned blocks, the most recently forked one last."""
    found = []
    for path in root.glob(f"*/0x*/{BLOCK_FILE}"):
        try:
            block = orjson.loads(path.read_bytes())
            found.append((path.stat().st_mtime, parse_pinned_block(int(block["chainId"], 16), block)))
        except (OSError, ValueError, KeyError, WireError):
            continue  # skip an incomplete or corrupt cache entry
    return [block for _, block in sorted(found, key=lambda one: one[0])]


class ForkStateStore:
    """The fetched state of one forked block, in SQLite. Raises sqlite3.Error if the disk fails."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.path = directory / PARTS_FILE
        self._database = sqlite3.connect(self.path, timeout=LOCK_S_MAX, isolation_level=None, check_same_thread=False)
        self._database.execute("PRAGMA journal_mode=WAL")
        self._database.execute("PRAGMA synchronous=NORMAL")
        self._database.execute("CREATE TABLE IF NOT EXISTS parts (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
        self._database.execute("CREATE TABLE IF NOT EXISTS pace (one INTEGER PRIMARY KEY, next_s REAL)")

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    def __len__(self) -> int:
        with closing(self._database.execute("SELECT COUNT(*) FROM parts")) as rows:
            return int(rows.fetchone()[0])

    def find(self, keys: Iterable[StateKey]) -> FetchedState:
        """Return the stored values of these keys, omitting unknown ones."""
        accounts: dict[bytes, FetchedAccount] = {}
        slots: dict[bytes, dict[bytes, bytes]] = {}
        wanted = [_encode_key(key) for key in keys]
        for at in range(0, len(wanted), KEYS_PER_QUERY):
            batch = wanted[at : at + KEYS_PER_QUERY]
            query = f"SELECT key, value FROM parts WHERE key IN ({','.join('?' * len(batch))})"
            for key, value in self._database.execute(query, batch):
                if len(key) == 20:
                    accounts[key] = msgspec.msgpack.decode(value, type=FetchedAccount)
                else:
                    slots.setdefault(key[:20], {})[key[20:]] = value
        return FetchedState(accounts, slots)

    def save(self, parts: FetchedState) -> None:
        """Store fetched accounts and slots."""
        rows: list[tuple[bytes, Any]] = [(key, msgspec.msgpack.encode(read)) for key, read in parts.accounts.items()]
        rows += [(key + slot, value) for key, values in parts.slots.items() for slot, value in values.items()]
        self._database.execute("BEGIN IMMEDIATE")
        self._database.executemany("INSERT OR IGNORE INTO parts VALUES (?, ?)", rows)
        self._database.execute("COMMIT")

    def reserve_calls(self, calls: int, per_s: float, now: float) -> float:
        """Reserve `calls` under a limit of `per_s` shared by all processes. Return the seconds to wait first."""
        self._database.execute("BEGIN IMMEDIATE")
        row = self._database.execute("SELECT next_s FROM pace").fetchone()
        begins_s = now if row is None else min(max(now, row[0]), now + calls / per_s + LOCK_S_MAX)
        self._database.execute("INSERT OR REPLACE INTO pace VALUES (1, ?)", (begins_s + calls / per_s,))
        self._database.execute("COMMIT")
        return float(begins_s - now)


def _encode_key(key: StateKey) -> bytes:
    return key.address if key.slot is None else key.address + key.slot.to_bytes(32, "big")
