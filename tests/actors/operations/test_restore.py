"""A restored chain has every block of its backup and continues, on a cluster of another size."""

import asyncio
import json
import shutil
import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.client import ClusterClient
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.operations.backup import back_up
from flashblocks.actors.operations.restore import restore
from flashblocks.execution.chain import checkpoints
from tests.fork.exchange import BOB, address_of, live_exchange
from tests.fork.forked_chain import RECIPIENT, User, forked_cluster
from tests.fork.in_process_cluster import InProcessCluster, eventually, in_process_cluster
from tests.support.waiting import WAIT_S_MAX

pytestmark = pytest.mark.release

FAST = {"block_time_s": 0.2}


class Managed(ClusterClient):
    """An in-process cluster, as an operation sees it."""

    progress = staticmethod(print)

    def __init__(self, system: InProcessCluster) -> None:
        self.data_dir = Path(system.endpoints.data_dir)
        super().__init__(self.data_dir / "endpoints.json")
        self.endpoints = lambda: system.endpoints

    async def ask_host(self, host, request, timeout_s=0, **arguments):
        return await handle_host_request(HostPaths(self.data_dir, self.data_dir), request, arguments)


async def take_backup(user: User, destination: Path):
    cluster = Managed(user.system)
    try:
        return await back_up(cluster, destination)
    finally:
        await cluster.close()


async def sealed(user: User, receipt) -> None:
    await eventually(lambda: user.call("eth_getBlockByNumber", hex(int(receipt["blockNumber"], 16) + 2), False))


async def continues(user: User, summary) -> None:
    following = await eventually(lambda: user.call("eth_getBlockByNumber", hex(summary["number"] + 1), False))
    assert following["parentHash"] == summary["hash"]


def restored_cluster(tmp_path: Path, backup: str = "backup", **options):
    restore(tmp_path / backup, tmp_path / f"from-{backup}", None, print)
    return in_process_cluster(tmp_path / f"from-{backup}", int(time.time()), **options)


async def test_restored_chain_has_history_and_pending_deposits_and_survives_a_failover(tmp_path: Path):
    async with in_process_cluster(tmp_path / "original", int(time.time()), **FAST) as system:
        user = User(system)
        await eventually(lambda: user.call("eth_getBlockByNumber", "0x1", False))
        receipts = [await user.send_and_wait(0, RECIPIENT, value=5)]
        await sealed(user, receipts[0])
        receipts.append(await user.send_and_wait(0, RECIPIENT, value=5))
        await sealed(user, receipts[1])
        op_node = RpcClient(system.components["sequencer-0/op-node"].server.url, timeout_s=WAIT_S_MAX)
        await op_node.call("flashblocks_injectDeposit", {"from": RECIPIENT, "to": RECIPIENT, "mint": hex(100)})
        await op_node.close()
        summary = await take_backup(user, tmp_path / "backup")
    async with restored_cluster(tmp_path, groups=3, **FAST) as system:
        user = User(system)
        await continues(user, summary)
        assert (await user.receipt(receipts[0]["transactionHash"]))["blockNumber"] == receipts[0]["blockNumber"]
        assert await user.call_int("eth_getBalance", RECIPIENT, receipts[0]["blockNumber"]) == 5

        async def has_deposit() -> bool:
            return await user.call_int("eth_getBalance", RECIPIENT, "latest") == 110

        await eventually(has_deposit)
        second = await take_backup(user, tmp_path / "second")
        await system.stop_group(await eventually(lambda: asyncio.sleep(0, system.leader)))
        assert (await user.send_and_wait(0, RECIPIENT, value=5))["status"] == "0x1"
    assert (tmp_path / "original/jwt.hex").read_text() != (tmp_path / "from-backup/jwt.hex").read_text()
    async with restored_cluster(tmp_path, "second", **FAST) as system:
        await continues(User(system), second)


async def test_restored_development_chain_reverts_and_resets(tmp_path: Path):
    async with in_process_cluster(tmp_path / "original", int(time.time()), rewindable=True, **FAST) as system:
        user = User(system)
        await eventually(lambda: user.call("eth_getBlockByNumber", "0x1", False))
        snapshot = await user.call("evm_snapshot")
        await sealed(user, await user.send_and_wait(0, RECIPIENT, value=1))
        assert await user.call("evm_revert", snapshot)
        await sealed(user, await user.send_and_wait(0, RECIPIENT, value=5))
        summary = await take_backup(user, tmp_path / "backup")
    async with restored_cluster(tmp_path, rewindable=True, **FAST) as system:
        user = User(system)
        await continues(user, summary)
        snapshot = await user.call("evm_snapshot")
        await user.send_and_wait(0, RECIPIENT, value=1)
        assert await user.call("evm_revert", snapshot)
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 5
        await user.call("anvil_reset")
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 0
        assert (await user.send_and_wait(0, RECIPIENT, value=1))["status"] == "0x1"


async def test_restored_pruned_chain_continues(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", 16)
    monkeypatch.setattr("flashblocks.execution.chain.chain.STATES_IN_MEMORY_MAX", 8)
    for depth in ("SAFE_DEPTH_L1_BLOCKS", "FINALIZED_DEPTH_L1_BLOCKS"):  # only finalized blocks are pruned
        monkeypatch.setattr(f"flashblocks.op_node.safety_labels.{depth}", 0)
    async with in_process_cluster(tmp_path / "original", int(time.time()) - 10, keep_blocks=16, **FAST) as system:
        user = User(system)
        chain = system.components["sequencer-0/fallback-el"].client.live.chain
        await eventually(lambda: asyncio.sleep(0, chain.earliest_number))
        await sealed(user, await user.send_and_wait(0, RECIPIENT, value=5))
        summary = await take_backup(user, tmp_path / "backup")
    assert summary["pruned"]
    async with restored_cluster(tmp_path, groups=2, **FAST) as system:
        user = User(system)
        await continues(user, summary)
        await sealed(user, await user.send_and_wait(0, RECIPIENT, value=5))
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 10


async def test_restored_fork_fetches_further_state_without_the_original_cache(tmp_path: Path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "new-cache"))
    exchange = live_exchange()
    async with exchange.live as live:
        async with forked_cluster(live, tmp_path, **FAST) as user:
            await sealed(user, await user.send_and_wait(0, RECIPIENT, value=5))
            summary = await take_backup(user, tmp_path / "backup")
        assert summary["secrets"] == ("fork.json",) and not summary["pruned"]
        shutil.rmtree(tmp_path / "cache")
        async with restored_cluster(tmp_path, **FAST) as system:
            user = User(system)
            await continues(user, summary)
            assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 5
            assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
    assert "new-cache" in json.loads((tmp_path / "from-backup/fork.json").read_text())["directory"]
