"""Steps that send transactions to a simulated development chain, and inspect the blocks that it mines."""

import asyncio

import pytest

from tests.actors.rpc_node.dev.simulated_chain import RECIPIENT, SENDER

KEYLESS = "0x" + "22" * 20
BOTH_BLOCK_TIMES = pytest.mark.parametrize("subsecond", [False, True], ids=["2s", "200ms"])


async def send_raw(call, **fields):
    signed = await call("eth_signTransaction", {"from": SENDER, "to": RECIPIENT, "value": "0x1", **fields})
    return await call("eth_sendRawTransaction", signed["raw"])


async def mined_time(chain, *params):
    await chain.call("evm_mine", *params)
    return (await chain.block())["timestamp"]


async def idle_until_next_block(chain):
    """Return the next block that the clock seals, once the one after it is open."""
    number = (await chain.block())["number"]
    while (head := await chain.block())["number"] == number:  # noqa: ASYNC110 – there is no notification
        await asyncio.sleep(0.05)
    await asyncio.sleep(0.1)
    return head


def flashblock_counts(chain, blocks):
    """Return how many flashblocks each of the newest blocks has in the Raft log."""
    state = chain.component(f"{chain.leader}/conductor").control.core.context.raft_status.replicated_state
    return [len(block.entries) for block in state.sealed_blocks[-blocks:]]
