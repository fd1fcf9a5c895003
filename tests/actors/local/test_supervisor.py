"""The supervisor's reaction to failures of Ray and of actors, as its requests and its files show it."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from types import SimpleNamespace

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.ray_environment import GCS
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.local import actor_monitor, ray_health
from flashblocks.actors.local.start import LaunchSpec, write_state
from flashblocks.actors.local.supervisor import Supervisor
from tests.support.waiting import until

OPTIONS = ClusterOptions(groups=1, proxies=1, dashboard=True)  # with the dashboard, no workers are preloaded
LARGER = msgspec.structs.replace(OPTIONS, proxies=2)
PROXY = "proxy-0/websocket-proxy"


class FakeRay:
    """A `LocalRayCluster` whose actors only write their pid files. The next `timeouts` creations fail.

    Its GCS and the first process of `PROXY` are idle shells. All other actors report this process's pid.
    """

    address = ""
    dashboard_url = None

    def __init__(self, pid_dir):
        self.timeouts = 0
        self._pid_dir = pid_dir
        self._pid_files = {}
        program = pid_dir.parent / GCS  # the supervisor finds Ray's processes by name
        program.symlink_to(shutil.which("sh"))
        self.gcs = subprocess.Popen([program], stdin=subprocess.PIPE)
        self.proxy = subprocess.Popen(["sh"], stdin=subprocess.PIPE)
        self._first_pids = {PROXY: self.proxy.pid}

    def create_actors(self, plan):
        self._pid_files |= {each.actor_name: self._pid_dir / each.pid_file_name for each in plan}
        self.recreate_missing([each.actor_name for each in plan])

    def recreate_missing(self, names):
        if self.timeouts:
            self.timeouts -= 1
            raise TimeoutError
        for name in names:
            self._pid_files[name].write_text(format_pid_file(self._first_pids.pop(name, os.getpid()), True))

    def start(self, workers, **options): ...

    async def stop_components(self, timeout_s): ...

    def stop_polling_gcs(self): ...

    def shutdown(self): ...


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Yield a run directory that already owns the larger cluster's ports, so that they need not be free."""
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as root:  # short enough for a socket's path
        monkeypatch.setenv(ROOT_VARIABLE, root)
        claim = claim_name(OPTIONS.name)
        write_state(claim, tmp_path, False, cluster_ports(**LARGER.counts).all_ports())
        yield claim.directory
        claim.release()


@pytest.fixture
def ray(directory, monkeypatch):
    fake = FakeRay(directory.pid_dir)
    module = SimpleNamespace(LocalRayCluster=lambda *_: fake)
    monkeypatch.setitem(sys.modules, "flashblocks.actors.local.ray_cluster", module)
    yield fake
    for process in (fake.gcs, fake.proxy):
        process.kill()
        process.communicate()


@pytest.fixture
async def supervisor(directory, ray, tmp_path, monkeypatch):
    for interval in ("MISSING_ACTORS_POLL_S", "PID_FILE_POLL_S"):
        monkeypatch.setattr(actor_monitor, interval, 0.001)
    monkeypatch.setattr(ray_health, "STALL_POLL_S", 0.001)
    ports = cluster_ports(**OPTIONS.counts)
    plan = build_plan(OPTIONS, ports, tmp_path)
    spec = LaunchSpec(options=OPTIONS, plan=plan, data_dir=str(tmp_path), command_at=0, ports=ports)
    progress = ProgressWriter(directory.progress, 0)  # the supervisor would leave its own open until the process exits
    monkeypatch.setattr("flashblocks.actors.local.supervisor.ProgressWriter", lambda *_: progress)
    liveness_pipe, starter_end = os.pipe()
    supervisor = Supervisor(directory, spec, liveness_pipe)
    running = asyncio.create_task(supervisor.run())
    await until(lambda: directory.requests.exists() or running.done(), "the supervisor accepts requests")
    yield supervisor
    os.close(starter_end)
    status = await running
    os.close(liveness_pipe)
    progress.close()
    assert status == 0, directory.progress.read_text()


async def resize(supervisor, proxies):
    return await supervisor.requests()["resize"]({"groups": 1, "proxies": proxies, "rpc_nodes": OPTIONS.rpc_nodes})


def proxies(directory):
    return msgspec.json.decode(directory.endpoints.read_bytes())["proxies"]


async def until_warned(directory, text):
    await until(lambda: directory.warnings.exists() and text in directory.warnings.read_text(), text)


async def test_actors_that_a_stalled_ray_did_not_create_are_created_later(supervisor, ray, directory):
    ray.timeouts = 2  # the request, and the first retry
    with pytest.raises(TimeoutError):
        await resize(supervisor, proxies=2)
    expected = [ray.proxy.pid, os.getpid()]
    await until(lambda: [each["pid"] for each in proxies(directory)] == expected, "endpoints.json lists the new proxy")


async def test_actor_that_ray_does_not_restart_is_created_again(supervisor, ray, directory):
    ray.proxy.kill()
    await until(lambda: proxies(directory)[0]["pid"] == os.getpid(), "endpoints.json lists the new process")
    assert proxies(directory)[0]["restarts"] == 1


async def test_size_cannot_change_after_the_gcs_has_exited(supervisor, ray, directory):
    ray.gcs.kill()
    await until_warned(directory, "Ray's gcs_server has exited")
    with pytest.raises(ClusterError, match="Ray's GCS has died"):
        await resize(supervisor, proxies=2)
    assert (await supervisor.requests()["size"]())["proxies"] == 1


@pytest.fixture
async def stalled_gcs(supervisor, ray, directory, monkeypatch):
    ray.gcs.send_signal(signal.SIGSTOP)
    await asyncio.to_thread(os.waitpid, ray.gcs.pid, os.WUNTRACED)
    with monkeypatch.context() as patch:
        patch.setattr(ray_health, "STALL_S_MIN", 0.0)
        await until_warned(directory, "is stalled")


@pytest.mark.usefixtures("stalled_gcs")
async def test_resize_that_starts_and_stops_nothing_succeeds_during_a_stall(supervisor):
    assert not any((await resize(supervisor, proxies=1)).values())


@pytest.mark.usefixtures("stalled_gcs")
async def test_size_cannot_change_until_a_stalled_gcs_has_resumed(supervisor, ray, directory):
    with pytest.raises(ClusterError, match="Ray's gcs_server is stalled"):
        await resize(supervisor, proxies=2)
    ray.gcs.send_signal(signal.SIGCONT)
    await until_warned(directory, "has resumed")
    await resize(supervisor, proxies=2)
    await until(lambda: len(proxies(directory)) == 2, "endpoints.json lists the new proxy")
