"""Worker forking without Ray: the real server and client, with a stub for Ray's worker program."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from flashblocks.actors.local.fast_start import worker_launcher
from flashblocks.actors.local.fast_start.preloaded_workers import LAUNCHER_FILE, RESTART_DELAY_S, PreloadedWorkers
from flashblocks.actors.local.fast_start.worker_server import RAY_MODULES
from tests.support.waiting import wait_until

WORKER = """
import json, os, sys
os.write(1, (json.dumps({"pid": os.getpid(), "arguments": sys.argv, "directory": os.getcwd(),
    "secret": os.environ.get("SECRET"), "warm": "warm_module" in sys.modules}) + "\\n").encode())
"""


@pytest.fixture
def program(tmp_path: Path) -> Path:
    path = tmp_path / worker_launcher.WORKER_PROGRAM
    path.write_text(WORKER)
    return path


@pytest.fixture
def socket_path(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "warm_module.py").write_text("VALUE = 1\ndef prepare():\n    global VALUE\n    VALUE = 2\n")
    for name in (*RAY_MODULES, "ray.util.serialization_addons"):
        tmp_path.joinpath(*name.split(".")).mkdir(parents=True, exist_ok=True)  # a fake Ray that imports quickly
    path = tmp_path / "s"
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-P", "-m", "flashblocks.actors.local.fast_start.worker_server", str(path)]
    command += ["warm_module:prepare"]
    with subprocess.Popen(command, env=environment) as server:
        deadline = time.monotonic() + 20
        while not path.exists():
            assert server.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.01)
        yield path
        server.kill()


def run_worker(program: Path, socket_path: Path, **environment: str) -> dict[str, object]:
    """Start the worker program through the client, as Ray does, and return its JSON output."""
    import orjson

    command = [sys.executable, "-I", "-S", worker_launcher.__file__, sys.executable, str(program), "--id", "7"]
    variables = {**os.environ, worker_launcher.SOCKET_VARIABLE: str(socket_path), "SECRET": "s", **environment}
    done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True, cwd=program.parent)
    found: dict[str, object] = orjson.loads(done.stdout)
    return found


@pytest.mark.extended
def test_forked_worker_gets_its_own_arguments_and_environment(program: Path, socket_path: Path) -> None:
    first = run_worker(program, socket_path, RAY_X="1")
    second = run_worker(program, socket_path, RAY_X="1", SECRET="t")
    assert first["warm"] is second["warm"] is True
    assert first["arguments"] == [str(program), "--id", "7"]
    assert first["directory"] == str(program.parent)
    assert (first["secret"], second["secret"]) == ("s", "t")
    assert first["pid"] != second["pid"]


@pytest.mark.extended
def test_different_ray_environment_falls_back_to_normal_start(program: Path, socket_path: Path) -> None:
    assert run_worker(program, socket_path, RAY_X="1")["warm"] is True
    assert run_worker(program, socket_path, RAY_X="2")["warm"] is False
    assert run_worker(program, socket_path, RAY_X="1", RAY_JOB_ID="01000000")["warm"] is True


def test_restarted_worker_is_delayed_for_failover(tmp_path: Path) -> None:
    workers = PreloadedWorkers(tmp_path, [])
    workers.stop()
    command = ["/bin/sh", "-x", tmp_path / LAUNCHER_FILE, "-c", "print('runs')"]
    first = subprocess.run(command, capture_output=True, text=True, check=True)
    workers.mark_started()
    started_at = time.monotonic()
    later = subprocess.run(command, capture_output=True, text=True, check=True)
    assert time.monotonic() - started_at >= RESTART_DELAY_S
    assert "+ sleep" not in first.stderr and "+ sleep" in later.stderr
    assert first.stdout == later.stdout == "runs\n"


def test_workers_start_normally_without_worker_server(program: Path, tmp_path: Path) -> None:
    assert run_worker(program, tmp_path / "no-server")["warm"] is False


def start_ray_agent(path: str, tmp_path: Path, node_option: str = "--node-id") -> subprocess.Popen[bytes]:
    """Start one of Ray's agent programs through the client, as a child of this process."""
    program = tmp_path / path
    program.parent.mkdir(parents=True, exist_ok=True)
    program.write_text("print('runs')")
    options = [f"--session-dir={tmp_path}", f"{node_option}=ab12"]
    command = [sys.executable, "-I", "-S", worker_launcher.__file__, sys.executable, "-u", str(program), *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE)


def test_agent_stub_reports_no_ports_and_keeps_running(tmp_path: Path) -> None:
    names = {"metrics_agent_port_ab12", "metrics_export_port_ab12", "dashboard_agent_listen_port_ab12"}
    with start_ray_agent("dashboard/agent.py", tmp_path) as agent:
        wait_until(lambda: all((tmp_path / name).exists() for name in names))
        assert {(tmp_path / name).read_text() for name in names} == {"-1"}
        assert agent.poll() is None
        agent.kill()


def test_runtime_env_agent_starts_when_ray_first_connects(tmp_path: Path) -> None:
    port_file = tmp_path / "runtime_env_agent_port_ab12"
    with start_ray_agent("runtime_env/agent/main.py", tmp_path) as agent:
        wait_until(port_file.exists)
        assert agent.poll() is None
        with suppress(ConnectionResetError):
            socket.create_connection(("127.0.0.1", int(port_file.read_text()))).close()
        assert agent.communicate()[0] == b"runs\n"


def test_real_agent_runs_if_ray_renamed_its_options(tmp_path: Path) -> None:
    assert start_ray_agent("dashboard/agent.py", tmp_path, "--node").communicate()[0] == b"runs\n"


@pytest.mark.extended
def test_agent_stub_exits_with_its_parent(tmp_path: Path) -> None:
    agent = [sys.executable, "-I", "-S", worker_launcher.__file__, sys.executable, "/dashboard/agent.py"]
    agent += [f"--session-dir={tmp_path}", "--node-id=ab12"]
    start = f"import subprocess, sys; print(subprocess.Popen({agent}, stdout=2).pid, flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", start], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        wait_until((tmp_path / "dashboard_agent_listen_port_ab12").exists)
        assert Path(f"/proc/{pid}").exists()
    wait_until(lambda: not Path(f"/proc/{pid}").exists())
