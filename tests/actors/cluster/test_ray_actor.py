"""`ComponentActor` without Ray: it hosts a component on a thread, writes its pid file, and stops."""

import inspect
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.ray_actor import (
    ComponentActor,
    actor_class,
    format_pid_file,
    read_pid_file,
    start_error_path,
)
from flashblocks.actors.component.registry import COMPONENTS, locate_component

# The actor runs in a subprocess because it freezes the collector, takes over logging and exits on failure.
HOST_SCRIPT = """
import asyncio, json, sys, time
from flashblocks.actors.cluster.ray_actor import ComponentActor, read_pid_file
from pathlib import Path
# Ray installs uvloop's policy if it finds the package. The actor must not use that policy.
sys.modules["uvloop"] = sys
asyncio.set_event_loop_policy(type("Policy", (asyncio.DefaultEventLoopPolicy,), {"new_event_loop": None})())
pid_file, port = sys.argv[1], int(sys.argv[2])
actor = ComponentActor("tiny_component:Tiny", {"port": port}, sys.argv[3], "info", pid_file)
deadline = time.monotonic() + 20
while read_pid_file(Path(pid_file))[1] is False and time.monotonic() < deadline:
    time.sleep(0.01)
print(json.dumps(actor.info()))
print(json.dumps(actor.stop()), flush=True)
"""


BLOCKING_SCRIPT = """
import sys, threading, time
from flashblocks.actors.cluster.ray_actor import ComponentActor, create_wake_pipe, read_pid_file, wake_actors
from pathlib import Path
pid_file = Path(sys.argv[1])
create_wake_pipe(pid_file.parent)
actor = ComponentActor("tiny_component:Tiny", {"port": 0}, sys.argv[3], "info", str(pid_file))

def wake():
    deadline = time.monotonic() + 20
    while read_pid_file(pid_file)[1] is False and time.monotonic() < deadline:
        time.sleep(0.01)
    print("waking", flush=True)
    wake_actors(pid_file.parent)

threading.Thread(target=wake).start()
actor.serve()
actor.serve()  # as after a restart
print(actor.status()["component"], actor.stop(), flush=True)
"""


def run_script(tmp_path: Path, port: int, program: str = HOST_SCRIPT) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1] / "component")}
    command = [sys.executable, "-c", program, str(tmp_path / "pid"), str(port), str(tmp_path / "logs")]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=40)


def test_hosts_component_writes_pid_file_and_stops(tmp_path: Path) -> None:
    done = run_script(tmp_path, 0)
    info, stopped = (json.loads(line) for line in done.stdout.splitlines())
    assert info["serving"] is True
    assert info["status"] == {"component": "tiny", "pid": info["pid"]}
    assert stopped is True
    assert read_pid_file(tmp_path / "pid") == (info["pid"], True)
    events = [json.loads(line)["event"] for line in (tmp_path / "logs" / "Tiny-0.jsonl").read_text().splitlines()]
    assert events == ["serving", "ended"]


def test_actor_classes_are_named_like_the_components() -> None:
    for component, target in COMPONENTS.items():
        assert actor_class(component).__name__ == actor_class(target).__name__ == locate_component(component)[1]


def test_actor_has_no_coroutine_methods() -> None:
    assert not [name for name, each in vars(ComponentActor).items() if inspect.iscoroutinefunction(each)]


def test_serve_blocks_until_actors_are_woken(tmp_path: Path) -> None:
    done = run_script(tmp_path, 0, BLOCKING_SCRIPT)
    assert done.stdout.split() == ["waking", "tiny", "True"], done.stderr
    events = [json.loads(line)["event"] for line in (tmp_path / "logs" / "Tiny-0.jsonl").read_text().splitlines()]
    assert events == ["serving", "ended"]


@pytest.mark.extended
def test_start_failure_logs_error_and_exits_after_pause(tmp_path: Path) -> None:
    started_at = time.monotonic()
    done = run_script(tmp_path, -1)
    assert done.returncode == 1
    assert time.monotonic() - started_at >= 1.0  # without the pause, a broken component would restart in a tight loop
    (line,) = (tmp_path / "logs" / "Tiny-0.jsonl").read_text().splitlines()
    assert json.loads(line)["level"] == "error"
    entry = read_pid_file(tmp_path / "pid")
    assert entry is not None
    assert entry[1] is False


@pytest.mark.parametrize(
    ("text", "expected"),
    [(format_pid_file(7, True), (7, True)), (format_pid_file(8, False), (8, False)), ("", None), ("7", None)],
)
def test_pid_file_round_trips(tmp_path: Path, text: str, expected: tuple[int, bool] | None) -> None:
    path = tmp_path / "pid"
    path.write_text(text)
    assert read_pid_file(path) == expected
    assert read_pid_file(tmp_path / "none") is None


@pytest.mark.extended
def test_start_failure_writes_error_file(tmp_path: Path) -> None:
    run_script(tmp_path, -1)
    assert "port must be 0-65535" in start_error_path(tmp_path / "pid").read_text()
    run_script(tmp_path, -1)
    records = map(json.loads, (tmp_path / "logs" / "Tiny-0.jsonl").read_text().splitlines())
    assert ["exception" in each for each in records] == [True, False], "a repeated failure has no traceback"
