"""The rpc-node's requests to resend flashblocks, on real sockets."""

import asyncio
from contextlib import AsyncExitStack

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.rpc_node.proxy_streams import ProxyStreams
from tests.actors.links.websocket.helpers import Inbox, flashblock_frame, start_server
from tests.support.narrow_link import NarrowLink
from tests.support.waiting import until


async def test_resend_lasts_until_a_large_flashblock_has_arrived(idle_clock):
    idle_clock.speed = 20
    missing = flashblock_frame(7, 1, bytes(1_000_000))
    proxy = FrameServer("127.0.0.1", 0, greet=lambda query: [missing])
    inbox = Inbox()
    tasks = Tasks()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(proxy.close)
        link = await stack.enter_async_context(NarrowLink(12))
        stack.push_async_callback(tasks.close)
        url = await link.to(await start_server(proxy))
        streams = ProxyStreams([url], inbox, Inbox(), lambda: missing.key, tasks, None, idle_clock.platform)
        assert streams.request_resend(*missing.key)
        assert await asyncio.wait_for(inbox.wait_for(1), 10) == [missing]
        await until(lambda: not proxy.peers)
