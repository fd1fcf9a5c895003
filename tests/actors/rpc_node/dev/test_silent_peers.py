"""A development chain's sends, pool and mining do not wait out a hung ingress or standby pool."""

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS
from tests.actors.rpc_node.dev.simulated_chain import SimulatedChain, run_on_dev_chain, signed


@pytest.mark.extended
@pytest.mark.parametrize("hung", [INGRESS, "follower"])
def test_calls_do_not_wait_out_a_silent_peer(hung: str) -> None:
    async def scenario(chain: SimulatedChain) -> None:
        follower = next(group for group in chain.cluster.groups if group != chain.leader)
        chain.cluster.network.slots[INGRESS if hung == INGRESS else f"{follower}/builder"].pause()
        started_at = chain.now
        assert await chain.call("txpool_status") == {"pending": "0x0", "queued": "0x0"}
        tx_hash = await chain.call("eth_sendRawTransaction", signed(5, 0))
        assert await chain.nodes[1].call("txpool_status") == {"pending": "0x1", "queued": "0x0"}
        await chain.call("evm_mine")
        await chain.block_of(tx_hash)
        await chain.block_of(await chain.transfer())
        assert chain.now - started_at < 2.0

    run_on_dev_chain(scenario, groups=3)
