"""The genesis makes a chain a development chain, and any other chain has none of its behaviour."""

import asyncio
import json

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.op_node.actor import OpNode
from flashblocks.actors.op_node.settings import Settings
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.op_node import l1
from flashblocks.op_node.dev_clock import DevClock
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX
from tests.actors.rpc_node.dev.mining import flashblock_counts, send_raw
from tests.actors.rpc_node.dev.simulated_chain import run_on_dev_chain


@pytest.mark.extended
def test_other_chain_ignores_the_mark_of_a_block_on_demand(monkeypatch):
    monkeypatch.setattr(l1, "beacon_root", lambda parent_hash: ON_DEMAND_PREFIX + parent_hash[8:])

    async def scenario(chain):
        await asyncio.sleep(0.3)
        receipt = await chain.call("eth_getTransactionReceipt", await send_raw(chain.call))
        assert int(receipt["blockHash"], 16) == 0, "it is preconfirmed in an open block"
        block = await chain.block()
        assert block["parentBeaconBlockRoot"].startswith(data(ON_DEMAND_PREFIX))
        assert block["number"] == int(receipt["blockNumber"], 16) and flashblock_counts(chain, 1)[0] >= 10
        with pytest.raises(RpcRejected, match="cannot be rewound"):
            await chain.call("evm_snapshot")

    run_on_dev_chain(scenario, rewindable=False)


@pytest.mark.parametrize(("in_genesis", "rewindable"), [(False, False), (True, False), (False, True)])
async def test_genesis_or_released_setting_selects_the_clock(tmp_path, in_genesis, rewindable):
    genesis = default_genesis()
    genesis["config"]["devChain"] = in_genesis
    path = tmp_path / "genesis.json"
    path.write_text(json.dumps(genesis))
    settings = Settings(
        name="op-node",
        genesis_path=str(path),
        genesis_hash=data(bytes(32)),
        engine_url="http://127.0.0.1:1",
        rewindable=rewindable,
    )
    node = OpNode(settings, NULL_LOGGER)
    await node.close()
    assert isinstance(node.core.driver.clock, DevClock) == (in_genesis or rewindable)
