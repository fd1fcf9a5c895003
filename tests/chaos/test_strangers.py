"""Each kind of stranger does what its name says, and is heard."""

import random

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.chaos.strangers import ADDRESS, FLOODS, HOLD_S, Doors, Stranger


@pytest.mark.parametrize("kind", FLOODS)
async def test_a_stranger_is_answered_and_counts_as_somebody_else(kind, monkeypatch):
    asked = []

    async def answer(*_):
        asked.append(CALLER.get().address)
        return "0x"

    methods = dict.fromkeys(("eth_getBlockByNumber", "eth_call", "eth_sendRawTransaction"), answer)
    rpc = RpcServer("127.0.0.1", 0, methods, name="rpc", log=structlog.get_logger())
    stream = FrameServer("127.0.0.1", 0)
    await rpc.start()
    await stream.start()
    monkeypatch.setattr("flashblocks.chaos.strangers.HOLD_S", HOLD_S / 20)
    doors = Doors([f"127.0.0.1:{stream.port}"], [f"127.0.0.1:{rpc.port}"], [f"127.0.0.1:{rpc.port}"])
    account = {"private_key": "0x" + "11" * 32}
    stranger = Stranger(doors, {"chain_id": 901, "accounts": [account]}, random.Random(1))
    assert await FLOODS[kind](stranger)
    assert set(asked) <= {ADDRESS}
    assert bool(asked) == (kind in ("batches", "heavy-calls", "waiting-transactions"))
    await rpc.close()
    await stream.close()
