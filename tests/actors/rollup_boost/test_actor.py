"""Tests of rollup-boost with the real fallback EL as the validator."""

import asyncio
import time
from pathlib import Path

import aiohttp
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineRejected
from flashblocks.actors.rollup_boost.actor import RollupBoost, Settings
from flashblocks.execution.chain.store import StoreFull
from flashblocks.rollup_boost.events import TickEvent
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, ForkchoiceState
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import (
    FlashblockFrame,
)
from flashblocks.wire.jwt import create_token
from tests.actors.rollup_boost.boost_harness import BoostHarness, ChainFiles, quiet_log, running_harness
from tests.support.idle_clock import IdleClock
from tests.support.ports import CLOSED_ADDRESS
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


def prefix(frames: list[FlashblockFrame], count: int) -> Envelope:
    return assemble([decode_body(frame.body) for frame in frames[:count]])


def prefixes(frames: list[FlashblockFrame], least: int) -> list[Envelope]:
    """Return the blocks for all prefixes of at least `least` frames, since a commit may race with getPayload."""
    return [prefix(frames, count) for count in range(least, len(frames) + 1)]


# Happy path: forkchoice update → flashblocks → validate → submit → commit → getPayload → newPayload


async def test_builds_block_from_forkchoice_to_head(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=idle_clock.platform) as harness:
        raws = [await harness.send(account, 0) for account in range(3)]
        first = await harness.produce_block(flashblocks=2)
        second = await harness.produce_block(flashblocks=2)
        assert [envelope.payload.block_number for envelope in (first, second)] == [1, 2]
        assert set(raws) <= {*first.payload.transactions, *second.payload.transactions}
        of_first = [one for one in harness.streamed if one.number == 1]
        assert [one.index for one in of_first] == list(range(len(of_first)))
        assert len(of_first) > 1
        assert first == assemble(of_first), "the block is exactly what was streamed"
        for client in (harness.el.client, harness.builder.client):
            await until(lambda client=client: client.live.chain.head.number == 2, "both clients have the block")
        assert harness.boost.core.health.status == 200


@on_virtual_clock
async def test_karst_block_requires_get_payload_v5(world: World, tmp_path: Path) -> None:
    async with running_harness(
        tmp_path, files=ChainFiles(tmp_path, world.platform, jovian_time=0, karst_time=0), platform=world.platform
    ) as harness:
        raw = await harness.send(0, 0)
        payload_id = await harness.open_block(min_base_fee=0)
        await until(
            lambda: any(raw in one.diff.transactions for one in harness.streamed),
            "a committed flashblock contains the transaction",
        )
        with pytest.raises(EngineRejected, match=r"Unsupported fork \(-38005\)"):
            await harness.engine.get_payload(payload_id, version=4)
        envelope = await harness.engine.get_payload(payload_id, version=5)
        assert raw in envelope.payload.transactions
        assert envelope.payload.blob_gas_used == 40_000
        await harness.insert(envelope)
        await until(lambda: harness.builder.client.live.chain.head.number == 1, "the builder has the block")
        assert harness.boost.engine.payload_version == 5


@on_virtual_clock
async def test_the_stream_holds_committed_flashblocks_only(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        harness.conductor.auto_commit = False
        payload_id = await harness.open_block()
        await until(lambda: harness.conductor.submissions, "a flashblock is submitted")
        assert harness.streamed == []
        harness.conductor.commit(harness.conductor.submissions[0])
        await until(lambda: harness.streamed, "the committed flashblock is streamed")
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope == prefix(harness.conductor.submissions, 1)


@on_virtual_clock
async def test_validated_flashblocks_are_streamed_when_commit_is_not_required(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, commit_required=False, platform=world.platform) as harness:
        harness.conductor.set_leading(False)
        payload_id = await harness.open_block()
        await until(lambda: len(harness.streamed) >= 2, "two flashblocks are streamed")
        envelope = await harness.engine.get_payload(payload_id)
        await until(
            lambda: envelope == assemble(harness.streamed), "the block is what was streamed, to the last flashblock"
        )
        assert harness.conductor.submissions == []


@on_virtual_clock
async def test_block_continues_from_committed_prefix_after_builder_exits(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, block_time_s=6, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= 2, "two flashblocks are committed")
        await harness.stop_component(harness.builder)
        await until(lambda: harness.boost.core.health.status == 206, "the builder's exit is detected")
        late = await harness.send(0, 0)
        await until(
            lambda: any(late in one.diff.transactions for one in harness.streamed),
            "the fallback EL continues the block",
        )
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope in prefixes(harness.conductor.committed, 2)
        await harness.insert(envelope)
        assert harness.conductor.health[-1] == 206
        assert late in envelope.payload.transactions
        before = len(harness.streamed)
        await harness.open_block()
        await until(lambda: len(harness.streamed) >= before + 2, "the next block is streamed without any builder")


@on_virtual_clock
async def test_restarted_builder_continues_the_block(world: World, tmp_path: Path) -> None:
    # Disables fallback building.
    async with running_harness(tmp_path, block_time_s=6, flashblock_time_ms=60_000, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= 2, "two flashblocks are committed")
        await harness.restart_builder()
        before = len(harness.conductor.committed)
        await until(lambda: len(harness.conductor.committed) > before, "the new builder continues the block")
        assert harness.boost.core.health.status == 200
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope in prefixes(harness.conductor.committed, before)


@on_virtual_clock
async def test_fallback_el_exit_is_reported_and_prefix_is_still_returned(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= 2, "two flashblocks are committed")
        await harness.stop_component(harness.el)
        await until(lambda: harness.conductor.health[-1:] == [503], "the conductor receives status 503")
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope in prefixes(harness.conductor.committed, 2)


@on_virtual_clock
async def test_new_leader_resumes_open_block_after_committed_prefix(world: World, tmp_path: Path) -> None:
    """The first group's leader dies mid-block. The second group, which followed, resumes the same block."""
    async with (
        running_harness(tmp_path, block_time_s=4, platform=world.platform) as first,
        running_harness(tmp_path, files=first.files, block_time_s=4, platform=world.platform) as second,
    ):
        second.conductor.set_leading(False)
        raws = [await first.send(0, nonce) for nonce in range(2)]
        payload_id = await first.open_block()
        await until(lambda: len(first.conductor.committed) >= 3, "three flashblocks are committed")
        first.conductor.auto_commit = False
        inherited = list(first.conductor.committed)
        for frame in inherited:
            second.conductor.commit(frame)
        for client in (second.el.client, second.builder.client):
            await until(
                lambda client=client: client.live.executor.followed_block(payload_id), "the new leader's clients follow"
            )
        second.conductor.epoch = 2
        second.conductor.set_leading(True)
        second.timestamp = first.timestamp
        late = await second.send(1, 0)
        resumed = await second.engine.start_build(
            ForkchoiceState(second.head.hash, bytes(32), bytes(32)), second.attributes()
        )
        assert resumed == payload_id
        await until(
            lambda: any(late in decode_body(frame.body).diff.transactions for frame in second.conductor.committed),
            "the block continues",
        )
        envelope = await second.engine.get_payload(payload_id)
        await second.insert(envelope)
        indices = [one.index for one in second.streamed]
        assert indices == list(range(len(indices))), "each index is streamed once and in order across both leaders"
        assert envelope == assemble(second.streamed)
        assert [one.diff for one in second.streamed[: len(inherited)]] == [
            decode_body(one.body).diff for one in inherited
        ]
        assert set(raws) <= set(envelope.payload.transactions)
        assert late in envelope.payload.transactions


@pytest.mark.parametrize("count", [1, 3])
@on_virtual_clock
async def test_committed_frames_reach_both_clients_of_a_follower(world: World, tmp_path: Path, count: int) -> None:
    async with running_harness(tmp_path, scripted=True, platform=world.platform) as harness:
        harness.conductor.set_leading(False)
        harness.builder.source.script = lambda frames: []
        await harness.open_block(at_once=True)
        built = harness.builder.source.built[:count]
        assert harness.el.client.live.executor.blocks() == []
        for frame in built:
            harness.conductor.commit(frame)
        for client in (harness.el.client, harness.builder.client):
            await until(
                lambda client=client: (
                    client.live.executor.blocks() and client.live.executor.blocks()[0].committed_index == count - 1
                ),
                "the client has executed them as committed",
            )
        assert [one.index for one in harness.streamed] == list(range(count))


def apply_requests(harness: BoostHarness) -> float:
    samples = (sample for metric in harness.boost.metrics.collect() for sample in metric.samples)
    return sum(each.value for each in samples if each.name.endswith("flashblocks_apply_duration_seconds_count"))


@on_virtual_clock
async def test_follower_takes_over_after_empty_flashblocks_that_its_clients_lack(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        await harness.open_block()
        await until(lambda: len(harness.conductor.committed) == 4, "four flashblocks are committed")
        harness.conductor.leading = False
        await harness.restart_boost()
        await harness.restart_builder()
        executor = harness.builder.client.live.executor
        await until(executor.blocks, "the builder follows the block")
        await asyncio.sleep(0.1)
        assert executor.blocks()[0].last_index == 0
        count = len(harness.conductor.committed)
        harness.conductor.set_leading(True)
        before = apply_requests(harness)
        await harness.engine.start_build(ForkchoiceState(harness.head.hash, bytes(32), bytes(32)), harness.attributes())
        await until(lambda: len(harness.conductor.committed) > count, "the block continues")
        assert apply_requests(harness) - before == 3, "one for each client's gap, and one for the new flashblock"
        assert harness.boost.core.blocks.current_block.entries[count].from_local_builder


@on_virtual_clock
async def test_conductor_frames_trigger_heartbeat_while_healthy(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, scripted=True, platform=world.platform) as harness:
        await until(lambda: harness.conductor.health[-1:] == [200], "rollup-boost is healthy")
        for _ in range(3):
            before = len(harness.conductor.health)

            def heartbeat_received(before: int = before) -> bool:
                harness.conductor.set_leading(False)
                return len(harness.conductor.health) > before

            await until(heartbeat_received, "a heartbeat is received")
        assert harness.conductor.health[-3:] == [200] * 3


@on_virtual_clock
async def test_restart_mid_block_continues_the_block(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, block_time_s=4, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= 2, "two flashblocks are committed")
        await harness.restart_boost()
        before = len(harness.conductor.committed)
        await until(lambda: len(harness.conductor.committed) > before, "the block continues")
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope in prefixes(harness.conductor.committed, 2)
        await harness.insert(envelope)


# Endpoints: JWT, routing, probes, debug API


async def test_engine_port_requires_jwt(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=idle_clock.platform) as harness, aiohttp.ClientSession() as session:
        url = harness.boost.engine_server.url
        call = {"jsonrpc": "2.0", "id": 1, "method": "engine_exchangeCapabilities", "params": [[]]}
        async with session.post(url, json=call | {"method": "eth_chainId", "params": []}) as response:
            assert response.status == 200  # op-conductor calls this method without a token
        for headers, status in (
            ({}, 401),
            ({"Authorization": f"Bearer {create_token(b'x' * 32, time.time())}"}, 401),
            ({"Authorization": f"Bearer {create_token(harness.files.secret, time.time() - 120)}"}, 401),
            ({"Authorization": f"Bearer {create_token(harness.files.secret, time.time())}"}, 200),
        ):
            async with session.post(url, json=call, headers=headers) as response:
                assert response.status == status
        for path in ("/healthz", "/readyz", "/livez", "/metrics"):
            async with session.get(url + path) as response:
                assert response.status == 200


async def test_healthz_reports_200_206_and_503(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=idle_clock.platform) as harness, aiohttp.ClientSession() as session:

        async def healthz() -> tuple[int, str]:
            async with session.get(harness.boost.engine_server.url + "/healthz") as response:
                return response.status, await response.text()

        assert await healthz() == (200, "OK")
        await harness.stop_component(harness.builder)
        await until(lambda: harness.boost.core.health.status == 206, "the builder's exit is detected")
        assert await healthz() == (206, "Partial Content")
        await harness.stop_component(harness.el)
        await until(lambda: harness.boost.core.health.status == 503, "the fallback EL's exit is detected")
        assert await healthz() == (503, "Service Unavailable")
        async with session.get(harness.boost.engine_server.url + "/livez") as response:
            assert response.status == 200


async def test_methods_are_routed_to_the_right_clients(tmp_path: Path) -> None:
    async with running_harness(tmp_path) as harness:
        assert await harness.rpc.call("eth_chainId") == "0x385"
        assert "engine_newPayloadV4" in await harness.rpc.call("engine_exchangeCapabilities", ["engine_newPayloadV4"])
        for unknown in ("engine_getBlobsV1", "engine_forkchoiceUpdatedV1"):
            with pytest.raises(RpcRejected) as rejected:
                await harness.rpc.call(unknown)
            assert rejected.value.code == -32601
        await harness.rpc.call("miner_setMaxDASize", "0x100", "0x1000")
        el, builder = (each.client.live.miner.switches for each in (harness.el, harness.builder))
        assert (el.current.max_tx_da_bytes, el.current.max_block_da_bytes) == (256, 4096)
        await until(lambda: builder.current == el.current, "the builder has the new limit too")
        raw = await harness.send(0, 0)
        await until(
            lambda: all(len(each.client.live.pool) == 1 for each in (harness.builder, harness.el)),
            "both pools have the transaction",
        )
        assert raw in {tx.raw for tx in harness.builder.client.live.pool.transactions()}


async def test_engine_errors_are_passed_through_from_fallback_el(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=idle_clock.platform) as harness:
        with pytest.raises(RpcRejected) as unknown:
            await harness.rpc.call("engine_getPayloadV4", "0x0404040404040404")
        assert unknown.value.code == -38001
        with pytest.raises(RpcRejected) as malformed:
            await harness.rpc.call("engine_getPayloadV4", "0x04")
        assert malformed.value.code == -32602
        state = ForkchoiceState(harness.head.hash, bytes(32), bytes(32)).to_json()
        attributes = {**harness.attributes().to_json(), "timestamp": "0x1"}
        with pytest.raises(RpcRejected) as invalid:
            await harness.rpc.call("engine_forkchoiceUpdatedV3", state, attributes)
        assert invalid.value.code == -38003
        samples = harness.boost.metrics._samples["flashblocks_fork_choice_updated_v3_duration"]
        await until(lambda: any(samples.values()), "the background call to the builder has finished")
        assert harness.boost.core.health.status == 200, "a caller's error does not affect health"
        with pytest.raises(EngineRejected):
            await harness.engine.start_build(ForkchoiceState(b"\x09" * 32, bytes(32), bytes(32)), harness.attributes())


@on_virtual_clock
async def test_fallback_el_with_full_disk_is_unhealthy(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await harness.wait_for_seal()
        envelope = await harness.engine.get_payload(payload_id)

        def full(block_hash: bytes) -> bool:
            raise StoreFull("no space left on the disk")

        monkeypatch.setattr(harness.el.client.live.executor, "insert_into_chain", full)
        with pytest.raises(EngineRejected, match="no space left"):
            await harness.insert(envelope)
        assert harness.boost.core.health.status == 503
        assert "no space left" in harness.boost.core.health.detail


async def test_unforwardable_request_does_not_crash_the_process(tmp_path: Path) -> None:
    """The builder is called in a background task, where a request that cannot be encoded must not crash the actor."""
    async with running_harness(tmp_path) as harness:
        token = create_token(harness.files.secret, time.time()).encode()
        for params, traceparent in ((b"[" * 300 + b"]" * 300, b""), (b"[1]", b"\xff")):
            body = b'{"id":1,"method":"engine_newPayloadV4","params":' + params + b"}"
            reader, writer = await asyncio.open_connection("127.0.0.1", harness.boost.engine_server.port)
            writer.write(
                b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: %d\r\n" % len(body)
                + b"Authorization: Bearer "
                + token
                + b"\r\ntraceparent: "
                + traceparent
                + b"\r\n\r\n"
                + body
            )
            assert b'"code":-326' in await reader.read()
            writer.close()
        assert await harness.rpc.call("eth_chainId") == "0x385"


@pytest.mark.extended
async def test_debug_port_sets_execution_mode(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=idle_clock.platform) as harness:
        debug = RpcClient(harness.boost.debug_server.url)
        try:
            assert await debug.call("debug_getExecutionMode") == {"execution_mode": "enabled"}
            for wanted in ("dry_run", {"execution_mode": "dry_run"}):
                assert await debug.call("debug_setExecutionMode", wanted) == {"execution_mode": "dry_run"}
            with pytest.raises(RpcRejected) as rejected:
                await debug.call("debug_setExecutionMode", "sometimes")
            assert rejected.value.code == -32602
            await harness.send(0, 0)
            assert len((await harness.produce_block()).payload.transactions) == 2, "the fallback EL's payload is used"
            assert harness.conductor.submissions == harness.streamed == []
            await debug.call("debug_setExecutionMode", {"execution_mode": "disabled"})
            jobs = harness.builder.client.live.executor.blocks()
            await harness.produce_block()
            assert harness.builder.client.live.executor.blocks() == jobs, "the disabled builder gets no new job"
            assert b"rollup_boost_execution_mode 1.0" in (await harness.rpc.get("/metrics"))[1]
        finally:
            await debug.close()


@on_virtual_clock
async def test_no_tx_pool_block_is_built_by_fallback_el(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        await harness.send(0, 0)
        payload_id = await harness.open_block(no_tx_pool=True, at_once=True)
        envelope = await harness.engine.get_payload(payload_id)
        assert len(envelope.payload.transactions) == 1
        assert harness.conductor.submissions == []


@on_virtual_clock
async def test_repeated_forkchoice_update_does_not_reset_block(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform) as harness:
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= 2, "two flashblocks are committed")
        again = await harness.engine.start_build(
            ForkchoiceState(harness.head.hash, bytes(32), bytes(32)), harness.attributes()
        )
        assert again == payload_id
        committed = len(harness.conductor.committed)
        await harness.wait_for_seal()
        await harness.insert(await harness.engine.get_payload(payload_id))
        assert [one.index for one in harness.streamed] == list(range(len(harness.streamed)))
        assert len(harness.streamed) > committed, "the block continues"


async def test_internal_error_crashes_the_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    down = {"l2_url": f"http://{CLOSED_ADDRESS}", "builder_url": f"http://{CLOSED_ADDRESS}"}
    settings = Settings(engine_port=0, debug_port=0, ws_port=0, builder_ws_url=f"ws://{CLOSED_ADDRESS}", **down)
    boost = RollupBoost(settings, quiet_log())
    await boost.start()
    running_boost = asyncio.create_task(boost.run())

    def broken(event: object, now: float) -> list[object]:
        raise ZeroDivisionError

    monkeypatch.setattr(boost.core, "step", broken)
    with pytest.raises(ZeroDivisionError):
        boost.dispatch(TickEvent())
    with pytest.raises(ExceptionGroup) as ended:
        await running_boost
    assert isinstance(ended.value.exceptions[0], ZeroDivisionError)
    await boost.close()
