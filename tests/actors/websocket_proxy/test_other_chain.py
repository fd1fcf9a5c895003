"""A proxy stays on its chain when one upstream address starts to answer for another."""

import json
from contextlib import AsyncExitStack

import pytest
import structlog
from websockets.asyncio.client import connect

from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.wire.chain_identity import CHAIN_HEADER, ChainIdentity
from tests.actors.websocket_proxy.upstreams import flashblock_frame, position_of
from tests.waiting import until

OWN = ChainIdentity("901", "0x" + "11" * 32, "aa")


@pytest.mark.parametrize("has_genesis", [False, True])
@pytest.mark.parametrize("other", [ChainIdentity("902", OWN.genesis_hash, "aa"), ChainIdentity("901", "0x22", "bb")])
async def test_subscribers_get_no_block_of_another_chain(tmp_path, caplog, has_genesis, other):
    (tmp_path / "chain.json").write_text(json.dumps({"chain_id": 901, "genesis_hash": OWN.genesis_hash, "run": "aa"}))
    async with AsyncExitStack() as stack:

        async def started(each):
            stack.push_async_callback(each.close)
            await each.start()
            return each

        kept, replaced = [await started(FrameServer("127.0.0.1", 0, chain=OWN)) for _ in range(2)]
        ports = kept.port, replaced.port
        urls = [f"ws://127.0.0.1:{port}/ws" for port in ports]
        settings = Settings(port=0, upstream_ws=urls, genesis_path=str(tmp_path / "genesis.json") * has_genesis)
        proxy = await started(WebsocketProxy(settings, structlog.get_logger()))
        await until(lambda: all(each["connected"] for each in proxy.status()["upstreams"]))
        subscriber = await stack.enter_async_context(connect(f"ws://127.0.0.1:{proxy.port}/ws", proxy=None))
        assert subscriber.response.headers[CHAIN_HEADER] == OWN.encode()
        await until(lambda: proxy.status()["subscribers"])
        kept.publish(flashblock_frame(1, 0))
        assert position_of(await subscriber.recv()) == (1, 0)

        await replaced.close()
        ahead = [flashblock_frame(5, 0, epoch=9)]
        foreign = await started(FrameServer("127.0.0.1", ports[1], greet=lambda query: ahead, chain=other))
        await until(lambda: foreign.counters.connects > 2)
        kept.publish(flashblock_frame(1, 1))
        assert position_of(await subscriber.recv()) == (1, 1)
        assert [each["connected"] for each in proxy.status()["upstreams"]] == [True, False]
        assert f"{urls[1]} belongs to another chain ({other})" in caplog.text
