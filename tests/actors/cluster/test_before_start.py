"""What can be wrong is found before anything is started or written."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.before_start import DirectoryInUse, check_host, check_space, hold_directory
from flashblocks.actors.cluster.data_directory import ChainMismatch, prepare, read_own
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim
from flashblocks.actors.cluster.start import start, write_state
from flashblocks.execution.block.genesis import default_genesis
from tests.wire.test_files import to_plain_json

GENESIS = default_genesis(timestamp=1_800_000_000)


@pytest.fixture(autouse=True)
def run_root(monkeypatch: pytest.MonkeyPatch) -> Path:
    root = Path(f"/tmp/fbs{os.getpid()}")
    monkeypatch.setenv(ROOT_VARIABLE, str(root))
    return root


def begin(data_dir: Path, **options: object) -> None:
    start(ClusterOptions(name="second", groups=1, **options), data_dir, 1_800_000_000)  # type: ignore[arg-type]


def test_a_data_directory_in_use_is_refused_by_the_name_of_who_uses_it(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "data")
    (tmp_path / "data").mkdir()
    taken = claim("first")
    held = hold_directory(tmp_path / "data")
    assert held is not None
    try:
        write_state(taken, tmp_path / "data", False, [])
        for path in (tmp_path / "data", tmp_path / "link"):
            with pytest.raises(DirectoryInUse, match="is in use by the cluster first: flashblocks down --name first"):
                begin(path)
        taken.directory.remove()  # its files are gone, it lives: somebody with another run root
        with pytest.raises(DirectoryInUse, match="is in use by a cluster of somebody else's"):
            begin(tmp_path / "data")
    finally:
        taken.release()
        os.close(held)
    assert list((tmp_path / "data").iterdir()) == []
    held = hold_directory(tmp_path / "data")
    assert held is not None
    os.close(held)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"seats": {"op-node": ["./no-op-node"]}}, "--op-node ./no-op-node: there is no such program"),
        ({"seats": {"fallback-el": [f"0={__file__}"]}}, "or it may not be run"),
        ({"host": "192.0.2.1"}, "--host 192.0.2.1: this machine has no such address"),
        ({"upgrades": {"lagoon": 5, "karst": 9}}, "Lagoon cannot begin before Karst"),
    ],
)
def test_a_start_that_cannot_work_leaves_nothing(
    options: dict[str, object], text: str, tmp_path: Path, run_root: Path
) -> None:
    with pytest.raises((OptionsError, ChainMismatch), match=text):
        begin(tmp_path / "data", **options)
    assert not (tmp_path / "data").exists() and not run_root.exists()


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("gasLimit", "plenty", "gasLimit: a whole number is needed"),
        ("config", {**GENESIS["config"], "holoceneTime": None}, "Holocene or later"),
        ("alloc", {"0x" + "ab" * 20: {"balance": -1}}, "alloc.0x(ab)+.balance: a whole number"),
        ("extraData", "0xno", "extraData: hexadecimal digits are needed"),
    ],
)
def test_a_refused_genesis_leaves_nothing(name: str, value: object, text: str, tmp_path: Path) -> None:
    file = tmp_path / "own.json"
    file.write_text(to_plain_json({**GENESIS, name: value}))
    with pytest.raises((OptionsError, ChainMismatch), match=text):
        prepare(tmp_path / "data", ClusterOptions(), 1_800_000_000, read_own(file, None))
    assert not (tmp_path / "data").exists()


def test_a_full_disk_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_space(tmp_path / "not" / "there")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=12_000_000))
    with pytest.raises(OptionsError, match="12 MB are free, 500 MB are needed"):
        check_space(tmp_path / "not" / "there")


def test_every_address_of_this_machine_will_do() -> None:
    for host in ("127.0.0.1", "0.0.0.0", "localhost"):
        check_host(host)
