"""The reaper kills every process that its command leaves behind, even daemonized ones, and removes files."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster import reaper
from tests.support.waiting import wait_until

MARKER = f"FLASHBLOCKS_RUN=reaper-test-{os.getpid()}"  # one test kills every process on the machine that has it

# Leaves an orphan in its own session and prints the orphan's pid.
ORPHAN_SCRIPT = """
import os, subprocess, sys
middle = "import subprocess, sys; print(subprocess.Popen(['sleep', '600'], start_new_session=True).pid, flush=True)"
subprocess.run([sys.executable, "-c", middle], check=True)
{last}
"""


def start_reaper(tmp_path: Path, last: str, removed: list[Path]) -> subprocess.Popen[bytes]:
    lock = os.open(tmp_path / "lock", os.O_CREAT | os.O_RDWR)
    alive = os.open(os.devnull, os.O_RDONLY)
    command = [sys.executable, "-I", "-S", reaper.__file__, "--lock", str(lock), "--alive", str(alive)]
    for path in removed:
        command += ["--remove", str(path)]
    command += ["--", sys.executable, "-c", ORPHAN_SCRIPT.format(last=last)]
    name, _, value = MARKER.partition("=")
    process = subprocess.Popen(command, pass_fds=(lock, alive), stdout=subprocess.PIPE, env={**os.environ, name: value})
    os.close(lock)
    os.close(alive)
    return process


@pytest.mark.extended
@pytest.mark.parametrize(
    ("last", "status"), [("sys.exit(7)", 7), ("os.kill(os.getpid(), 9)", 128 + 9)], ids=["exits", "is killed"]
)
def test_kills_orphans_and_removes_paths_after_command_exits(tmp_path: Path, last: str, status: int) -> None:
    root = tmp_path / "root"
    run = root / "run"
    run.mkdir(parents=True)
    (root / reaper.ROOT_RECORD).touch()
    (run / "file").write_text("x")
    extra = tmp_path / "endpoints.json"
    extra.write_text("{}")
    with start_reaper(tmp_path, last, [extra, run]) as process:
        assert process.stdout is not None
        escaped = int(process.stdout.readline())
        assert process.wait() == status
    assert not os.path.exists(f"/proc/{escaped}")
    assert not root.exists()
    assert not extra.exists()


def test_finds_and_kills_marked_processes() -> None:
    name, _, value = MARKER.partition("=")
    with subprocess.Popen(["sleep", "600"], env={**os.environ, name: value}) as process:
        # Between fork and exec, the child still has this process's environment.
        wait_until(lambda: process.pid in reaper.marked_processes(MARKER), "the child has its own environment")
        assert reaper.kill_marked_processes(MARKER) == 1
        assert process.wait() == -9
    assert reaper.marked_processes(MARKER) == []


def test_keeps_root_that_contains_another_run(tmp_path: Path) -> None:
    root = tmp_path / "root"
    (root / "one").mkdir(parents=True)
    (root / "two").mkdir()
    (root / reaper.ROOT_RECORD).touch()
    reaper.remove_path(str(root / "one"))
    assert sorted(path.name for path in root.iterdir()) == [reaper.ROOT_RECORD, "two"]
    reaper.remove_path(str(root / "two"))
    assert not root.exists()


def test_removing_missing_path_succeeds(tmp_path: Path) -> None:
    reaper.remove_path(str(tmp_path / "nothing"))
