"""Forking workers without Ray: a real server, the real client, and a stand-in for Ray's worker program."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster import fork_client
from flashblocks.actors.cluster.fork_server import RAY_MODULES
from flashblocks.actors.cluster.fork_workers import LAUNCHER_FILE, TAKE_OVER_S, ForkedWorkers
from tests.waiting import wait_until

WORKER = """
import json, os, sys
os.write(1, (json.dumps({"pid": os.getpid(), "arguments": sys.argv, "directory": os.getcwd(),
    "secret": os.environ.get("SECRET"), "warm": "warm_module" in sys.modules}) + "\\n").encode())
"""


@pytest.fixture
def program(tmp_path: Path) -> Path:
    path = tmp_path / fork_client.WORKER_PROGRAM
    path.write_text(WORKER)
    return path


@pytest.fixture
def socket_path(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "warm_module.py").write_text("VALUE = 1\ndef prepare():\n    global VALUE\n    VALUE = 2\n")
    for name in (*RAY_MODULES, "ray.util.serialization_addons"):
        tmp_path.joinpath(*name.split(".")).mkdir(parents=True, exist_ok=True)  # a Ray that is quick to import
    path = tmp_path / "s"
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-P", "-m", "flashblocks.actors.cluster.fork_server", str(path)]
    command += ["warm_module:prepare"]
    with subprocess.Popen(command, env=environment) as server:
        deadline = time.monotonic() + 20
        while not path.exists():
            assert server.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.01)
        yield path
        server.kill()


def run(program: Path, socket_path: Path, **environment: str) -> dict[str, object]:
    """Start the worker program through the client, as Ray does; what it said."""
    import orjson

    command = [sys.executable, "-I", "-S", fork_client.__file__, sys.executable, str(program), "--id", "7"]
    variables = {**os.environ, fork_client.SOCKET_VARIABLE: str(socket_path), "SECRET": "s", **environment}
    done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True, cwd=program.parent)
    found: dict[str, object] = orjson.loads(done.stdout)
    return found


def test_a_worker_is_a_copy_of_the_server_with_its_own_arguments(program: Path, socket_path: Path) -> None:
    first, second = run(program, socket_path, RAY_X="1"), run(program, socket_path, RAY_X="1", SECRET="t")
    assert first["warm"] is second["warm"] is True
    assert first["arguments"] == [str(program), "--id", "7"]
    assert first["directory"] == str(program.parent)
    assert (first["secret"], second["secret"]) == ("s", "t")
    assert first["pid"] != second["pid"]


def test_another_environment_of_ray_is_declined_and_started_the_usual_way(program: Path, socket_path: Path) -> None:
    assert run(program, socket_path, RAY_X="1")["warm"] is True
    assert run(program, socket_path, RAY_X="2")["warm"] is False
    assert run(program, socket_path, RAY_X="1", RAY_JOB_ID="01000000")["warm"] is True


def test_who_takes_a_dead_ones_place_waits_until_others_have_taken_over(tmp_path: Path) -> None:
    workers = ForkedWorkers(tmp_path, [])
    workers.end()
    command = ["/bin/sh", "-x", tmp_path / LAUNCHER_FILE, "-c", "print('runs')"]
    first = subprocess.run(command, capture_output=True, text=True, check=True)
    workers.all_started()
    began = time.monotonic()
    later = subprocess.run(command, capture_output=True, text=True, check=True)
    assert time.monotonic() - began >= TAKE_OVER_S
    assert "+ sleep" not in first.stderr and "+ sleep" in later.stderr
    assert first.stdout == later.stdout == "runs\n"


def test_without_a_server_workers_start_the_usual_way(program: Path, tmp_path: Path) -> None:
    assert run(program, tmp_path / "nobody")["warm"] is False


def start_helper(path: str, tmp_path: Path, **environment: str) -> subprocess.Popen[bytes]:
    """Start one of Ray's own programs as Ray does, as a child of ours."""
    program = tmp_path / path
    program.parent.mkdir(parents=True, exist_ok=True)
    program.write_text("print('runs')")
    options = [f"--session-dir={tmp_path}", "--node-id=ab12"]
    command = [sys.executable, "-I", "-S", fork_client.__file__, sys.executable, "-u", str(program), *options]
    return subprocess.Popen(command, env={**os.environ, **environment}, stdout=subprocess.PIPE)


def test_an_agents_stand_in_says_that_nothing_is_served_and_lives_as_long_as_ray(tmp_path: Path) -> None:
    files = {
        "dashboard/agent.py": {
            "metrics_agent_port_ab12",
            "metrics_export_port_ab12",
            "dashboard_agent_listen_port_ab12",
        },
        "runtime_env/agent/main.py": {"runtime_env_agent_port_ab12"},
    }
    for path, names in files.items():
        with start_helper(path, tmp_path) as agent:
            wait_until(lambda names=names: all((tmp_path / name).exists() for name in names))
            assert {(tmp_path / name).read_text() for name in names} == {"-1"}
            assert agent.poll() is None
            agent.kill()
    assert start_helper("dashboard/agent.py", tmp_path, FLASHBLOCKS_WHOLE_RAY="1").communicate()[0] == b"runs\n"


def test_an_agents_stand_in_ends_with_its_parent(tmp_path: Path) -> None:
    agent = [sys.executable, "-I", "-S", fork_client.__file__, sys.executable, "/dashboard/agent.py"]
    agent += [f"--session-dir={tmp_path}", "--node-id=ab12"]
    start = f"import subprocess, sys; print(subprocess.Popen({agent}, stdout=2).pid, flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", start], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        wait_until((tmp_path / "dashboard_agent_listen_port_ab12").exists)
        assert Path(f"/proc/{pid}").exists()
    wait_until(lambda: not Path(f"/proc/{pid}").exists())
