"""An operation's connection to the supervisor: requests, their errors, and one operation at a time."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator

import pytest

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.host_requests import HOST_HANDLERS
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.hosts.lease import LEASE_S, OperationLease
from flashblocks.actors.local.request_server import RequestServer
from flashblocks.actors.operations.cluster import open_cluster
from tests.support.virtual_clock import on_virtual_clock


class Manager:
    def __init__(self) -> None:
        self.started = asyncio.Event()
        self.proceed = asyncio.Event()
        self.finished = asyncio.Event()

    async def step(self, value: bytes) -> bytes:
        self.started.set()
        await self.proceed.wait()
        self.finished.set()
        return value

    async def refuse(self) -> None:
        raise ClusterError("not now")


@pytest.fixture
async def served(monkeypatch) -> AsyncIterator[tuple[RunDirectory, Manager]]:
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbo{os.getpid()}")  # short, because it contains a socket
    directory = RunDirectory("test")
    directory.path.mkdir(parents=True)
    manager = Manager()
    server = RequestServer(
        directory, directory.temporary_data, lambda: {"step": manager.step, "refuse": manager.refuse}
    )
    await server.start()
    yield directory, manager
    await server.close()
    shutil.rmtree(directory.path.parent)


async def test_requests_overlap_and_return_results_or_errors(served, monkeypatch):
    directory, manager = served
    monkeypatch.setitem(HOST_HANDLERS, "paths", "builtins:repr")
    async with open_cluster(directory, "", "rollout", print) as cluster:
        slow = asyncio.create_task(cluster.ask_manager("step", value=b"\0" * 300_000))
        with pytest.raises(ClusterError, match=r"^not now$"):
            await cluster.ask_manager("refuse")
        with pytest.raises(ClusterError, match="does not know the request 'future'"):
            await cluster.ask_manager("future")
        assert str(directory.temporary_data) in await cluster.ask_host("", "paths")
        manager.proceed.set()
        assert await slow == b"\0" * 300_000


async def test_request_finishes_after_its_command_was_interrupted(served):
    directory, manager = served
    async with open_cluster(directory, "", "rollout", print) as cluster:
        asking = asyncio.create_task(cluster.ask_manager("step", value=b""))
        await manager.started.wait()
        asking.cancel()
    manager.proceed.set()
    await manager.finished.wait()


async def test_second_operation_is_refused_until_the_first_ends(served):
    directory, _ = served
    for first in ("rollout", "backup"):
        async with open_cluster(directory, "", first, print):
            with pytest.raises(ClusterError, match=rf"another operation is running: {first} \(pid {os.getpid()} "):
                async with open_cluster(directory, "", "scale", print):
                    pass


@on_virtual_clock
async def test_lease_excludes_others_until_it_is_released_or_expires():
    lease = OperationLease()
    await lease.renew("rollout")
    await lease.release("scale")
    await asyncio.sleep(LEASE_S - 1)
    with pytest.raises(ClusterError, match="running: rollout"):
        await lease.renew("scale")
    await asyncio.sleep(2)
    await lease.renew("scale")
    await lease.release("scale")
    await lease.renew("backup")
