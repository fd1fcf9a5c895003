"""xdist's workers and separate jobs take turns on a running cluster."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import RunDirectory
from tests.chaos.shared_cluster import NAME, shared_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

PYTEST = [
    *(sys.executable, "-m", "pytest", "-q", f"--flashblocks-cluster={NAME}", "--disable-plugin-autoload"),
    *("-p", "flashblocks", "-p", "xdist", "-p", "timeout"),
]
CONFTEST = "from tests.chaos.shared_cluster import use_scripted_cluster\n\nuse_scripted_cluster()\n"
HEADER = """
import contextlib, os, pathlib, subprocess, sys, threading, time

import pytest

from flashblocks.chaos.api import connect
from tests.chaos.scripted_cluster import NotedFault
from tests.chaos.shared_cluster import UNHEALTHY


@contextlib.contextmanager
def alone():
    os.mkdir("in-use")
    time.sleep(0.2)
    yield
    os.rmdir("in-use")
"""
EVERY_TEST = """
@pytest.mark.parametrize("number", range(4))
def test_fixture(flashblocks, number):
    with alone():
        assert not UNHEALTHY.exists()
        flashblocks.inject(NotedFault())
        UNHEALTHY.touch()
        threading.Timer(0.3, UNHEALTHY.unlink).start()


@pytest.mark.parametrize("number", range(4))
def test_own_connection(number):
    with connect(), alone():
        assert not UNHEALTHY.exists()


def test_subprocess(flashblocks):
    code = "import conftest, flashblocks.chaos.api as api\\nwith api.connect() as chain: chain.take_turn('a drill')"
    with alone(), connect():
        subprocess.run([sys.executable, "-c", code], check=True)
"""
LASTING_FIXTURE = """
@pytest.fixture(scope="{scope}")
def state(flashblocks):
    with alone():
        yield


@pytest.mark.parametrize("number", range(6))
def test_state(state, number):
    time.sleep(0.1)
"""
HOLDER = """
def test_holds(flashblocks):
    pathlib.Path("held").touch()
    while not os.path.exists("release"):
        time.sleep(0.05)
"""
WAITER = """
def test_needs_no_cluster():
    pass


def test_waits(flashblocks):
    assert os.path.exists("release")
"""


@pytest.fixture(autouse=True)
def cluster(tmp_path, monkeypatch):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    with shared_cluster(monkeypatch, tmp_path):
        yield


@pytest.mark.parametrize(
    ("tests", "passed"),
    [(EVERY_TEST, 9), (LASTING_FIXTURE.format(scope="module"), 6), (LASTING_FIXTURE.format(scope="session"), 6)],
    ids=["tests", "module", "session"],
)
def test_workers_take_turns(tests, passed):
    Path("test_app.py").write_text(HEADER + tests)
    done = subprocess.run([*PYTEST, "-n", "2"], capture_output=True, text=True, check=False)
    assert done.returncode == 0 and f"{passed} passed" in done.stdout, done.stdout + done.stderr
    assert not any(RunDirectory(NAME).turns.iterdir())


def test_ctrl_c_ends_the_wait_of_a_fixture():
    Path("test_app.py").write_text(HEADER + LASTING_FIXTURE.format(scope="session"))
    with Path("conftest.py").open("a") as file:  # a background job ignores SIGINT
        file.write("import signal\nsignal.signal(signal.SIGINT, signal.default_int_handler)\n")
    Path("test_holder.py").write_text(HEADER + HOLDER)
    with subprocess.Popen([*PYTEST, "test_holder.py"], stdout=subprocess.DEVNULL):
        try:
            wait_until(Path("held").exists, wait_s_max=100)
            with subprocess.Popen([*PYTEST, "test_app.py"], stderr=subprocess.PIPE, text=True) as waiter:
                assert any("waiting for" in line for line in waiter.stderr)
                waiter.send_signal(signal.SIGINT)
                assert waiter.wait() == pytest.ExitCode.INTERRUPTED and not waiter.stderr.read()
            assert len(list(RunDirectory(NAME).turns.iterdir())) == 1
        finally:
            Path("release").touch()


def test_job_says_whom_it_waits_for_and_the_wait_is_no_timeout():
    Path("test_holder.py").write_text(HEADER + HOLDER)
    Path("test_waiter.py").write_text(HEADER + WAITER)
    # The signal would arrive during the wait if the timer still ran.
    Path("conftest.py").write_text(
        f"{CONFTEST}import signal\nfrom flashblocks.chaos import turns\n\nread = turns.Turn._read_others\n"
        "turns.Turn._read_others = lambda self: read(self) if not signal.getitimer(signal.ITIMER_REAL)[0] else 1 / 0\n"
    )
    with subprocess.Popen([*PYTEST, "test_holder.py"], stdout=subprocess.DEVNULL) as holder:
        try:
            wait_until(Path("held").exists, wait_s_max=100)
            command = [*PYTEST, "--timeout=100", "test_waiter.py"]
            with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as waiter:
                said = next((line for line in waiter.stderr if line.strip()), "")
                Path("release").touch()
                assert "2 passed" in waiter.communicate()[0]
            assert f"waiting for pytest's test_holder.py::test_holds (pid {holder.pid})" in said
        finally:
            Path("release").touch()
    assert holder.returncode == 0
