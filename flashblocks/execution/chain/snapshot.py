"""State snapshots, stored next to the block log and written in slices so that no block waits for one.

States are immutable, so a snapshot written over many seconds is still the state of one block. It goes to a temporary
file that is renamed when complete, so a partial snapshot is never loaded. Loading verifies every record and the state
root.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from flashblocks.execution.chain.store import StoreCorrupt, StoreError, frame_record, read_frame
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.state import trie
from flashblocks.execution.state.world import Account, AccountDiff, StateDiff, WorldState, slot_value

SNAPSHOT_MAGIC = b"FBSTATE1"
SLICE_LEAVES_MAX = 2_000  # accounts and slots per step: a few milliseconds of work

_KIND_SLICE = 1
_KIND_END = 2
_NAME = re.compile(r"snapshot-(\d{12})\.bin")


class SnapshotMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The final record of a snapshot: the block it belongs to, and its state root."""

    number: int
    block_hash: bytes
    state_root: bytes


class Snapshot(NamedTuple):
    """A loaded snapshot."""

    metadata: SnapshotMetadata
    state: WorldState


class SnapshotWriter:
    """Writes one snapshot: call `step` until it returns True. A failure raises StoreError and leaves no file."""

    def __init__(self, directory: Path, metadata: SnapshotMetadata, state: WorldState) -> None:
        self.metadata = metadata
        self._directory = directory
        self._temporary = directory / f"snapshot-{metadata.number:012d}.tmp"
        self._slices = _slices(state)
        try:
            self._file = self._temporary.open("wb")
            self._file.write(SNAPSHOT_MAGIC)
        except OSError as error:
            raise StoreError(f"{self._temporary}: {error.strerror}") from error

    def step(self) -> bool:
        """Write the next slice. Return True once the snapshot is complete and renamed."""
        try:
            piece = next(self._slices, None)
            if piece is not None:
                self._file.write(frame_record(_KIND_SLICE, msgspec.msgpack.encode(piece)))
                return False
            self._file.write(frame_record(_KIND_END, msgspec.msgpack.encode(self.metadata)))
            self._file.flush()
            os.fdatasync(self._file.fileno())
            self._file.close()
            self._temporary.rename(self._directory / f"snapshot-{self.metadata.number:012d}.bin")
        except OSError as error:
            self.abort()
            raise StoreError(f"{self._temporary}: {error.strerror}") from error
        return True

    def abort(self) -> None:
        """Stop writing and remove the temporary file."""
        with suppress(OSError):  # flushing may fail on a full disk, but the data is being discarded anyway
            self._file.close()
        with suppress(OSError):  # on a read-only disk; the next start removes the file
            self._temporary.unlink()


def load_snapshots(directory: Path) -> Iterator[Snapshot]:
    """Load the intact snapshots lazily, newest first, skipping corrupt ones."""
    for _, path in reversed(snapshots_on_disk(directory)):
        try:
            yield load_snapshot(path)
        except (StoreError, ExecutionError):
            continue  # an older snapshot, or a replay from genesis, gives the same state


def snapshots_on_disk(directory: Path) -> list[tuple[int, Path]]:
    """Return the block number and path of every finished snapshot, oldest first."""
    names = ((_NAME.fullmatch(path.name), path) for path in directory.glob("snapshot-*.bin"))
    return sorted((int(name[1]), path) for name, path in names if name is not None)


def remove_temporary_files(directory: Path) -> None:
    """Remove the partial snapshots left by a killed process."""
    for path in directory.glob("snapshot-*.tmp"):
        path.unlink(missing_ok=True)


def _slices(state: WorldState) -> Iterator[tuple[list[AccountDiff], dict[bytes, bytes]]]:
    """Yield the state as account diffs against the empty state. A large account spans several slices."""
    written_codes: set[bytes] = set()
    accounts: list[AccountDiff] = []
    codes: dict[bytes, bytes] = {}
    leaves = 0
    for path, account in trie.items(state.node, state.load):
        if not isinstance(account, Account):
            raise ExecutionError("cannot write a snapshot of a state that is not fully in memory")
        key = bytes.fromhex(path)
        if account.code.raw and account.code.hash not in written_codes:
            written_codes.add(account.code.hash)
            codes[account.code.hash] = account.code.raw
        slots: dict[bytes, bytes] = {}
        for slot, value in trie.items(account.storage, state.load):
            slots[bytes.fromhex(slot)] = slot_value(value).to_bytes(32, "big").lstrip(b"\0")
            leaves += 1
            if leaves >= SLICE_LEAVES_MAX:
                accounts.append(_account_diff(key, account.nonce, account.balance, account.code.hash, slots))
                yield accounts, codes
                accounts = []
                codes = {}
                slots = {}
                leaves = 0
        accounts.append(_account_diff(key, account.nonce, account.balance, account.code.hash, slots))
        leaves += 1
        if leaves >= SLICE_LEAVES_MAX:
            yield accounts, codes
            accounts = []
            codes = {}
            leaves = 0
    if accounts:
        yield accounts, codes


def _account_diff(key: bytes, nonce: int, balance: int, code_hash: bytes, slots: dict[bytes, bytes]) -> AccountDiff:
    return AccountDiff(key, True, nonce, balance.to_bytes(32, "big").lstrip(b"\0"), code_hash, slots)


def load_snapshot(path: Path) -> Snapshot:
    """Load one snapshot. Raises StoreError or ExecutionError if it is corrupt, OSError if it is missing."""
    accounts: dict[bytes, AccountDiff] = {}
    codes: dict[bytes, bytes] = {}
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        size = os.fstat(file).st_size
        if os.pread(file, len(SNAPSHOT_MAGIC), 0) != SNAPSHOT_MAGIC:
            raise StoreCorrupt(f"{path}: not a snapshot")
        offset = len(SNAPSHOT_MAGIC)
        while True:
            found = read_frame(file, offset, size)
            if found is None:
                raise StoreCorrupt(f"{path}: corrupt record at byte {offset}")
            kind, payload, offset = found
            if kind == _KIND_END:
                break
            _merge_slice(payload, accounts, codes)
    finally:
        os.close(file)
    metadata = msgspec.msgpack.decode(payload, type=SnapshotMetadata)
    whole = StateDiff(EMPTY_ROOT, metadata.state_root, tuple(accounts.values()), codes)
    return Snapshot(metadata, WorldState().apply_diff(whole))


def _merge_slice(payload: bytes, accounts: dict[bytes, AccountDiff], codes: dict[bytes, bytes]) -> None:
    pieces, more_codes = msgspec.msgpack.decode(payload, type=tuple[list[AccountDiff], dict[bytes, bytes]])
    codes.update(more_codes)
    for piece in pieces:
        known = accounts.get(piece.key)
        if known is None:
            accounts[piece.key] = piece
        else:
            known.storage.update(piece.storage)
