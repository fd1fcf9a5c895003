"""A conductor names the peers that it cannot reach, and checks who answers at a peer's URL."""

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import msgspec
import pytest

from flashblocks.actors.conductor.peer_client import PeerClient
from flashblocks.actors.conductor.peers import PeerPoller
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.raft import unreachable
from flashblocks.raft.unreachable import LASTING_S
from tests.actors.conductor.running_groups import SECRET, start_groups, status
from tests.support.ports import free_ports
from tests.support.stubs import responding
from tests.support.virtual_clock import on_virtual_clock
from tests.support.waiting import until


@pytest.mark.extended
@on_virtual_clock
async def test_lost_peer_is_named_until_it_returns(world, tmp_path):
    leader, follower, lost = await start_groups(world, tmp_path, 3)
    epoch = status(leader)["epoch"]
    await lost.kill_conductor()
    await asyncio.sleep(LASTING_S - 0.5)
    assert status(leader)["problems"] == [], "a restart is no problem"
    await until(lambda: len(status(follower)["problems"]) == len(status(leader)["problems"]) == 2, wait_s_max=5)
    raft, rpc = status(leader)["problems"]
    assert raft.startswith(f"cannot reach the Raft port of {lost.name} at {lost.settings.raft_peers[lost.name]}: ")
    assert rpc.startswith(f"cannot reach the RPC port of {lost.name} at {lost.conductor_url}: ")
    await lost.start_conductor()
    await until(lambda: not status(follower)["problems"] + status(leader)["problems"], wait_s_max=3)
    assert status(leader)["epoch"] == epoch


@pytest.mark.extended
@on_virtual_clock
async def test_other_conductor_at_a_peers_url_is_named_and_moves_no_leadership(world, tmp_path):
    leader, first, second = await start_groups(world, tmp_path, 3)
    epoch = status(leader)["epoch"]
    conductor = leader.conductor.component

    async def use_urls(urls):
        settings = msgspec.structs.replace(leader.settings, peer_urls=urls)
        await until(leader.conductor.process.spawn(conductor.update_addresses(settings)).done)

    await use_urls({first.name: second.conductor_url, second.name: second.conductor_url})
    (problem,) = await until(lambda: status(leader)["problems"], wait_s_max=LASTING_S + 2)
    assert (
        problem == f"cannot reach the RPC port of {first.name} at {second.conductor_url}: {second.name} answers there"
    )
    assert conductor.control.core.context.peers.silent == {first.name}
    await use_urls({second.name: second.conductor_url})
    assert status(leader)["problems"] == []
    assert (status(leader)["role"], status(leader)["epoch"]) == ("leader", epoch)


def readiness_of(name):
    report = {"node": name, "readiness": 4, "headNumber": 7, "paused": False}
    return {"flashblocks_readiness": responding(report), "name": responding(name)}


@asynccontextmanager
async def stale_name(monkeypatch, wrong_methods):
    """Yield the poller and the other client of peer b, the poller's reports, and a function that corrects b's name."""
    (port,) = free_ports(1)
    record = ["127.0.0.3"]
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *rest, **options: resolve(record[-1], *rest, **options))
    monkeypatch.setattr(unreachable, "LASTING_S", 0.0)
    reports = []
    async with AsyncExitStack() as cleanup:
        for address, methods in ("127.0.0.2", readiness_of("b")), ("127.0.0.3", wrong_methods):
            server = REAL_PLATFORM.rpc_server(address, port, methods, name="conductor", log=NULL_LOGGER)
            await server.start()
            cleanup.push_async_callback(server.close)
        url = f"http://localhost:{port}"
        relay = PeerClient(url, SECRET, REAL_PLATFORM)
        poller = PeerPoller(
            {"b": RpcClient(url)}, lambda event: reports.append(event.report), NULL_LOGGER, relay.on_identity
        )
        cleanup.push_async_callback(relay.close)
        cleanup.push_async_callback(poller.close)
        yield poller, relay, reports, lambda: record.append("127.0.0.2")


@pytest.mark.parametrize(
    ("methods", "reason"),
    [
        (readiness_of("c"), "c answers there"),
        ({}, "does not exist"),
        ({"flashblocks_readiness": responding("0x1")}, "the response is not a conductor's"),
    ],
)
async def test_poll_follows_a_corrected_host_name(monkeypatch, methods, reason):
    async with stale_name(monkeypatch, methods) as (poller, _, reports, correct):
        await asyncio.gather(poller.refresh(), poller.refresh())
        assert reports == [None, None] and reason in poller.problems[0]
        correct()
        await poller.refresh()
        assert (reports[-1].head_number, poller.problems) == (7, [])


async def test_other_calls_leave_the_wrong_conductor_too(monkeypatch):
    async with stale_name(monkeypatch, readiness_of("c")) as (poller, relay, _, correct):
        assert await relay.call("name", timeout_s=60) == "c"
        await poller.refresh()
        with pytest.raises(RpcNoResponse, match="c answers"):
            await relay.call("name", timeout_s=60)
        correct()
        await poller.refresh()
        assert await relay.call("name", timeout_s=60) == "b"


async def test_problem_omits_the_password_of_a_url(monkeypatch):
    monkeypatch.setattr(unreachable, "LASTING_S", 0.0)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    poller = PeerPoller({"b": RpcClient(f"http://me:secret@{address}")}, [].append, NULL_LOGGER, responding(None))
    await poller.refresh()
    await poller.close()
    (problem,) = poller.problems
    assert f"b at http://{address}: " in problem and "secret" not in problem
