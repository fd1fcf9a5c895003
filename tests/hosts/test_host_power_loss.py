"""The chain resumes after all hosts lose power, while one sequencer host and the controller's are still down."""

import asyncio
import time
from collections.abc import Sequence

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from tests.clients.first_transaction import first_transactions
from tests.hosts.deployment import EDGE, HEAD, MEASUREMENTS, SEQUENCERS, Deployment
from tests.hosts.host_faults import boot_and_join

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

RECOVERY_S_MAX = 300.0
RESPONSE_S_MAX = 2.0
POLL_S = 0.5


async def head_number(url: str) -> int:
    """Return the latest block number at an Ethereum RPC URL, or -1 if it does not respond."""
    client = RpcClient(url, timeout_s=RESPONSE_S_MAX)
    try:
        return int(str(await client.call("eth_blockNumber")), 16)
    except RpcNoResponse, RpcRejected:
        return -1
    finally:
        await client.close()


async def highest_block(urls: Sequence[str]) -> int:
    """Return the highest block number at any of *urls*."""
    return max(await asyncio.gather(*(head_number(url) for url in urls)))


async def wait_for_block_after(urls: Sequence[str], number: int) -> None:
    """Wait until one of *urls* has a block after *number*."""
    deadline = time.monotonic() + RECOVERY_S_MAX
    while (found := await highest_block(urls)) <= number:
        assert time.monotonic() < deadline, f"the newest block is {found}, it was {number}"
        await asyncio.sleep(POLL_S)


async def wait_for_endpoints_file(deployment: Deployment) -> None:
    """Wait until the controller has written endpoints.json again."""
    deadline = time.monotonic() + RECOVERY_S_MAX
    while not deployment.endpoints_path.exists():
        assert time.monotonic() < deadline, "the controller did not write endpoints.json"
        await asyncio.sleep(POLL_S)


async def test_chain_resumes_after_power_loss_with_one_host_down(deployment: Deployment) -> None:
    machines, endpoints = deployment.machines, deployment.endpoints  # the file is lost with the edge host's /tmp
    rpc = endpoints["rpc"]["http"]
    key = deployment.keys[0]
    first_transactions(rpc, count=5, key=key)
    target = deployment.target()
    try:
        leader, _ = await target.wait_for_leader(RECOVERY_S_MAX)
        missing = deployment.host_of(leader.name)
        urls = {
            deployment.host_of(group["name"]).name: group["actors"]["builder"]["rpc"] for group in endpoints["groups"]
        }
        sealed = await highest_block([*urls.values()])
        assert sealed > 0
        for name in (HEAD, *SEQUENCERS, EDGE):
            machines[name].kill()

        started_at = time.monotonic()
        back = [name for name in SEQUENCERS if name != missing.name]
        await boot_and_join(deployment, machines[HEAD])
        await asyncio.gather(*(boot_and_join(deployment, machines[name]) for name in back))
        joined_s = time.monotonic() - started_at
        # The controller's host is down, so no files are delivered.
        await wait_for_block_after([urls[name] for name in back], sealed)
        flows_s = time.monotonic() - started_at

        await boot_and_join(deployment, machines[EDGE])
        await wait_for_block_after([rpc], sealed)
        await wait_for_endpoints_file(deployment)
        await target.wait_for_leader(RECOVERY_S_MAX)
        assert first_transactions(rpc, count=5, key=key)["transfers"] == 5

        await boot_and_join(deployment, missing)
        for actor in ("conductor", "op-node", "rollup-boost", "builder", "fallback-el"):
            target.excuses.must_return.add(leader.name)
            await target.wait_for_actor(leader.name, actor, 0, RECOVERY_S_MAX)
        MEASUREMENTS.append(
            f"every host off, four groups back: joined after {joined_s:.0f} s, next block {flows_s:.0f} s"
        )
    finally:
        await target.close()
