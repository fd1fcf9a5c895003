"""A group that has missed large blocks catches up over a link of three times the chain's rate, without an election."""

import asyncio
import itertools
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from random import Random

import pytest

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.op_node.rollup import BLOCK_TIME_S
from flashblocks.wire.hexadecimal import data
from tests.hosts.deployment import MEASUREMENTS, SEQUENCERS, Deployment, deployed

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

CALLDATA_BYTES = 100_000
RANDOM_BYTES = 30_000  # the rest is zeros, because the DA footprint limits a block's compressed size
SEND_INTERVAL_S = 0.4  # 500 kB in each block, or 2 Mbit/s; two cores must execute them seven times
MBIT_PER_S = 6
DELAY_S = 0.04
MISSED_BLOCKS = 50  # more than the Raft log keeps, and more than a conductor pushes to its op-node
HEALTHY_S_MAX = 120.0
CATCH_UP_S_MAX = 300.0


@pytest.fixture
def site() -> Iterator[Deployment]:
    with deployed("--groups", "3", sequencers=SEQUENCERS[:3], others=()) as found:
        yield found


async def fill_blocks(rpc: RpcClient, accounts: list[AccountEntry]) -> None:
    """Send large transactions until cancelled."""
    chain_id = int(await rpc.call("eth_chainId"), 16)
    random = Random(1)
    started_at = time.monotonic()
    for count in itertools.count():
        nonce, sender = divmod(count, len(accounts))
        raw = sign_transaction(
            bytes.fromhex(accounts[sender].private_key[2:]),
            chain_id=chain_id,
            nonce=nonce,
            to=bytes.fromhex(accounts[sender].address[2:]),
            data=random.randbytes(RANDOM_BYTES).ljust(CALLDATA_BYTES, b"\0"),
            gas_limit=4_100_000,
            max_fee_per_gas=10**12,
        )
        await rpc.call("eth_sendRawTransaction", data(raw))
        await asyncio.sleep(started_at + (count + 1) * SEND_INTERVAL_S - time.monotonic())


async def read_block_bytes(rpc: RpcClient, first: int, last: int) -> float:
    """Return the average size of these blocks."""
    blocks = [await rpc.call("eth_getBlockByNumber", hex(number), False) for number in range(first, last + 1)]
    return sum(int(block["size"], 16) for block in blocks) / len(blocks)


async def test_group_that_missed_large_blocks_catches_up_without_an_election(site: Deployment) -> None:
    network = site.machines.network
    async with AsyncExitStack() as stack:
        target = site.target()
        stack.push_async_callback(target.close)
        rpc = RpcClient(target.rpc_url(), timeout_s=60)
        stack.push_async_callback(rpc.close)
        await target.wait_until_healthy(HEALTHY_S_MAX)
        leader, before = await target.wait_for_leader(HEALTHY_S_MAX)
        follower = next(group for group in target.groups() if group.name != leader.name)
        host = site.host_of(follower.name).name
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(tasks.create_task(fill_blocks(rpc, target.endpoints().accounts)).cancel)

        network.cut([host], SEQUENCERS[:3])
        first = int(await rpc.call("eth_blockNumber"), 16) + 1
        await asyncio.sleep(MISSED_BLOCKS * BLOCK_TIME_S)  # a chain that started late builds its first blocks faster
        while int(await rpc.call("eth_blockNumber"), 16) < first + MISSED_BLOCKS:  # noqa: ASYNC110
            await asyncio.sleep(1)
        network.narrow(host, MBIT_PER_S)
        network.slow([host], delay_s=DELAY_S)
        network.reconnect([host])
        reconnected_at = time.monotonic()
        target.excuses.must_return.add(follower.name)
        await target.wait_for_actor(follower.name, "conductor", 0, CATCH_UP_S_MAX)
        took_s = time.monotonic() - reconnected_at

        still_leader, after = await target.wait_for_leader(HEALTHY_S_MAX)
        assert (still_leader.name, after.raw["raft"]["term"]) == (leader.name, before.raw["raft"]["term"])
        block_bytes = await read_block_bytes(rpc, first, after.sealed)
        assert block_bytes > 4 * CALLDATA_BYTES
        MEASUREMENTS.append(
            f"missed {MISSED_BLOCKS} blocks of {block_bytes / 1e6:.1f} MB: in sync after {took_s:.0f} s "
            f"over {MBIT_PER_S} Mbit/s"
        )
