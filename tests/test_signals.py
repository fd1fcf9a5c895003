"""Every signal of the source goes through `signal_process`, which checks the identity of its process."""

import ast
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster import reaper
from flashblocks.actors.cluster.reaper import identify_process, signal_found, signal_process

ROOT = Path(__file__).parents[1]
PACKAGES = ("actors", "chaos", "cli", "flashblocks", "raft", "scripts", "tracing")
SIMULATOR = ROOT / "chaos" / "simulation"  # its processes are objects
BY_NUMBER = ("os.kill", "os.killpg", "signal.pidfd_send_signal", "signal.pthread_kill")
BY_HANDLE = ("kill", "terminate", "send_signal")
PROGRAMS = ("kill", "pkill", "killall", "fuser")
SENDER = ("actors/cluster/reaper.py", "os.kill")
CHILDREN = {
    ("actors/external/actor.py", "self._process"),
    ("actors/hosts/start.py", "self._process"),
    ("actors/local/fast_start/preloaded_workers.py", "self._process"),
    ("actors/operations/backup_source.py", "process"),
    ("actors/operations/cluster.py", "process"),
    ("chaos/observer_process.py", "self._process"),
    ("chaos/operations/shell.py", "process"),
    ("cli/install/steps.py", "process"),
    ("cli/page/drill_runner.py", "process"),
    ("cli/pytest_plugin/__init__.py", "up"),
}
"""The handles of a process's own children. A handle sends nothing once its child is reaped, and the pid is free."""
NO_PROCESSES = (
    "ray",
    "self",
    "chain",
    "cluster",
    "command",
    "self._ray.ClusterActors(self._spec)",
    "ray_cluster.ClusterActors(spec)",
)
"""Objects with a method of such a name that ends an actor through Ray, or that leads to `signal_process`."""


def find_senders(source: str) -> Iterator[str]:
    """Yield each function that signals by number, each object whose method may signal, and each such program."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute() if ast.unparse(node) in BY_NUMBER:
                yield ast.unparse(node)
            case ast.Attribute(value, name) if name in BY_HANDLE and ast.unparse(value) not in NO_PROCESSES:
                yield ast.unparse(value)
            case ast.ImportFrom(module, names):
                yield from (name for each in names if (name := f"{module}.{each.name}") in BY_NUMBER)
            case ast.List([ast.Constant(program), *_]) if program in PROGRAMS:
                yield str(program)


def test_no_other_source_sends_signals() -> None:
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py") if SIMULATOR not in path.parents]
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in paths}
    found = [
        (name, sender)
        for name, source in sources.items()
        if any(word in source for word in (*BY_HANDLE, *PROGRAMS))
        for sender in find_senders(source)
    ]
    assert set(found) == {SENDER, *CHILDREN}, "send signals with flashblocks.actors.cluster.reaper.signal_process"
    assert found.count(SENDER) == 1


@pytest.mark.parametrize(
    "source",
    ["os.kill(1, 9)", "map(os.killpg, a, b)", "from os import kill", "psutil.Process(1).kill()", "run(['pkill', 'x'])"],
)
def test_a_sender_is_found(source: str) -> None:
    assert list(find_senders(source))


@pytest.fixture(params=["pidfd", "without pidfd"])
def sleeper(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    if request.param != "pidfd":
        monkeypatch.setattr(reaper, "SYS_PIDFD_OPEN", -1)
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as process:
        yield process
        process.kill()


@pytest.mark.parametrize("with_group", [False, True])
def test_only_the_identified_process_is_signalled(sleeper: subprocess.Popen[bytes], with_group: bool) -> None:
    identity = identify_process(sleeper.pid)
    descriptors = os.listdir("/proc/self/fd")
    for other in (f"{sleeper.pid}:1", f"{sleeper.pid}:"):
        assert not signal_process(other, signal.SIGKILL, with_group=with_group)
    assert signal_process(identity, signal.SIGTERM, with_group=with_group)
    assert sleeper.wait() == -signal.SIGTERM
    assert not signal_process(identity, 0, with_group=with_group)
    assert len(os.listdir("/proc/self/fd")) <= len(descriptors)


@pytest.mark.parametrize("pid", [0, -1])
def test_numbers_that_mean_many_processes_identify_none(pid: int) -> None:
    assert not signal_process(identify_process(pid), 0)


def test_a_process_that_only_one_search_finds_is_not_signalled(sleeper: subprocess.Popen[bytes]) -> None:
    for results in ([[sleeper.pid], []], [[], [sleeper.pid]]):
        assert signal_found(results.pop, signal.SIGKILL) == []
    assert signal_found(lambda: [sleeper.pid], signal.SIGTERM) == [sleeper.pid]
    assert sleeper.wait() == -signal.SIGTERM
