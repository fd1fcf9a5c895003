"""The supervisor's reaction to Ray calls that fail."""

import asyncio
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.plan import Addresses, ClusterOptions, ComponentPlan
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.local.start import LaunchSpec
from flashblocks.actors.local.supervisor import Supervisor


async def test_actors_that_a_stalled_ray_did_not_create_are_created_later(tmp_path, monkeypatch):
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    monkeypatch.setattr("flashblocks.actors.local.supervisor.MISSING_ACTORS_POLL_S", 0)
    directory = RunDirectory("one")
    directory.pid_dir.mkdir(parents=True)
    plan = [ComponentPlan(component="websocket-proxy", instance="proxy-1", group=1, settings={}, addresses=Addresses())]
    spec = LaunchSpec(options=ClusterOptions(), plan=plan, data_dir=str(tmp_path), command_at=0)
    supervisor = Supervisor(directory, spec, -1)
    loop = asyncio.get_running_loop()
    recreated = asyncio.Queue()

    def time_out(plan):
        raise TimeoutError

    supervisor._cluster = SimpleNamespace(
        create_actors=time_out, recreate_missing=lambda names: loop.call_soon_threadsafe(recreated.put_nowait, names)
    )
    supervisor._start_watcher(supervisor._recreate_killed_actors())
    try:
        with pytest.raises(TimeoutError):
            await supervisor._add_actors(plan)
        assert await recreated.get() == {"proxy-1/websocket-proxy"}
        assert "proxy-1/websocket-proxy" in supervisor._actor_watchers
    finally:
        for task in supervisor._watchers:
            task.cancel()
        await asyncio.gather(*supervisor._watchers, return_exceptions=True)
        supervisor._ray_thread.shutdown()
        supervisor._progress.close()
