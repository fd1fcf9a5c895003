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
from tests.support.waiting import until

OWN = ChainIdentity("901", "0x" + "11" * 32, "aa")


async def started(stack, component):
    stack.push_async_callback(component.close)
    await component.start()
    return component


@pytest.mark.parametrize("has_genesis", [False, True])
@pytest.mark.parametrize("other", [ChainIdentity("902", OWN.genesis_hash, "aa"), ChainIdentity("901", "0x22", "bb")])
async def test_subscribers_get_no_block_of_another_chain(tmp_path, caplog, has_genesis, other):
    (tmp_path / "chain.json").write_text(json.dumps({"chain_id": 901, "genesis_hash": OWN.genesis_hash, "run": "aa"}))
    async with AsyncExitStack() as stack:
        kept, replaced = [await started(stack, FrameServer("127.0.0.1", 0, chain=OWN)) for _ in range(2)]
        ports = kept.port, replaced.port
        urls = [f"ws://127.0.0.1:{port}/ws" for port in ports]
        settings = Settings(port=0, upstream_ws=urls, genesis_path=str(tmp_path / "genesis.json") * has_genesis)
        proxy = await started(stack, WebsocketProxy(settings, structlog.get_logger()))
        await until(lambda: all(each["connected"] for each in proxy.status()["upstreams"]))
        subscriber = await stack.enter_async_context(connect(f"ws://127.0.0.1:{proxy.port}/ws", proxy=None))
        assert subscriber.response.headers[CHAIN_HEADER] == OWN.encode()
        await until(lambda: proxy.status()["subscribers"])
        kept.publish(flashblock_frame(1, 0))
        assert position_of(await subscriber.recv()) == (1, 0)

        await replaced.close()
        ahead = [flashblock_frame(5, 0, epoch=9)]
        foreign = await started(stack, FrameServer("127.0.0.1", ports[1], greet=lambda query: ahead, chain=other))
        await until(lambda: foreign.counters.connects > 2)
        kept.publish(flashblock_frame(1, 1))
        assert position_of(await subscriber.recv()) == (1, 1)
        assert [each["connected"] for each in proxy.status()["upstreams"]] == [True, False]
        assert f"{urls[1]} belongs to another chain ({other})" in caplog.text


async def test_connected_upstream_is_ignored_once_the_others_have_outvoted_it():
    async with AsyncExitStack() as stack:
        other = ChainIdentity("901", "0x22", "bb")
        outvoted, replaced = [await started(stack, FrameServer("127.0.0.1", 0, chain=other)) for _ in range(2)]
        own = await started(stack, FrameServer("127.0.0.1", 0, chain=OWN))
        ports = outvoted.port, replaced.port, own.port
        settings = Settings(port=0, upstream_ws=[f"ws://127.0.0.1:{port}/ws" for port in ports])
        proxy = await started(stack, WebsocketProxy(settings, structlog.get_logger()))
        await until(lambda: [each["connected"] for each in proxy.status()["upstreams"]] == [True, True, False])
        await replaced.close()
        await started(stack, FrameServer("127.0.0.1", ports[1], chain=OWN))
        await until(lambda: all(each["connected"] for each in proxy.status()["upstreams"]))
        subscriber = await stack.enter_async_context(connect(f"ws://127.0.0.1:{proxy.port}/ws", proxy=None))
        await until(lambda: proxy.status()["subscribers"])
        outvoted.publish(flashblock_frame(5, 0, epoch=9))
        await outvoted.close()
        await until(lambda: not proxy.status()["upstreams"][0]["connected"], "the proxy has read to the end")
        own.publish(flashblock_frame(1, 0))
        assert position_of(await subscriber.recv()) == (1, 0)
