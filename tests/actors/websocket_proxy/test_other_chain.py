"""A proxy stays on its chain when one upstream address starts to answer for another."""

import dataclasses
import json
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import structlog
from websockets.asyncio.client import connect

from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.wire.chain_identity import CHAIN_HEADER, ChainIdentity
from tests.actors.websocket_proxy.upstreams import flashblock_frame, position_of
from tests.virtual_clock import on_virtual_clock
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


@on_virtual_clock
async def test_connected_upstream_is_ignored_once_the_others_have_outvoted_it(world):
    connect_upstream = Mock(return_value=AsyncMock())
    platform = dataclasses.replace(world.platform, frame_client=connect_upstream)
    settings = Settings(upstream_ws=[f"ws://upstream-{number}" for number in range(3)])
    subscribers = MagicMock(start=AsyncMock(), close=AsyncMock())
    proxy = await world.start(
        WebsocketProxy(settings, structlog.get_logger(), platform, Mock(return_value=subscribers))
    )
    links = list(connect_upstream.call_args_list)
    for link in links:
        link.kwargs["accepts_chain"](ChainIdentity("901", "0x22", "bb"))
    for link in links[1:]:
        link.kwargs["accepts_chain"](OWN)
    from_outvoted, from_majority, _ = (link.args[1] for link in links)
    from_outvoted(flashblock_frame(5, 0, epoch=9))
    from_majority(flashblock_frame(1, 0))
    assert proxy.core.ordering.next_position == (1, 1)
