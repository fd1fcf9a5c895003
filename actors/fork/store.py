"""The disk cache of fetched fork state, keyed by chain id and block hash and shared by all processes.

Entries are immutable, so writing one again writes the same value. SQLite serializes concurrent writers.
"""

import os
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec
import orjson

from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.fork.pacing import Pacer
from flashblocks.fork.pinned_block import PinnedBlock, parse_pinned_block
from flashblocks.fork.requests import StateKey
from flashblocks.wire.durable import write_file
from flashblocks.wire.hexadecimal import WireError, data

BLOCK_FILE: Final = "block.json"
PARTS_FILE: Final = "parts.sqlite"
PACE_FILE: Final = "pace.sqlite"
LOCK_S_MAX: Final = 10.0
PACE_LOCK_S_MAX: Final = 2.0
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
    _make_directory(directory)
    write_file(directory / BLOCK_FILE, orjson.dumps(block.to_json(), option=orjson.OPT_INDENT_2))
    return directory


def cached_blocks(root: Path) -> list[PinnedBlock]:
    """Return all cached pinned blocks, the most recently forked one last."""
    found = []
    for path in root.glob(f"*/0x*/{BLOCK_FILE}"):
        try:
            block = orjson.loads(path.read_bytes())
            found.append((path.stat().st_mtime, parse_pinned_block(int(block["chainId"], 16), block)))
        except OSError, ValueError, KeyError, WireError:
            continue  # skip an incomplete or corrupt cache entry
    return [block for _, block in sorted(found, key=lambda one: one[0])]


class ForkStateStore:
    """The fetched state of one forked block, in SQLite. Raises sqlite3.Error if the disk fails."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / PARTS_FILE
        self._database = _connect(self.path, LOCK_S_MAX)
        self._database.execute("CREATE TABLE IF NOT EXISTS parts (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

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


class SharedPacer:
    """The `Pacer` of some endpoints and a cap, in a file that all of this machine's readers update in turn.

    If the file cannot be used, as when a stopped process holds its lock, the process continues with its own copy.
    """

    def __init__(self, path: Path, names: Sequence[str], cap_per_s: float) -> None:
        self._path = path
        self._key = " ".join([*names, f"{cap_per_s:g}"])
        self._database: sqlite3.Connection | None = None
        self.latest = Pacer.create(len(names))
        """The state as of this process's last update."""

    def close(self) -> None:
        """Close the file."""
        if self._database is not None:
            self._database.close()
            self._database = None

    @contextmanager
    def update(self, now: float) -> Iterator[Pacer]:
        """Yield the current state, and store what the caller makes of it."""
        try:
            row = self._lock().execute("SELECT state FROM pacers WHERE endpoints = ?", (self._key,)).fetchone()
            if row is not None:
                self.latest = msgspec.msgpack.decode(row[0], type=Pacer)
        except sqlite3.Error, OSError:
            self.close()
        except msgspec.DecodeError:
            pass  # written by another release, and replaced below
        if self.latest.is_stale(now):
            self.latest = Pacer.create(len(self.latest.paces))
        try:
            yield self.latest
        finally:
            if self._database is not None:
                try:
                    state = msgspec.msgpack.encode(self.latest)
                    self._database.execute("INSERT OR REPLACE INTO pacers VALUES (?, ?)", (self._key, state))
                    self._database.execute("COMMIT")
                except sqlite3.Error:
                    self.close()

    def _lock(self) -> sqlite3.Connection:
        if self._database is None:
            self._database = _connect(self._path, PACE_LOCK_S_MAX)
            self._database.execute("CREATE TABLE IF NOT EXISTS pacers (endpoints TEXT PRIMARY KEY, state BLOB)")
        self._database.execute("BEGIN IMMEDIATE")
        return self._database


def _connect(path: Path, lock_s_max: float) -> sqlite3.Connection:
    _make_directory(path.parent)
    database = sqlite3.connect(path, timeout=lock_s_max, isolation_level=None, check_same_thread=False)
    database.execute("PRAGMA journal_mode=WAL")
    database.execute("PRAGMA synchronous=NORMAL")
    return database


def _make_directory(directory: Path) -> None:
    """Create a directory and its parents, writable only by this user whatever the umask.

    One of the parents also holds the compiled EVM, which is not loaded from a directory that others can write to.
    """
    for path in (*reversed(directory.parents), directory):
        if not path.is_dir():
            path.mkdir(mode=0o755, exist_ok=True)


def _encode_key(key: StateKey) -> bytes:
    return key.address if key.slot is None else key.address + key.slot.to_bytes(32, "big")
