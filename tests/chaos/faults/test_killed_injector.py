"""Every kind of fault ends when the process that injected it gets SIGKILL."""

import http.server
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component.fault_points import FAULT_POINTS_VARIABLE
from flashblocks.actors.component.processes import is_alive, is_stalled
from flashblocks.actors.hosts import signalling
from flashblocks.chaos.faults import network
from flashblocks.chaos.faults.operator_actions import PauseConductors
from flashblocks.chaos.faults.process import ACTORS
from flashblocks.chaos.target import DrillTarget
from tests.support.endpoints import write_endpoints
from tests.support.waiting import wait_until

INJECTOR = """
import asyncio, pathlib, sys
from flashblocks.chaos.drills.commands import *
from flashblocks.chaos.faults.fault_points import *
from flashblocks.chaos.faults.full_disk import *
from flashblocks.chaos.faults.operator_actions import *
from flashblocks.chaos.faults.parameters import *
from flashblocks.chaos.temporary_directory import temporary_directory

target = DrillTarget(pathlib.Path("endpoints.json").absolute())
first, second = target.groups()

async def inject(fault):
    await fault.prepare()
    await fault.inject()

async def main():
    {}
    await asyncio.Event().wait()

asyncio.run(main())
"""
NEEDS_ROOT = pytest.mark.skipif(network.partition_skip_reason(None) is not None, reason="needs root and nft")


@pytest.fixture
def components(tmp_path):
    """Yield two processes that stand for the components of two groups, and the calls that their server has got."""
    calls = []

    class Server(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            calls.append(request["method"])
            body = json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": None}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    (tmp_path / "points").mkdir()
    environment = os.environ | {FAULT_POINTS_VARIABLE: str(tmp_path / "points")}
    with ExitStack() as stack:
        server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        processes = [stack.enter_context(subprocess.Popen(["sleep", "600"], env=environment)) for _ in range(2)]
        for each in processes:
            stack.callback(each.kill)
        url = f"http://127.0.0.1:{server.server_port}"
        groups = [
            {"name": f"sequencer-{n}", "actors": {actor: {"pid": each.pid, "rpc": url} for actor in ACTORS}}
            for n, each in enumerate(processes)
        ]
        write_endpoints(tmp_path / "endpoints.json", groups=groups, genesis_hash="0x01")
        yield processes, calls


@contextmanager
def injector(directory, statements):
    """Yield a process that runs the statements, and kill its process group afterwards."""
    command = [sys.executable, "-c", INJECTOR.format(statements)]
    environment = os.environ | {"TMPDIR": str(directory)}
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.extended
def test_hang_pause_and_fault_points_end(tmp_path, components):
    (first, _), calls = components
    faults = (
        "PauseConductors(target, [first]), BuilderDivergence(target, first), slow_disk(target, [second], 1), "
        "SignalFault(target, 'hang', select_victims([first], ['builder'])), BlockedEventLoop(target, second)"
    )
    with injector(tmp_path, f"for fault in ({faults}): await inject(fault)"):
        (armed,) = wait_until(lambda: list(tmp_path.glob("points/*.block-loop")))
        wait_until(lambda: is_stalled(first.pid))
        assert (calls, len(list(armed.parent.iterdir()))) == (["conductor_pause"], 3)
    wait_until(lambda: not is_stalled(first.pid), "the process resumes")
    wait_until(lambda: calls == ["conductor_pause", "conductor_resume"], "the conductor resumes")
    wait_until(lambda: not list(armed.parent.iterdir()), "the fault points are disarmed")


@pytest.mark.extended
def test_stopped_replacement_is_killed(tmp_path, components):
    (old, replacement), _ = components
    path = tmp_path / "endpoints.json"
    with injector(tmp_path, "await inject(KeepDown(target, select_victims([first], ['conductor']), 600))"):
        old.wait()
        path.with_name("new").write_text(path.read_text().replace(f" {old.pid},", f" {replacement.pid},"))
        path.with_name("new").replace(path)
        wait_until(lambda: is_stalled(replacement.pid))
    wait_until(lambda: not is_alive(replacement.pid))


@pytest.mark.extended
@NEEDS_ROOT
def test_temporary_directory_is_unmounted_and_removed(tmp_path, components):
    statements = "with temporary_directory() as root, mount_group_disks(root / 'data', 1): await asyncio.Event().wait()"
    with injector(tmp_path, statements):
        wait_until(lambda: any(map(os.path.ismount, tmp_path.glob("flashblocks-drill-*/data/*"))))
    wait_until(lambda: not list(tmp_path.glob("flashblocks-drill-*")))
    assert str(tmp_path) not in Path("/proc/mounts").read_text()


def test_process_that_has_reused_a_pid_is_not_signalled(components):
    (newcomer, victim), _ = components
    undo = Undo()
    signalling.arm_signal(undo, [f"{newcomer.pid}:1", identify_process(victim.pid)], signal.SIGKILL)
    undo.run()
    newcomer.terminate()
    assert (newcomer.wait(), victim.wait()) == (-signal.SIGTERM, -signal.SIGKILL)


def test_later_cluster_on_the_same_ports_gets_no_undo_call(tmp_path, components):
    _, calls = components
    target = DrillTarget(tmp_path / "endpoints.json")
    fault = PauseConductors(target, target.groups())
    fault.register_undo(target.groups()[0].conductor.rpc, "conductor_resume")
    write_endpoints(target.endpoints_path, genesis_hash="0x02")
    fault.abandon()
    assert not calls
