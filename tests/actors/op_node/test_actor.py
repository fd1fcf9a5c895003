import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.deposits import encode_user_deposit
from flashblocks.op_node.l1 import L1_BLOCK_TIME_S
from flashblocks.op_node.origin import select_origin
from flashblocks.tracing.log_sinks import flush_logs
from flashblocks.tracing.logs import get_logger
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.op_node_harness import GENESIS_HASH, running_harness
from tests.support.ports import free_ports
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


async def test_nothing_is_inserted_that_was_not_committed(tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=5) as harness:
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 6, "blocks")
        inserted = {envelope.payload.block_hash for envelope in harness.engine.blocks.values() if envelope is not None}
        assert inserted <= {envelope.payload.block_hash for envelope in harness.conductor.committed}
        numbers = [envelope.payload.block_number for envelope in harness.conductor.committed]
        assert numbers == list(range(1, len(numbers) + 1))


@on_virtual_clock
async def test_sequencer_gossips_blocks_to_peers(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path / "b", behind_s=5, platform=world.platform) as follower:
        await follower.wait_until_ready()
        peers = [f"http://127.0.0.1:{follower.port}"]
        async with running_harness(
            tmp_path / "a", behind_s=5, gossip=True, peer_op_node_urls=peers, platform=world.platform
        ) as harness:
            await harness.start_sequencer()
            await until(lambda: follower.node.core.head.number >= 3, "the sequencer's blocks")
            assert follower.conductor.committed == []


@on_virtual_clock
async def test_a_late_chain_is_caught_up_back_to_back(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=60, platform=world.platform) as harness:
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 40, "more than a block a second", wait_s_max=10)


@pytest.mark.extended
async def test_blocks_go_on_when_the_wall_clock_jumps_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_harness(tmp_path) as harness:
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 2, "blocks on time")
        wall = time.time
        monkeypatch.setattr("flashblocks.actors.component.clock.JUMP_S_MAX", 1_000)
        monkeypatch.setattr(time, "time", lambda: wall() - 600)
        number = harness.node.core.head.number
        await until(
            lambda: harness.node.core.head.number >= number + 2,
            "two more blocks, although the wall clock is still behind",
        )


@pytest.mark.parametrize(
    ("set_up", "block_hash", "text"),
    [
        ("not leading", GENESIS_HASH, "sequencer is not the leader, aborting"),
        ("no conductor", GENESIS_HASH, "sequencer leader check failed"),
        ("", b"\x01" * 32, "block hash does not match: head 0xaaaa"),
        ("running", GENESIS_HASH, "sequencer already running"),
    ],
)
async def test_start_is_rejected_with_op_node_error_messages(
    tmp_path: Path, set_up: str, block_hash: bytes, text: str
) -> None:
    async with running_harness(tmp_path) as harness:
        await harness.wait_until_ready()
        harness.conductor.leads = set_up != "not leading"
        if set_up == "no conductor":
            await harness.conductor.server.close()
        if set_up == "running":
            await harness.start_sequencer()
        with pytest.raises(RpcRejected, match=text):
            await harness.rpc.call("admin_startSequencer", data(block_hash))


async def test_an_op_node_serves_before_its_engine_does(tmp_path: Path) -> None:
    async with running_harness(tmp_path) as harness:
        await harness.engine.server.close()
        await harness.stop()
        await harness.start()
        assert (await harness.rpc.get("/readyz"))[0] == 503
        with pytest.raises(RpcRejected, match="not known yet"):
            await harness.rpc.call("optimism_syncStatus")
        with pytest.raises(RpcRejected, match="no prestate, cannot determine"):
            await harness.rpc.call("admin_startSequencer", data(GENESIS_HASH))
        await harness.engine.server.start()
        await harness.wait_until_ready()
        assert (await harness.rpc.get("/readyz"))[0] == 200


@on_virtual_clock
async def test_a_prefix_mismatch_is_sealed_again(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=3, platform=world.platform) as harness:
        harness.conductor.responses = ["prefix mismatch: seal names index 3, committed is 4"] * 2
        await harness.start_sequencer()
        await until(lambda: harness.conductor.committed, "a commit")
        assert harness.engine.calls.count("getPayload") >= 3
        assert len(harness.conductor.submitted) >= 3


@on_virtual_clock
async def test_an_unknown_commit_repeats_the_same_payload(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=3, conductor_rpc_timeout_ms=100, platform=world.platform) as harness:
        harness.conductor.responses = [0.4]
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 1, "the block is inserted")
        first, second, *_ = harness.conductor.submitted
        assert first == second


@on_virtual_clock
async def test_the_open_block_is_resumed(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        await harness.wait_until_ready()
        node = harness.node
        head = harness.node.core.head
        origin = select_origin(node.core.config, node.core.l1, head, world.time())
        harness.conductor.open_block = {
            "number": "0x1",
            "payloadId": "0x04" + "00" * 7,
            "parentHash": data(GENESIS_HASH),
            "attributes": next_attributes(node.core.config, node.core.l1, head, origin).to_json()
            | {"gasLimit": "0x7b"},
            "lastIndex": "0x3",
        }
        await harness.start_sequencer()
        builds = await until(
            lambda: list(harness.engine.builds.values()), "a build"
        )  # the next block's build may have started too
        assert builds[0].attributes.gas_limit == 123, "the open block's attributes are used, not locally computed ones"


@on_virtual_clock
async def test_stop_returns_the_committed_head_and_is_idempotent(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=3, platform=world.platform) as harness:
        with pytest.raises(RpcRejected, match="sequencer not running"):
            await harness.rpc.call("admin_stopSequencer")
        harness.conductor.responses = [0.2]
        await harness.start_sequencer()
        await until(lambda: harness.conductor.submitted, "a commit is in flight")
        stopped_at = await harness.rpc.call("admin_stopSequencer")
        assert stopped_at == data(harness.conductor.submitted[0].payload.block_hash)
        assert await harness.rpc.call("admin_sequencerActive") is False
        assert len(harness.conductor.submitted) == 1


async def test_log_level_can_be_changed(tmp_path: Path) -> None:
    log = get_logger("op-node", 0, log_dir=tmp_path / "logs", level="error")
    async with running_harness(tmp_path, log=log) as harness:
        await harness.wait_until_ready()
        harness.node.log.info("before")
        assert await harness.rpc.call("admin_setLogLevel", "INFO") is None
        harness.node.log.info("after")
        with pytest.raises(RpcRejected, match="unknown level"):
            await harness.rpc.call("admin_setLogLevel", "loud")
    flush_logs(60)
    output = (tmp_path / "logs" / "op-node-0.jsonl").read_text()
    assert '"after"' in output and '"before"' not in output


async def test_set_recover_mode_accepts_only_booleans(tmp_path: Path) -> None:
    async with running_harness(tmp_path) as harness:
        with pytest.raises(RpcRejected, match="expected true or false"):
            await harness.rpc.call("admin_setRecoverMode", "false")  # a non-empty string must not count as true
        assert await harness.rpc.call("admin_setRecoverMode", False) is None


@on_virtual_clock
async def test_stop_is_bounded_when_the_commit_hangs(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=3, platform=world.platform) as harness:
        hangs = asyncio.Event()
        harness.conductor.responses = [hangs]
        await harness.start_sequencer()
        await until(lambda: harness.conductor.submitted, "a commit is in flight")
        assert await harness.rpc.call("admin_stopSequencer", timeout_s=5.0) == data(GENESIS_HASH)
        assert await harness.rpc.call("admin_sequencerActive") is False
        hangs.set()


async def payloads(world: World, directory: Path, count: int) -> list[Any]:
    """Return `count` payloads built by another op-node, followed by the genesis time of their chain."""
    async with running_harness(directory, behind_s=30, platform=world.platform) as other:
        await other.start_sequencer()
        await until(lambda: len(other.conductor.committed) >= count, "payloads")
        envelopes = [envelope.to_json() for envelope in other.conductor.committed[:count]]
        envelopes.append(other.genesis_time)
        return envelopes


@on_virtual_clock
async def test_follower_imports_reordered_and_duplicate_payloads(world: World, tmp_path: Path) -> None:
    *blocks, genesis_time = await payloads(world, tmp_path / "other", 5)
    async with running_harness(tmp_path, behind_s=int(world.time()) - genesis_time, platform=world.platform) as harness:
        await harness.wait_until_ready()
        for block in (blocks[0], blocks[0], blocks[3], blocks[2], blocks[1], blocks[4], blocks[1]):
            await harness.rpc.call("admin_postUnsafePayload", block)
        assert harness.node.core.head.number == 5
        assert data(harness.node.core.head.hash) == blocks[4]["executionPayload"]["blockHash"]


@on_virtual_clock
async def test_payload_with_bad_hash_is_rejected(world: World, tmp_path: Path) -> None:
    block, genesis_time = await payloads(world, tmp_path / "other", 1)
    async with running_harness(tmp_path, behind_s=int(world.time()) - genesis_time, platform=world.platform) as harness:
        await harness.wait_until_ready()
        block["executionPayload"]["blockHash"] = "0x" + "66" * 32
        with pytest.raises(RpcRejected, match="payload has bad block hash"):
            await harness.rpc.call("admin_postUnsafePayload", block)
        with pytest.raises(RpcRejected, match="executionPayload"):
            await harness.rpc.call("admin_postUnsafePayload", {})
        assert harness.node.core.head.number == 0


@on_virtual_clock
async def test_sequencer_abandons_build_for_committed_block(world: World, tmp_path: Path) -> None:
    block, genesis_time = await payloads(world, tmp_path / "other", 1)
    async with running_harness(tmp_path, behind_s=int(world.time()) - genesis_time, platform=world.platform) as harness:
        harness.conductor.responses = ["node is not the leader"] * 1000
        await harness.start_sequencer()
        await harness.rpc.call("admin_postUnsafePayload", block)
        assert harness.node.core.head.number == 1
        await until(
            lambda: any(one.payload.block_number == 2 for one in harness.conductor.submitted),
            "the sequencer builds on the imported block",
        )


@on_virtual_clock
async def test_head_follows_engine_that_lost_blocks(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=10, platform=world.platform) as harness:
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 5, "blocks")
        await harness.rpc.call("admin_stopSequencer")
        harness.engine.head = GENESIS_HASH
        await harness.rpc.call("admin_resetDerivationPipeline")
        await until(lambda: harness.node.core.head.number == 0, "op-node adopts the engine's head")
        for envelope in harness.conductor.committed[:5]:
            await harness.rpc.call("admin_postUnsafePayload", envelope.to_json())
        assert harness.node.core.head.number == 5


async def test_rpc_responses_match_op_node_format(tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=30) as harness:
        await harness.start_sequencer()
        await until(lambda: harness.node.core.head.number >= 30, "blocks")
        status = await harness.rpc.call("optimism_syncStatus")
        assert set(status) == {
            "current_l1",
            "current_l1_finalized",
            "head_l1",
            "safe_l1",
            "finalized_l1",
            "unsafe_l2",
            "safe_l2",
            "finalized_l2",
            "pending_safe_l2",
            "cross_unsafe_l2",
            "local_safe_l2",
        }
        unsafe = status["unsafe_l2"]
        assert set(unsafe) == {"hash", "number", "parentHash", "timestamp", "l1origin", "sequenceNumber"}
        assert unsafe["timestamp"] == harness.genesis_time + unsafe["number"]
        assert unsafe["l1origin"]["number"] == unsafe["number"] // L1_BLOCK_TIME_S
        output = await harness.rpc.call("optimism_outputAtBlock", "0x5")
        assert output["blockRef"]["number"] == 5 and output["version"] == "0x" + "00" * 32
        with pytest.raises(RpcRejected, match="not found"):
            await harness.rpc.call("optimism_outputAtBlock", "0xffff")
        assert (await harness.rpc.call("optimism_rollupConfig"))["l2_chain_id"] == 901
        assert (await harness.rpc.call("optimism_version")).startswith("v")
        assert (await harness.rpc.call("opp2p_peerStats"))["connected"] == 0
        assert await harness.rpc.call("admin_conductorEnabled") is True
        assert (await harness.rpc.call("flashblocks_status"))["role"] == "sequencer"


async def test_without_a_conductor_an_op_node_sequences_by_itself(tmp_path: Path) -> None:
    async with running_harness(tmp_path, behind_s=5, conductor_enabled=False, sequencer_stopped=False) as harness:
        await until(lambda: harness.node.core.head and harness.node.core.head.number >= 3, "blocks")
        assert harness.conductor.submitted == []


@on_virtual_clock
async def test_injected_deposit_reaches_the_peer_and_the_first_block_of_its_epoch(world: World, tmp_path: Path) -> None:
    ports = free_ports(2)
    peers = [f"http://127.0.0.1:{port}" for port in ports]
    behind_s = L1_BLOCK_TIME_S - 5  # the next L1 block is five seconds away, just over the deposit lead time
    async with running_harness(
        tmp_path, behind_s=behind_s, rpc_port=ports[0], peer_op_node_urls=peers[1:], platform=world.platform
    ) as harness:
        async with running_harness(
            tmp_path / "other",
            behind_s=behind_s,
            rpc_port=ports[1],
            peer_op_node_urls=peers[:1],
            platform=world.platform,
        ) as other:
            await until(
                lambda: harness.node.status()["peers"] and other.node.status()["peers"], "the peers are connected"
            )
            sent = {"from": "0x" + "11" * 20, "to": "0x" + "22" * 20, "mint": "0x64", "value": "0x64"}
            output = await harness.rpc.call("flashblocks_injectDeposit", sent)
            assert output["peersTold"] == 1
            number = int(output["l1BlockNumber"], 16)
            deposit = other.node.core.l1.deposits(number)[0]
            assert (deposit.sender, deposit.mint) == (b"\x11" * 20, 100)
            await other.start_sequencer()

            def blocks() -> list[Envelope]:
                wanted = encode_user_deposit(deposit, other.node.core.l1.block(number).hash, 0)
                return [one for one in other.conductor.committed if wanted in one.payload.transactions]

            await until(blocks, "the deposit is in a block")
            assert len(blocks()) == 1 and len(blocks()[0].payload.transactions) == 2
        await harness.stop()
        await harness.start()
        assert harness.node.core.l1.deposits(number) == (deposit,), "deposits survive a restart"


@on_virtual_clock
async def test_sequencer_keeps_its_origin_until_its_peer_has_been_asked(world: World, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    options = {"behind_s": L1_BLOCK_TIME_S - 5, "platform": world.platform}
    async with running_harness(tmp_path, peer_op_node_urls=[f"http://127.0.0.1:{port}"], **options) as harness:
        await harness.start_sequencer()
        await asyncio.sleep(L1_BLOCK_TIME_S)
        assert harness.node.core.head.number > 6
        assert harness.node.core.head.l1_origin.number == 0
        async with running_harness(tmp_path / "other", rpc_port=port, **options):
            await until(lambda: harness.node.core.head.l1_origin.number == 1, "the origin advances")


async def test_rejects_invalid_deposit(tmp_path: Path) -> None:
    async with running_harness(tmp_path) as harness:
        for bad in ({}, {"from": "0x12"}, "deposit", {"from": "0x" + "11" * 20, "mint": -1}):
            with pytest.raises(RpcRejected):
                await harness.rpc.call("flashblocks_injectDeposit", bad)
