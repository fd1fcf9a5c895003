"""The leader's uplink is limited by Linux's traffic control, with real TCP, TLS and proxies on it."""

import asyncio
import itertools
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.wire.hexadecimal import data
from tests.hosts.deployment import DATA_DIRECTORY, MEASUREMENTS, SEQUENCERS, Deployment, deployed
from tests.support.extremes import hash_of, sign_with_key

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

WAIT_S_MAX = 120.0
SLOW_UPLINK = "tbf rate 2mbit burst 16kb latency 100ms"
LOG_75_KB = bytes.fromhex("620124f85fa000")


@pytest.fixture
def site() -> Iterator[Deployment]:
    with deployed("--groups", "3", sequencers=SEQUENCERS[:3], others=()) as found:
        yield found


def sign_log(key: bytes, nonce: int) -> bytes:
    return sign_with_key(key, nonce, data=LOG_75_KB, gas_limit=1_000_000)


async def wait_for_receipt(rpc: RpcClient, tx_hash: str) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while await rpc.call("eth_getTransactionReceipt", tx_hash) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def keep_busy(rpc: RpcClient, key: bytes) -> None:
    for nonce in itertools.count():
        await rpc.call("eth_sendRawTransaction", data(sign_log(key, nonce)))
        await asyncio.sleep(0.2)


async def test_leader_behind_a_slow_uplink_gives_way_and_says_why(site: Deployment) -> None:
    busy_key, other_key = (bytes.fromhex(key[2:]) for key in site.keys[:2])
    async with AsyncExitStack() as stack:
        target = site.target()
        stack.push_async_callback(target.close)
        rpc = RpcClient(target.rpc_url(), timeout_s=60)
        stack.push_async_callback(rpc.close)
        await target.wait_until_healthy(WAIT_S_MAX)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(tasks.create_task(keep_busy(rpc, busy_key)).cancel)
        await wait_for_receipt(rpc, hash_of(sign_log(busy_key, 10)))
        leader, _ = await target.wait_for_leader(WAIT_S_MAX)

        host = site.host_of(leader.name)
        host.run("tc", "qdisc", "replace", "dev", "eth0", "root", *SLOW_UPLINK.split())
        limited_at = time.monotonic()
        async with asyncio.timeout(WAIT_S_MAX):
            while (await target.wait_for_leader(WAIT_S_MAX))[0].name == leader.name:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        MEASUREMENTS.append(f"another group led {time.monotonic() - limited_at:.1f} s after the uplink became slow")

        await wait_for_receipt(
            rpc, await rpc.call("eth_sendRawTransaction", data(sign_with_key(other_key, to=bytes(20))))
        )
        (log,) = host.file(f"{DATA_DIRECTORY}/logs").glob("conductor-*.jsonl")
        assert '"reason":"slow link"' in log.read_text()
