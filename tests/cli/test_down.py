"""`down`, `up` and `status` under a run root that other programs use too."""

import fcntl
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name, running_clusters
from flashblocks.actors.local.start import start, write_state
from flashblocks.cli.main import main

OTHERS = ("notes", ".ssh", "default", "locked", "stateful", "copy", "link", "linked")


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("HOME", str(tmp_path))
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as name:  # short enough for a socket's path
        monkeypatch.setenv(ROOT_VARIABLE, name)
        yield Path(name)


def crash(name: str, *, has_state: bool = True) -> RunDirectory:
    claim = claim_name(name)
    if has_state:
        write_state(claim, claim.directory.temporary_data, True, ())
    claim.release()
    return claim.directory


def read_tree(*roots: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for root in roots for path in root.rglob("*")}


@pytest.fixture
def others(root: Path, tmp_path: Path) -> Iterator[None]:
    """Fill the root with directories that are not ours, and check afterwards that nothing has changed."""
    files = {"notes/thesis.txt": "x", ".ssh/id": "x", "default/a": "x", "locked/lock": "", "stateful/state.json": "{}"}
    for name, text in files.items():
        (root / name).parent.mkdir(mode=0o700)
        (root / name).write_text(text)
    (root / "empty").mkdir()
    elsewhere = Path(shutil.move(crash("linked").path, tmp_path))
    shutil.copytree(elsewhere, root / "copy")
    (root / "linked").symlink_to(elsewhere)
    (root / "link").symlink_to(root / "notes")
    before = read_tree(root, elsewhere)
    with (root / "locked" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    assert read_tree(root, elsewhere) == before


@pytest.mark.usefixtures("others")
def test_other_directories_are_no_clusters(capsys: pytest.CaptureFixture[str]) -> None:
    assert running_clusters() == {}
    for words in ([], ["--all"]):
        assert main(["down", *words]) == 0
        assert capsys.readouterr().out.startswith("nothing is running")
    for name in ("notes", "locked", "linked"):
        assert main(["down", "--name", name]) == 0
        assert capsys.readouterr().out.splitlines()[0] == f"{name}: was not running"
    for name in OTHERS:
        RunDirectory(name).remove()


@pytest.mark.usefixtures("others")
def test_name_of_another_directory_is_refused() -> None:
    for name in OTHERS:
        with pytest.raises(PermissionError, match="choose another --name"):
            claim_name(name)


@pytest.mark.usefixtures("others")
@pytest.mark.parametrize("kind", ["while running", "during its start", "of a release without the record file"])
def test_crashed_cluster_is_cleaned_up_among_them(capsys: pytest.CaptureFixture[str], kind: str) -> None:
    directory = crash("shop", has_state=kind != "during its start")
    if "release" in kind:
        directory.record.unlink()
    assert main(["down"]) == 0
    assert capsys.readouterr().out == "shop: was not running; cleaned up after a crash\n"


def test_empty_root_of_the_user_stays(root: Path) -> None:
    crash("shop")
    assert main(["down"]) == 0
    assert list(root.iterdir()) == []


def test_stored_chain_is_refused_in_the_run_directory(root: Path) -> None:
    with pytest.raises(OptionsError, match="which `down` deletes"):
        start(ClusterOptions(name="shop"), root / "shop" / "chain", 0)
    assert list(root.iterdir()) == []
