"""The supervisor's reaction to Ray calls that fail."""

import asyncio
import os
import sys
import tempfile
from types import SimpleNamespace

import msgspec
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.local.start import LaunchSpec, write_state
from flashblocks.actors.local.supervisor import Supervisor
from tests.waiting import until

OPTIONS = ClusterOptions(groups=1, proxies=1, dashboard=True)  # with the dashboard, no workers are preloaded
LARGER = msgspec.structs.replace(OPTIONS, proxies=2)


class FakeRay:
    """A `LocalRayCluster` whose actors only write their pid files. The next `timeouts` creations fail."""

    address = ""
    dashboard_url = None

    def __init__(self, pid_dir):
        self.timeouts = 0
        self._pid_dir = pid_dir
        self._pid_files = {}

    def create_actors(self, plan):
        self._pid_files |= {each.actor_name: self._pid_dir / each.pid_file_name for each in plan}
        self.recreate_missing([each.actor_name for each in plan])

    def recreate_missing(self, names):
        if self.timeouts:
            self.timeouts -= 1
            raise TimeoutError
        for name in names:
            self._pid_files[name].write_text(format_pid_file(os.getpid(), True))

    def start(self, workers, **options): ...

    async def stop_components(self, timeout_s): ...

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
    return fake


@pytest.fixture
async def supervisor(directory, ray, tmp_path, monkeypatch):
    for interval in ("MISSING_ACTORS_POLL_S", "PID_FILE_POLL_S"):
        monkeypatch.setattr(f"flashblocks.actors.local.supervisor.{interval}", 0.001)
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


async def test_actors_that_a_stalled_ray_did_not_create_are_created_later(supervisor, ray, directory):
    ray.timeouts = 2  # the request, and the first retry
    with pytest.raises(TimeoutError):
        await supervisor.requests()["resize"]({"groups": 1, "proxies": 2, "rpc_nodes": OPTIONS.rpc_nodes})

    def proxy_pids():
        return [proxy["pid"] for proxy in msgspec.json.decode(directory.endpoints.read_bytes())["proxies"]]

    await until(lambda: proxy_pids() == [os.getpid()] * 2, "endpoints.json lists the new proxy")
