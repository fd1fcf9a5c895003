"""The files of a run directory come back after a cleaner has deleted some or all of them."""

import fcntl
import os
import select
import shutil
import socket
import subprocess
import tempfile
from contextlib import closing

import pytest

from flashblocks.actors.cluster.ray_actor import WAKE_PIPE, create_wake_pipe, format_pid_file, wake_actors
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.hosts.signalling import has_ended
from flashblocks.actors.local.run_files import RunFileKeeper
from flashblocks.wire.durable import write_file


@pytest.fixture
def directory(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # socket paths are limited
        monkeypatch.setenv(ROOT_VARIABLE, f"{short}/root")
        found = RunDirectory("one")
        found.pid_dir.mkdir(parents=True)
        found.state.write_text("first")
        create_wake_pipe(found.pid_dir)
        yield found


@pytest.fixture
def keeper(directory):
    with closing(RunFileKeeper(directory)) as found:
        assert not found.restore()
        yield found


def test_restores_the_latest_content_and_the_mode(directory, keeper):
    write_file(directory.state, b"second", durable=False)
    directory.state.chmod(0o700)
    assert not keeper.restore()
    for _ in range(2):
        directory.state.unlink()
        assert keeper.restore()
        assert directory.state.read_text() == "second"
        assert directory.state.stat().st_mode & 0o777 == 0o700
    assert not keeper.restore()


def test_a_deleted_socket_accepts_connections_again(directory, keeper):
    with socket.create_server(str(directory.requests), family=socket.AF_UNIX):
        keeper.restore()
        for _ in range(2):
            shutil.rmtree(directory.path.parent)
            assert keeper.restore()
            with socket.socket(socket.AF_UNIX) as client:
                assert client.connect_ex(str(directory.requests)) == 0


def test_directories_that_a_component_recreated_become_private(directory, keeper):
    shutil.rmtree(directory.path.parent)
    (directory.temporary_data / "logs").mkdir(parents=True)
    assert keeper.restore()
    assert [path.stat().st_mode & 0o777 for path in (directory.path.parent, directory.path)] == [0o700, 0o700]


def test_a_restored_pipe_wakes_the_actors_and_then_stays_removed(directory, keeper):
    with open(os.open(directory.pid_dir / WAKE_PIPE, os.O_RDONLY | os.O_NONBLOCK)) as sleeper:
        hangup = select.poll()
        hangup.register(sleeper)
        shutil.rmtree(directory.path)
        assert keeper.restore()
        assert not hangup.poll(0)
        assert wake_actors(directory.pid_dir)
        assert hangup.poll(0)
    assert not keeper.restore()
    assert not wake_actors(directory.pid_dir)


def test_only_the_pid_file_of_a_running_component_is_restored(directory, keeper):
    running, stopped, error = (directory.pid_dir / name for name in ("a.builder", "b.builder", "b.builder.why"))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        stopped.write_text(format_pid_file(process.pid, True))
    running.write_text(format_pid_file(os.getpid(), True))
    error.write_text("cannot start: the port is in use")
    assert not keeper.restore()
    stopped.unlink()
    error.unlink()
    assert not keeper.restore()
    shutil.rmtree(directory.pid_dir)
    assert keeper.restore()
    assert list(directory.pid_dir.glob("*.*")) == [running]
    assert not has_ended(directory.pid_dir, os.getpid())


def test_holds_the_lock_that_systemd_tmpfiles_respects(directory, keeper):
    descriptor = os.open(directory.path, os.O_RDONLY)
    try:
        with pytest.raises(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(descriptor)
