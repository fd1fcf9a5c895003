"""Preflight checks reject a bad start before anything is launched or written."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch, prepare_data_directory, read_custom_genesis
from flashblocks.actors.cluster.storage.preflight import (
    DirectoryInUse,
    check_disk_space,
    check_host,
    lock_data_directory,
)
from flashblocks.actors.local.start import start, write_state
from flashblocks.execution.block.genesis import default_genesis

GENESIS = default_genesis(timestamp=1_800_000_000)


@pytest.fixture(autouse=True)
def run_root(monkeypatch: pytest.MonkeyPatch) -> Path:
    root = Path(f"/tmp/fbs{os.getpid()}")
    monkeypatch.setenv(ROOT_VARIABLE, str(root))
    return root


def start_second_cluster(data_dir: Path, **options: object) -> None:
    start(ClusterOptions(name="second", groups=1, **options), data_dir, 1_800_000_000)  # type: ignore[arg-type]


def test_rejects_locked_data_directory_and_names_its_cluster(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "data")
    (tmp_path / "data").mkdir()
    claim = claim_name("first")
    data_lock = lock_data_directory(tmp_path / "data")
    assert data_lock is not None
    try:
        write_state(claim, tmp_path / "data", False, [])
        for path in (tmp_path / "data", tmp_path / "link"):
            with pytest.raises(
                DirectoryInUse, match="is in use by the cluster first; stop it with: flashblocks down --name first"
            ):
                start_second_cluster(path)
        claim.directory.remove()  # the lock is still held, as by a cluster with a different run root
        with pytest.raises(DirectoryInUse, match="is in use by a cluster of another user"):
            start_second_cluster(tmp_path / "data")
    finally:
        claim.release()
        os.close(data_lock)
    assert list((tmp_path / "data").iterdir()) == []
    data_lock = lock_data_directory(tmp_path / "data")
    assert data_lock is not None
    os.close(data_lock)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"seats": {"op-node": ["./no-op-node"]}}, "--op-node ./no-op-node: program not found"),
        ({"seats": {"fallback-el": [f"0={__file__}"]}}, "or not executable"),
        ({"host": "192.0.2.1"}, "--host 192.0.2.1: this machine has no such address"),
        ({"upgrades": {"lagoon": 5, "karst": 9}}, "Lagoon cannot begin before Karst"),
    ],
)
def test_invalid_options_leave_no_files(options: dict[str, object], text: str, tmp_path: Path, run_root: Path) -> None:
    with pytest.raises((OptionsError, ChainMismatch), match=text):
        start_second_cluster(tmp_path / "data", **options)
    assert not (tmp_path / "data").exists() and not run_root.exists()


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("gasLimit", "plenty", "gasLimit: expected a non-negative integer"),
        ("config", {**GENESIS["config"], "holoceneTime": None}, "Holocene or later"),
        ("alloc", {"0x" + "ab" * 20: {"balance": -1}}, "alloc.0x(ab)+.balance: expected a non-negative integer"),
        ("extraData", "0xno", "extraData: expected hexadecimal digits"),
    ],
)
def test_rejected_genesis_leaves_no_files(name: str, value: object, text: str, tmp_path: Path) -> None:
    file = tmp_path / "own.json"
    file.write_text(json.dumps({**GENESIS, name: value}))
    with pytest.raises((OptionsError, ChainMismatch), match=text):
        prepare_data_directory(tmp_path / "data", ClusterOptions(), 1_800_000_000, read_custom_genesis(file, None))
    assert not (tmp_path / "data").exists()


def test_rejects_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_disk_space(tmp_path / "not" / "there")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=12_000_000))
    with pytest.raises(OptionsError, match="12 MB are free, 500 MB are needed"):
        check_disk_space(tmp_path / "not" / "there")


def test_accepts_every_local_address() -> None:
    for host in ("127.0.0.1", "0.0.0.0", "localhost"):
        check_host(host)
