"""An rpc-node with test methods passes an L1 deposit to an op-node."""

import asyncio

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.wire.jsonrpc import INVALID_PARAMS
from tests.actors.rpc_node.dev.simulated_chain import RECIPIENT, run_on_dev_chain

METHOD = "flashblocks_injectDeposit"
DEPOSIT = {"from": RECIPIENT, "to": RECIPIENT, "mint": "0x7"}


@pytest.mark.release
def test_deposit_is_executed_once_although_the_first_op_node_is_down():
    async def scenario(chain):
        chain.cluster.network.slots[f"{chain.cluster.groups[0]}/op-node"].kill()
        assert await chain.call(METHOD, DEPOSIT)
        await asyncio.sleep(30)  # more than two L1 blocks
        assert await chain.received() == 7

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
def test_errors_say_whether_the_deposit_may_have_been_made():
    async def scenario(chain):
        with pytest.raises(RpcRejected) as raised:
            await chain.call(METHOD, {"mint": "0x1"})
        assert raised.value.code == INVALID_PARAMS

        op_nodes = [chain.cluster.network.slots[f"{group}/op-node"] for group in chain.cluster.groups]

        async def die(_):
            chain.cluster.clock.after(0.0, None, op_nodes[0].kill)
            await asyncio.sleep(1)

        op_nodes[0].component.server.methods[METHOD] = die
        with pytest.raises(RpcRejected, match="may still be executed"):
            await chain.call(METHOD, DEPOSIT)
        op_nodes[1].kill()
        with pytest.raises(RpcRejected, match="no built-in op-node responds"):
            await chain.call(METHOD, DEPOSIT)

    run_on_dev_chain(scenario)
