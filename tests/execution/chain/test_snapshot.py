"""Snapshots round-trip, and corrupt or partially written files are never loaded."""

from pathlib import Path

import pytest

from flashblocks.execution.chain import snapshot
from flashblocks.execution.chain.snapshot import (
    SnapshotMetadata,
    SnapshotWriter,
    load_snapshots,
    remove_temporary_files,
)
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.world import Account, WorldState


def address(number: int) -> bytes:
    return number.to_bytes(20, "big")


def state_of(accounts: int, slots: int) -> WorldState:
    storage = trie.update(None, {hashed_slot(slot): slot * 7 + 1 for slot in range(slots)})
    contracts = {
        hashed_address(address(1)): Account(1, 2**100, Code.from_bytes(b"\x60\x01"), storage),
        hashed_address(address(2)): Account(1, 0, Code.from_bytes(b"\x60\x01"), None),
    }
    plain = {hashed_address(address(10 + n)): Account(n, n * 10**18, NO_CODE, None) for n in range(accounts)}
    return WorldState().with_accounts({**contracts, **plain})


def write(directory: Path, number: int, state: WorldState) -> int:
    writer = SnapshotWriter(directory, SnapshotMetadata(number, number.to_bytes(32, "big"), state.root), state)
    steps = 1
    while not writer.step():
        steps += 1
    return steps


@pytest.mark.parametrize(("accounts", "slots"), [(0, 0), (3, 0), (50, 70), (400, 3)])
def test_the_loaded_state_is_the_written_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accounts: int, slots: int
) -> None:
    monkeypatch.setattr(snapshot, "SLICE_LEAVES_MAX", 20)
    state = state_of(accounts, slots)
    steps = write(tmp_path, 512, state)
    assert steps >= (accounts + slots) // 20
    (loaded,) = load_snapshots(tmp_path)
    assert loaded.metadata == SnapshotMetadata(512, (512).to_bytes(32, "big"), state.root)
    assert loaded.state.root == state.root
    assert loaded.state.code(address(2)) == b"\x60\x01"
    assert loaded.state.storage(address(1), 5) == (5 * 7 + 1 if slots > 5 else 0)


def test_loads_newest_snapshot_first(tmp_path: Path) -> None:
    for number in (1, 3, 2):
        write(tmp_path, number, state_of(number, 0))
    assert [loaded.metadata.number for loaded in load_snapshots(tmp_path)] == [3, 2, 1]


def test_skips_corrupt_snapshot(tmp_path: Path) -> None:
    write(tmp_path, 1, state_of(5, 5))
    write(tmp_path, 2, state_of(6, 5))
    newest = tmp_path / "snapshot-000000000002.bin"
    whole = newest.read_bytes()
    for damaged in (whole[:-5], whole[:40] + b"\xff" + whole[41:], b"", b"no snapshot"):
        newest.write_bytes(damaged)
        assert [loaded.metadata.number for loaded in load_snapshots(tmp_path)] == [1]


def test_ignores_partially_written_snapshot(tmp_path: Path) -> None:
    state = state_of(5, 0)
    writer = SnapshotWriter(tmp_path, SnapshotMetadata(9, bytes(32), state.root), state)
    writer.step()
    assert list(load_snapshots(tmp_path)) == []
    remove_temporary_files(tmp_path)
    assert list(tmp_path.iterdir()) == []
    writer.abort()


def test_disk_error_leaves_no_file_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = state_of(5, 0)
    writer = SnapshotWriter(tmp_path, SnapshotMetadata(9, bytes(32), state.root), state)

    def full(_file: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(snapshot.os, "fdatasync", full)
    writer.step()
    with pytest.raises(StoreError, match="No space left"):
        writer.step()
    assert list(tmp_path.iterdir()) == []
