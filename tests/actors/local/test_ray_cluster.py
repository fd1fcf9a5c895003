"""Real Ray with tiny components: startup, restart after a kill, and complete cleanup."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.actors.cluster import reaper
from flashblocks.actors.cluster.run_directory import (
    MARKER_VARIABLE,
    ROOT_VARIABLE,
    AlreadyRunning,
    RunDirectory,
    claim_name,
    ports_of_running_clusters,
)
from flashblocks.actors.local.start import LocalClusterHandle, stop
from flashblocks.cli.discovery import find_cluster
from flashblocks.cli.main import main
from tests.actors.local import ray_user
from tests.actors.local.tiny_cluster import start_tiny_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]
WAIT_S_MAX = 100.0
RAY_WITHOUT_A_PATCHED_FUNCTION = """
import sys
if "flashblocks.actors.local.supervisor" in sys.orig_argv:
    from ray._private.node import Node
    start_monitor = Node.start_monitor
    del Node.start_monitor
    initialize = Node.__init__

    def initialize_with_monitor(node, *arguments, **options):
        node.start_monitor = lambda: start_monitor(node)
        initialize(node, *arguments, **options)

    Node.__init__ = initialize_with_monitor
"""


@pytest.fixture(autouse=True)
def run_root(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A private run root with a short path, because Ray's socket paths are limited to 107 bytes."""
    root = Path(f"/tmp/fbt{os.getpid()}")
    monkeypatch.setenv(ROOT_VARIABLE, str(root))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "component"))
    yield root
    if root.exists():
        for directory in root.iterdir():
            stop(RunDirectory(directory.name))
    assert not root.exists(), list(root.iterdir())


def events(directory: RunDirectory) -> list[dict[str, Any]]:
    try:
        return [orjson.loads(line) for line in directory.progress.read_bytes().splitlines()]
    except OSError, orjson.JSONDecodeError:
        return []


def wait_ready(started: LocalClusterHandle) -> None:
    def is_ready() -> bool:
        names = [event["event"] for event in events(started.directory)]
        assert "failed" not in names, events(started.directory)
        return "ready" in names

    wait_until(is_ready)


def entries(directory: RunDirectory) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = orjson.loads(directory.endpoints.read_bytes())["others"]
    return found


def query_pid(entry: dict[str, Any], request: bytes = b"HI") -> int | None:
    """Send *request* to the component at the entry's address and return the pid in its response, if any."""
    try:
        with socket.create_connection(("127.0.0.1", int(entry["rpc"].rpartition(":")[2])), timeout=2) as connection:
            connection.sendall(request + b"\n")
            return int(connection.makefile().readline() or 0) or None
    except OSError:
        return None


def marker_of(directory: RunDirectory) -> str:
    state = directory.read_state()
    assert state is not None
    return f"{MARKER_VARIABLE}={state.marker}"


def supervisor_pid(directory: RunDirectory) -> int:
    state = directory.read_state()
    assert state is not None
    return state.supervisor_pid


def assert_nothing_is_left(directory: RunDirectory, marker: str) -> None:
    wait_until(lambda: not directory.path.exists() and not reaper.marked_processes(marker))


def kill_worker_server(directory: RunDirectory) -> None:
    for pid in reaper.descendants(supervisor_pid(directory)):
        if b"flashblocks.actors.local.fast_start.worker_server" in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, signal.SIGKILL)
            return
    raise AssertionError("no worker server")


def run_ray_user(directory: RunDirectory, access: str, *no_restart: str) -> None:
    """Kill the second actor with `ray.kill` once per value of *no_restart*, in a process with the given *access*."""
    command = [sys.executable, ray_user.__file__, "tiny-1/tiny_component:Tiny", *no_restart]
    if access == "env":
        command = [
            "sh",
            "-c",
            f'eval "$("$0" -m flashblocks.cli.main env --name {directory.name})"; "$0" "$@"',
            *command,
        ]
    else:
        command += ["--connect", directory.name]
    subprocess.run(command, check=True, timeout=WAIT_S_MAX)


@pytest.mark.extended
def test_cluster_starts_restarts_actors_and_stops() -> None:
    started = start_tiny_cluster("heals")
    directory = started.directory
    wait_ready(started)
    marker = marker_of(directory)
    first, second = entries(directory)
    assert query_pid(first) == first["pid"]
    assert first["pid"] != second["pid"]

    with pytest.raises(AlreadyRunning, match="flashblocks down --name heals"):
        claim_name("heals")

    os.kill(first["pid"], signal.SIGKILL)  # a killed actor restarts on its port, and endpoints.json is updated
    wait_until(lambda: entries(directory)[0]["restarts"] == 1)
    wait_until(lambda: query_pid(first) == entries(directory)[0]["pid"])

    query_pid(second, b"BUG")  # a bug crashes the process, which restarts too
    wait_until(lambda: entries(directory)[1]["restarts"] == 1)
    wait_until(lambda: query_pid(second) == entries(directory)[1]["pid"])
    kill_worker_server(directory)  # workers then start normally, but more slowly
    third = entries(directory)[0]
    os.kill(third["pid"], signal.SIGKILL)
    wait_until(lambda: entries(directory)[0]["restarts"] == 2)
    wait_until(lambda: query_pid(third) == entries(directory)[0]["pid"])
    assert "this is our own bug" in (directory.temporary_data / "logs" / "Tiny-1.jsonl").read_text()

    assert Path(f"/proc/{entries(directory)[1]['pid']}/cmdline").read_bytes().startswith(b"ray::Tiny.serve")
    run_ray_user(directory, "connect", "True")
    wait_until(lambda: entries(directory)[1]["restarts"] == 2)

    assert stop(directory)
    assert started.has_exited() or started.wait(WAIT_S_MAX) == 0
    assert_nothing_is_left(directory, marker)


@pytest.mark.release
def test_two_clusters_coexist_and_a_name_can_be_used_again() -> None:
    one = start_tiny_cluster("one", 1)
    two = start_tiny_cluster("two", 1)
    wait_ready(one)
    wait_ready(two)
    assert len(ports_of_running_clusters()) == 2
    one.stop()
    assert not one.directory.path.exists()
    (entry,) = entries(two.directory)
    assert query_pid(entry) == entry["pid"]
    again = start_tiny_cluster("one", 1)
    wait_ready(again)
    again.stop()
    two.stop()


@pytest.mark.release
def test_env_lets_ray_kill_an_actor_repeatedly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_TOKEN", "of-another-cluster")
    started = start_tiny_cluster("env")
    wait_ready(started)
    run_ray_user(started.directory, "env", "True", "False", "True", "False", "False", "True")
    wait_until(lambda: [entry["restarts"] for entry in entries(started.directory)] == [0, 6])
    started.stop()


@pytest.mark.release
def test_falls_back_to_unmodified_ray_if_a_patch_does_not_apply(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(RAY_WITHOUT_A_PATCHED_FUNCTION)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    started = start_tiny_cluster("plain", 1)
    wait_ready(started)
    (retry,) = (event for event in events(started.directory) if event["event"] == "ray-again")
    assert "start_monitor" in retry["error"]
    assert retry["unmodified"]
    (entry,) = entries(started.directory)
    assert query_pid(entry) == entry["pid"]
    started.stop()


@pytest.mark.release
def test_components_close_cleanly_on_stop(tmp_path: Path) -> None:
    started = start_tiny_cluster("closes", 1)
    wait_ready(started)
    data = started.directory.temporary_data
    kept = tmp_path / "kept"
    os.link(data / "logs" / "Tiny-0.jsonl", kept)  # the data directory is removed on stop
    started.stop()
    assert '"event":"ended"' in kept.read_text()


def kill_ray(supervisor: int, process: str, number: int = signal.SIGKILL) -> None:
    (pid,) = (pid for pid in reaper.descendants(supervisor) if Path(f"/proc/{pid}/comm").read_text().strip() == process)
    os.kill(pid, number)


@pytest.mark.release
def test_cluster_survives_gcs_loss_and_stops_cleanly() -> None:
    started = start_tiny_cluster("headless", 1)
    directory = started.directory
    wait_ready(started)
    marker = marker_of(directory)
    (entry,) = entries(directory)
    kill_ray(supervisor_pid(directory), "gcs_server")
    wait_until(lambda: any(event["event"] == "ray-lost" for event in events(directory)))
    assert query_pid(entry) == entry["pid"]
    assert directory.is_running()
    wait_for_warning(directory, "gcs_server has exited")
    started.stop()
    assert_nothing_is_left(directory, marker)


def wait_for_warning(directory: RunDirectory, text: str) -> None:
    wait_until(lambda: directory.warnings.exists() and text in directory.warnings.read_text())


def assert_restarts_after_kill(directory: RunDirectory) -> None:
    (entry,) = entries(directory)
    assert query_pid(entry) == entry["pid"]
    os.kill(entry["pid"], signal.SIGKILL)
    wait_until(lambda: query_pid(entry) == entries(directory)[0]["pid"] != entry["pid"])


@pytest.mark.release
@pytest.mark.parametrize("process", ["raylet", "gcs_server"])
def test_cluster_outlasts_a_stall_of_ray(process: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for setting in ("initial_delay", "period", "timeout"):  # Ray's default limit is then reached before the warning
        monkeypatch.setenv(f"RAY_health_check_{setting}_ms", "100")
    started = start_tiny_cluster("stalled", 1)
    directory = started.directory
    wait_ready(started)
    marker = marker_of(directory)
    kill_ray(supervisor_pid(directory), process, signal.SIGSTOP)
    wait_for_warning(directory, "is stalled")
    kill_ray(supervisor_pid(directory), process, signal.SIGCONT)
    wait_for_warning(directory, f"{process} was stalled")
    assert_restarts_after_kill(directory)

    kill_ray(supervisor_pid(directory), process, signal.SIGSTOP)
    assert main(["down"]) == 0
    started.wait(WAIT_S_MAX)
    assert not reaper.marked_processes(marker)


@pytest.mark.release
def test_cluster_stays_manageable_after_its_files_are_deleted(run_root: Path) -> None:
    started = start_tiny_cluster("cleaned", 1)
    directory = started.directory
    wait_ready(started)
    marker = marker_of(directory)
    supervisor = supervisor_pid(directory)

    def stall_supervisor_and_delete_files() -> None:
        os.kill(supervisor, signal.SIGSTOP)
        shutil.rmtree(run_root, ignore_errors=True)

    stall_supervisor_and_delete_files()
    assert directory.is_running()
    with pytest.raises(AlreadyRunning):
        claim_name("cleaned")
    os.kill(supervisor, signal.SIGCONT)
    assert find_cluster(None).endpoints.exists()
    wait_for_warning(directory, "deleted files")
    assert_restarts_after_kill(directory)

    stall_supervisor_and_delete_files()
    assert main(["down"]) == 0
    started.wait(WAIT_S_MAX)
    assert not reaper.marked_processes(marker)
    assert not directory.path.exists()


@pytest.mark.release
@pytest.mark.parametrize("victim", ["supervisor", "reaper", "raylet"])
def test_nothing_is_left_after_infrastructure_process_is_killed(victim: str) -> None:
    started = start_tiny_cluster("killed", 1)
    directory = started.directory
    wait_ready(started)
    marker = marker_of(directory)
    supervisor = supervisor_pid(directory)
    if victim == "supervisor":
        os.kill(supervisor, signal.SIGKILL)
    elif victim == "reaper":
        os.kill(started.pid, signal.SIGKILL)
    else:
        kill_ray(supervisor, "raylet")  # nothing could be restarted, so the cluster fails with an error
    status = started.wait(WAIT_S_MAX)
    assert status != 0
    assert_nothing_is_left(directory, marker)


STARTER = """
import sys, time
from tests.actors.local.tiny_cluster import start_tiny_cluster
started = start_tiny_cluster("orphan", 1)
print("launched", flush=True)
time.sleep(600)
"""


@pytest.mark.release
@pytest.mark.parametrize("moment", ["while starting", "when ready"])
def test_cluster_stops_when_launching_process_dies(moment: str) -> None:
    with subprocess.Popen([sys.executable, "-c", STARTER], stdout=subprocess.PIPE) as starter:
        assert starter.stdout is not None
        starter.stdout.readline()
        directory = RunDirectory("orphan")
        marker = marker_of(directory)
        wanted = "starting" if moment == "while starting" else "ready"
        wait_until(lambda: any(event["event"] == wanted for event in events(directory)))
        starter.kill()
    assert_nothing_is_left(directory, marker)


@pytest.mark.release
def test_detached_cluster_outlives_launcher_and_crash_is_cleaned_up() -> None:
    script = STARTER.replace("time.sleep(600)", "started.detach()")
    subprocess.run([sys.executable, "-c", script], check=True, stdout=subprocess.DEVNULL)
    directory = RunDirectory("orphan")
    marker = marker_of(directory)
    wait_until(lambda: any(event["event"] == "ready" for event in events(directory)))

    # Kill the reaper and supervisor together. Neither can clean up, so the next claim of the name must.
    supervisor = supervisor_pid(directory)
    with open(f"/proc/{supervisor}/stat", "rb") as file:
        parent = int(file.read().rpartition(b")")[2].split()[1])
    os.kill(parent, signal.SIGSTOP)
    os.kill(supervisor, signal.SIGKILL)
    os.kill(parent, signal.SIGKILL)
    wait_until(lambda: not directory.is_running())
    assert directory.path.exists()
    claim = claim_name("orphan")
    assert not reaper.marked_processes(marker)
    assert not directory.state.exists()
    directory.remove()
    claim.release()
