"""Tests that the blocks of eth_simulateV1 are as far apart as the chain's own."""

import msgspec
import pytest

from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.support.waiting import until


@pytest.mark.parametrize(("setting_s", "chain_s"), [(0, 1), (0, 12), (3, 3)])
async def test_simulated_blocks_follow_the_block_time(sequencer: SingleSequencer, setting_s: int, chain_s: int) -> None:
    attributes = sequencer.forge.attributes
    sequencer.forge.attributes = lambda parent, **options: msgspec.structs.replace(
        attributes(parent, **options), timestamp=parent.timestamp + chain_s
    )
    blocks = 0 if setting_s else 3  # the setting needs no blocks to infer from
    for _ in range(blocks):
        sequencer.start_block()
        await sequencer.seal()
    async with following_rpc_node(sequencer, block_time_s=setting_s) as node:
        chain = node.driver.chain
        await until(lambda: chain.head.number == blocks, "the node has the blocks")
        for base in (chain.by_number(0), chain.head):
            simulated = await node.server.methods["eth_simulateV1"]({"blockStateCalls": [{}] * 2}, hex(base.number))
            assert [int(each["timestamp"], 16) - base.header.timestamp for each in simulated] == [chain_s, 2 * chain_s]
