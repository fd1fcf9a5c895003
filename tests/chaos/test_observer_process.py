"""The observers' process records while its parent cannot run, ends with it, and says why it has failed."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import psutil
import pytest

from flashblocks.actors.cluster.undo import Undo, remove_paths
from flashblocks.chaos.history import ConnectionChanged
from flashblocks.chaos.observer_process import ObserverProcess, Plan, ScheduledLift
from tests.support.endpoints import make_endpoints, write_endpoints
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

PARENT = """
import os, signal, sys
from pathlib import Path
from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.chaos.observer_process import ObserverProcess, Plan

signal.signal(signal.SIGINT, lambda *_: None)
os.environ["HOME"] = "/nonexistent"
observers = ObserverProcess()
observers.begin(Plan(read_endpoints(Path(sys.argv[1])), {}, tps=0))
os.fork()
sys.stdin.read()
"""
INJECTOR = """
import asyncio, os, sys
from pathlib import Path
from flashblocks.actors.cluster.fault_holder import ask_holder

os.environ["HOME"] = "/nonexistent"
asyncio.run(ask_holder(Path(sys.argv[1]), 1, "prepare", {"name": "hang", "arguments": {"actor_names": []}}))
assert asyncio.run(ask_holder(Path(sys.argv[1]), 1, "lift", {}))
"""


@pytest.fixture
def proxy():
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        yield server


def streams(proxy):
    return [f"ws://127.0.0.1:{proxy.getsockname()[1]}/ws"]


def find_observers(parent):
    (found,) = (each for each in parent.children() if each.cmdline()[-1:] == [ObserverProcess.__module__])
    return found


def install_for_user(home):
    """Return an interpreter that finds the packages only through `home`, as after ``pip install --user``."""
    packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": home / ".local"}))
    packages.mkdir(parents=True)
    (packages / "packages.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
    return Path(sys.executable).resolve()


def has_ended(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def test_process_outlasts_the_terminals_signals_but_not_its_parent(proxy, tmp_path):
    python = install_for_user(tmp_path)
    command = [python, "-P", "-c", PARENT, write_endpoints(tmp_path / "endpoints.json", stream=streams(proxy))]
    with subprocess.Popen(command, env={"HOME": tmp_path}, stdin=subprocess.PIPE, start_new_session=True) as parent:
        try:
            proxy.accept()[0].close()
            observers = find_observers(psutil.Process(parent.pid))
            assert observers.cmdline()[1:] == ["-P", "-m", ObserverProcess.__module__]
            os.killpg(parent.pid, signal.SIGINT)
            os.killpg(parent.pid, signal.SIGSTOP)
            for _ in range(4):  # two subscribers, which reconnect
                proxy.accept()[0].close()
            parent.kill()
            wait_until(lambda: has_ended(observers), "the process has ended, although its parent's fork has not")
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


def test_holder_of_a_fault_also_starts_after_a_change_of_home(tmp_path):
    path = write_endpoints(tmp_path / "endpoints.json")
    subprocess.run([install_for_user(tmp_path), "-P", "-c", INJECTOR, path], env={"HOME": tmp_path}, check=True)


def test_overdue_fault_is_lifted_unless_that_was_cancelled(tmp_path):
    cancelled, overdue = tmp_path / "cancelled", tmp_path / "overdue"
    observers = ObserverProcess()
    observers.begin(Plan(make_endpoints(), {}, tps=0))
    with contextlib.ExitStack() as stack:
        stack.callback(observers.stop)
        for run, path in enumerate((cancelled, overdue)):
            path.touch()
            undo = Undo()
            undo.arm(remove_paths, [str(path)])
            stack.callback(undo.dismiss)
            observers.schedule(ScheduledLift(run, undo.armed_call, time.time() + 1))
            observers.schedule(ScheduledLift(0))
        (lifted,) = wait_until(observers.read)
    assert (lifted.run, cancelled.exists(), overdue.exists()) == (1, True, False)


def test_killed_process_is_a_failure_and_its_events_remain(proxy):
    observers = ObserverProcess()
    try:
        observers.begin(Plan(make_endpoints(stream=streams(proxy)), {}, tps=0))
        for _ in range(3):
            proxy.accept()[0].close()
        assert not observers.failure()
        process = find_observers(psutil.Process())
        process.kill()
        wait_until(lambda: has_ended(process) and process.num_threads() == 1)
    finally:
        observers.stop()
    assert "was killed by signal 9, so the chain was not checked" in observers.failure()
    assert {type(event) for event in observers.read()} == {ConnectionChanged}
