import json
from pathlib import Path

import structlog

from flashblocks.actors.l1.actor import L1, Settings
from tests.virtual_clock import START_UNIX_S, World, on_virtual_clock


@on_virtual_clock
async def test_a_block_is_produced_every_twelve_seconds(world: World, tmp_path: Path) -> None:
    genesis = tmp_path / "genesis.json"
    genesis.write_text(
        json.dumps({"config": {"chainId": 901}, "gasLimit": "0x8583b00", "timestamp": hex(START_UNIX_S)})
    )
    node = await world.start(L1(Settings(genesis_path=str(genesis)), structlog.get_logger(), world.platform))
    client = world.platform.rpc_client(node.server.url)
    for after_s, number in ((11.5, 0), (12.5, 1), (120.5, 10)):
        await world.sleep_until(START_UNIX_S + after_s)
        assert await client.call("eth_blockNumber") == hex(number)
