"""Tests that each kind of flood client reaches the server from its own source address."""

import random

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.chaos.faults.client_floods import FLOOD_SOURCE_ADDRESS, FLOODS, HOLD_S, FloodClient, FloodTargets
from tests.support.endpoints import make_endpoints


@pytest.mark.parametrize("kind", FLOODS)
async def test_flood_client_gets_response_and_uses_its_own_address(kind, monkeypatch):
    callers = []

    async def answer(*_):
        callers.append(CALLER.get().address)
        return "0x"

    methods = dict.fromkeys(("eth_getBlockByNumber", "eth_call", "eth_sendRawTransaction"), answer)
    rpc = RpcServer("127.0.0.1", 0, methods, name="rpc", log=structlog.get_logger())
    stream = FrameServer("127.0.0.1", 0)
    await rpc.start()
    await stream.start()
    monkeypatch.setattr("flashblocks.chaos.faults.client_floods.HOLD_S", HOLD_S / 20)
    targets = FloodTargets([f"127.0.0.1:{stream.port}"], [f"127.0.0.1:{rpc.port}"], [f"127.0.0.1:{rpc.port}"])
    account = {"address": "", "private_key": "0x" + "11" * 32}
    client = FloodClient(targets, make_endpoints(accounts=[account]), random.Random(1))
    assert await FLOODS[kind](client)
    assert set(callers) <= {FLOOD_SOURCE_ADDRESS}
    assert bool(callers) == (kind in ("batches", "heavy-calls", "waiting-transactions"))
    await rpc.close()
    await stream.close()
