"""A cleanup runs once its owner has ended, however that happens."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from flashblocks.actors.cluster.reaper import descendants
from flashblocks.actors.cluster.undo import Undo, finally_run, remove_paths
from tests.support.waiting import wait_until

OWNER = """
import os, sys
from flashblocks.actors.cluster.undo import Undo, remove_paths
undo, dismissed = Undo(), Undo()
dismissed.arm(remove_paths, ["dismissed"])
dismissed.dismiss()
undo.arm(remove_paths, ["replaced"])
undo.arm(remove_paths, ["a 'fault'\\\\n"])
"""


@contextmanager
def owner(directory, then):
    """Yield a process that has armed a cleanup, and the file which that removes."""
    files = [directory / name for name in ("a 'fault'\\n", "dismissed", "replaced")]
    for each in files:
        each.touch()
    command = [sys.executable, "-c", OWNER + then]
    with subprocess.Popen(
        command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            assert process.stdout.readline() == b"armed\n"
            assert files[0].exists()
            yield process, files[0]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert files[1].exists() and files[2].exists()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, None])
def test_cleanup_runs_after_a_signal_to_the_process_group_or_os_exit(tmp_path, number):
    with owner(tmp_path, "print('armed', flush=True); sys.stdin.read(); os._exit(1)") as (process, fault):
        assert not descendants(process.pid), "killing the process tree would kill the guard"
        if number is not None:
            os.killpg(process.pid, number)
        process.stdin.close()
        wait_until(lambda: not fault.exists())


def test_guard_does_not_hold_the_owners_output(tmp_path):
    with owner(tmp_path, "print('armed', flush=True); os.close(1); sys.stdin.read()") as (process, fault):
        assert process.stdout.read() == b""
        assert fault.exists()


def test_forked_child_neither_runs_nor_delays_the_cleanup(tmp_path):
    then = "if not os.fork():\n undo.run(); print('armed', flush=True)\nos.read(0, 1)"
    with owner(tmp_path, then) as (process, fault):
        process.kill()
        wait_until(lambda: not fault.exists())


def test_cleanup_runs_at_the_end_of_its_block(tmp_path):
    with finally_run(remove_paths, [str(tmp_path / "tree"), str(tmp_path / "missing")]):
        (tmp_path / "tree" / "branch").mkdir(parents=True)
    assert not list(tmp_path.iterdir())


def test_guard_repeats_a_cleanup_that_is_interrupted(tmp_path, monkeypatch):
    (tmp_path / "fault").mkdir()
    undo = Undo()
    undo.arm(remove_paths, [str(tmp_path / "fault")])
    monkeypatch.setattr("shutil.rmtree", lambda *_, **__: signal.default_int_handler(signal.SIGINT, None))
    with pytest.raises(KeyboardInterrupt):
        undo.run()
    monkeypatch.undo()
    wait_until(lambda: not (tmp_path / "fault").exists())


def test_cleanup_runs_after_the_owners_directory_was_deleted(tmp_path):
    (checkout := tmp_path / "checkout").mkdir()
    (fault := tmp_path / "fault").touch()
    code = f"import os, {Undo.__module__} as u; u.Undo().arm(u.remove_paths, [{str(fault)!r}]); os.rmdir(os.getcwd())"
    python = os.path.relpath(sys.executable, checkout)
    subprocess.run([python, "-c", code], cwd=checkout, env={**os.environ, "PYTHONPATH": "lib"}, check=True)
    wait_until(lambda: not fault.exists())
