"""Each kind of link refuses a peer that names another chain, and works with one that names none."""

import asyncio
import json
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.jsonrpc.server import ExtraPaths
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.wire.frames import LeadershipFrame
from flashblocks.wire.transactions import PATH
from tests.support.waiting import until

OWN = {"chain_id": 901, "genesis_hash": "0x" + "11" * 32, "run": "aa"}
PEERS = {
    "the same chain": (OWN, True),
    "another program": (None, True),
    "a chain.json without a run": ({**OWN, "run": ""}, True),
    "another chain id": ({**OWN, "chain_id": 902}, False),
    "another genesis": ({**OWN, "genesis_hash": "0x" + "22" * 32}, False),
    "another chain from the same genesis": ({**OWN, "run": "bb"}, False),
}


def platform_of(directory, chain):
    """Return the platform of a component that has no genesis, in a cluster's data directory."""
    directory.mkdir()
    if chain is not None:
        (directory / "chain.json").write_text(json.dumps(chain))
    return REAL_PLATFORM.for_chain_of(SimpleNamespace(data_dir=str(directory / "proxy-0" / "websocket-proxy")))


@pytest.fixture(params=[(name, side) for name in PEERS for side in ("client", "server")], ids=" as ".join)
async def link(request, tmp_path):
    name, side = request.param
    chain, is_accepted = PEERS[name]
    own, peer = platform_of(tmp_path / "own", OWN), platform_of(tmp_path / "peer", chain)
    async with AsyncExitStack() as stack:

        def closed_later(each):
            stack.push_async_callback(each.close)
            return each

        client, server = (peer, own) if side == "client" else (own, peer)
        yield SimpleNamespace(client=client, server=server, is_accepted=is_accepted, own=closed_later)


async def test_rpc_call_is_not_carried_out_for_another_chain(link, caplog):
    calls = []

    async def method():
        calls.append(1)

    server = link.own(link.server.rpc_server("127.0.0.1", 0, {"m": method}, name="s", log=structlog.get_logger()))
    await server.start()
    client = link.own(link.client.rpc_client(server.url))
    for request in (lambda: client.call("m"), lambda: client.call("m"), lambda: client.get("/healthz")):
        if link.is_accepted:
            await request()
        else:
            with pytest.raises(RpcNoResponse, match=r"belongs to another chain \(chain id 90"):
                await request()
    assert (len(calls), caplog.text.count("another chain")) == ((2, 0) if link.is_accepted else (0, 1))


async def test_frames_of_another_chain_are_not_read(link):
    server = link.own(link.server.frame_server("127.0.0.1", 0, greet=lambda query: [LeadershipFrame(1, True)]))
    await server.start()
    frames = []
    client = link.own(link.client.frame_client(f"ws://127.0.0.1:{server.port}/ws", frames.append))
    await client.start()
    await until(lambda: frames or server.counters.connects > 2)
    assert (bool(frames), bool(client.counters.connects)) == (link.is_accepted, link.is_accepted)


async def test_transaction_link_does_not_connect_to_another_chain(link):
    endpoint = link.server.forwarding_endpoint(lambda *_: asyncio.sleep(0))
    paths = ExtraPaths(links={PATH: endpoint})
    server = link.own(link.server.rpc_server("127.0.0.1", 0, {}, name="s", log=structlog.get_logger(), paths=paths))
    statuses = []

    async def record(request, response):
        statuses.append(response.status)

    server._app.on_response_prepare.append(record)
    await server.start()
    link.own(link.client.forwarding_client(server.url, lambda up: None)).start()
    assert (await until(lambda: statuses))[0] == (101 if link.is_accepted else 421)
