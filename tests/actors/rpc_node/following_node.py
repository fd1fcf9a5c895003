"""An rpc-node that follows a single sequencer: its start on the virtual clock, and waiting for its pending block."""

import asyncio
from pathlib import Path
from typing import Any

from flashblocks.actors.fallback_el.actor import FallbackEl
from flashblocks.actors.fallback_el.actor import Settings as FallbackElSettings
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.rpc_node.actor import RpcNode, Settings
from tests.actors.op_node.single_sequencer import LOG, SingleSequencer
from tests.support.virtual_clock import World
from tests.support.waiting import until

OTHER_CLIENT = {"X-Forwarded-For": "10.1.2.3"}


async def wait_for_pending(node: RpcNode, number: int, index: int) -> None:
    await until(
        lambda: (s := node.driver.pending()) is not None and (s.number, s.index) == (number, index),
        f"flashblock {number}.{index} is pending",
    )


async def start_node(world: World, directory: Path, **changes: Any) -> tuple[SingleSequencer, RpcNode, RpcClient]:
    """Start a sequencer with an open block 1, an rpc-node that follows it, and a client of that node."""
    platform = world.platform
    sequencer = SingleSequencer(directory)
    await sequencer.el.close()
    genesis_path = str(sequencer.genesis_path)
    sequencer.el = FallbackEl(
        FallbackElSettings(name="el-0", engine_port=0, rpc_port=0, genesis_path=genesis_path), LOG, platform
    )
    sequencer.proxy = platform.frame_server("127.0.0.1", 0, "/ws", greet=sequencer._greet)
    await sequencer.start()
    world.cleanup.push_async_callback(sequencer.close)
    urls = {"stream_urls": [sequencer.stream_url], "execution_urls": [sequencer.rpc_url]}
    settings = Settings(name="rpc-0", port=0, genesis_path=genesis_path, **urls, **changes)
    node = await world.start(RpcNode(settings, LOG, platform))
    sequencer.start_block()
    await asyncio.sleep(0.1)
    assert node.driver.pending() is not None
    return sequencer, node, platform.rpc_client(node.server.url)
