"""The run directory has one owner at a time, is private, and is cleaned up after a crash."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.run_directory import (
    MARKER_VARIABLE,
    ROOT_VARIABLE,
    AlreadyRunning,
    RunDirectory,
    RunState,
    all_runs,
    claim_name,
    clean_after_crash,
    ports_of_running_clusters,
)


@pytest.fixture(autouse=True)
def root(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    path = Path(f"/tmp/fbr{os.getpid()}")
    monkeypatch.setenv(ROOT_VARIABLE, str(path))
    yield path
    for run in list(all_runs()):
        run.remove()
    assert not path.exists()


def write_state(directory: RunDirectory, marker: str = "m", ports: tuple[int, ...] = ()) -> None:
    state = RunState(
        name=directory.name,
        marker=marker,
        supervisor_pid=0,
        started_at=0.0,
        data_dir="/nowhere",
        temporary_data=False,
        ports=ports,
    )
    directory.state.write_bytes(msgspec.json.encode(state))


@pytest.mark.extended
def test_a_claim_is_held_until_it_is_released() -> None:
    first = claim_name("one")
    assert first.directory.is_running()
    with pytest.raises(AlreadyRunning, match="flashblocks down --name one"):
        claim_name("one")
    first.release()
    assert not first.directory.is_running()
    claim_name("one").release()


def test_directory_is_private_and_removed_with_its_root(root: Path) -> None:
    claim = claim_name("one")
    assert root.stat().st_mode & 0o777 == 0o700
    assert claim.directory.path.stat().st_mode & 0o777 == 0o700
    claim.directory.remove()
    claim.release()
    assert not root.exists()


def test_rejects_world_writable_root(root: Path) -> None:
    root.mkdir(mode=0o700)
    root.chmod(0o777)
    with pytest.raises(PermissionError, match="mode 0700"):
        claim_name("one")
    root.chmod(0o700)
    root.rmdir()


def test_rejects_path_too_long_for_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, "/tmp/" + "x" * 60)
    with pytest.raises(PermissionError, match=f"set {ROOT_VARIABLE} to a shorter directory"):
        claim_name("one")


def test_next_claim_cleans_up_after_crash() -> None:
    first = claim_name("one")
    write_state(first.directory, marker="left-behind")
    (first.directory.path / "r").mkdir()
    (first.directory.path / "r" / "file").write_text("x")
    environment = {**os.environ, MARKER_VARIABLE: "left-behind"}
    with subprocess.Popen([sys.executable, "-c", "input()"], env=environment, stdin=subprocess.PIPE) as orphan:
        first.release()  # as the kernel does when the supervisor dies
        second = claim_name("one")
        assert orphan.wait() == -9
    assert sorted(path.name for path in second.directory.path.iterdir()) == [".flashblocks-run-one", "lock"]
    second.release()


def test_cleanup_ignores_running_cluster() -> None:
    claim = claim_name("one")
    write_state(claim.directory)
    assert clean_after_crash(claim.directory) == 0
    assert claim.directory.state.exists()
    claim.release()


def test_cleanup_removes_dead_cluster_and_ignores_unknown_one() -> None:
    claim = claim_name("one")
    claim.release()
    clean_after_crash(claim.directory)
    assert not claim.directory.path.exists()
    assert clean_after_crash(RunDirectory("never")) == 0


def test_only_running_clusters_reserve_ports() -> None:
    one = claim_name("one")
    two = claim_name("two")
    write_state(one.directory, ports=(1, 2))
    write_state(two.directory, ports=(3,))
    assert ports_of_running_clusters() == {1, 2, 3}
    two.release()
    assert ports_of_running_clusters() == {1, 2}
    one.release()


def test_truncated_state_file_reads_as_none() -> None:
    claim = claim_name("one")
    claim.directory.state.write_bytes(b'{"name":')
    assert claim.directory.read_state() is None
    claim.release()
