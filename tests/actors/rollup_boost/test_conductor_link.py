"""Each kind of frame from the conductor takes effect at rollup-boost."""

import asyncio

import orjson
import pytest

from flashblocks.rollup_boost.get_payload import COMMIT_WAIT_S_MAX
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.frames import LeadershipFrame, RejectedFrame, RewindFrame, SealedFrame
from tests.actors.rollup_boost.boost_harness import ChainFiles, SimulatedSubscriber, running_harness
from tests.support.virtual_clock import on_virtual_clock
from tests.support.waiting import until


@pytest.mark.parametrize("kind", ["none", "rejection", "seal", "rewind", "deposition"])
@on_virtual_clock
async def test_submissions_stop_after_a_frame_that_ends_them(world, tmp_path, kind):
    async with running_harness(tmp_path, platform=world.platform) as harness:
        conductor = harness.conductor
        conductor.auto_commit = False
        payload_id = await harness.open_block()
        (first,) = await until(lambda: conductor.submissions, "a flashblock is submitted")
        frames = {
            "none": SealedFrame(0, first.parent_hash, 1),
            "rejection": RejectedFrame(1, 0, payload_id, "not_leader"),
            "seal": SealedFrame(1, first.block_hash, 1),
            "rewind": RewindFrame(2, 0, first.parent_hash, 1, "why"),
            "deposition": LeadershipFrame(2, False),
        }
        conductor.link.send(frames[kind])
        await asyncio.sleep(0.5)
        assert (len(conductor.submissions) > 1) is (kind == "none")


@on_virtual_clock
async def test_rollup_boost_stops_leading_when_its_conductor_disconnects(world, tmp_path):
    async with running_harness(tmp_path, platform=world.platform) as harness:
        await until(lambda: harness.boost.core.leading, "it leads")
        await harness.conductor.link.close()
        await asyncio.sleep(0.1)
        assert not harness.boost.core.leading


@on_virtual_clock
async def test_get_payload_waits_for_a_silent_conductor_only_until_the_deadline(world, tmp_path):
    async with running_harness(tmp_path, platform=world.platform, scripted=True, health_check_interval_s=60) as harness:
        harness.conductor.auto_commit = False
        payload_id = await harness.open_block()
        await asyncio.sleep(0.1)
        first = harness.conductor.submissions[0]
        harness.conductor.commit(first)
        async with asyncio.timeout(COMMIT_WAIT_S_MAX + 0.1):
            assert (await harness.engine.get_payload(payload_id)).payload.block_hash == first.block_hash


@on_virtual_clock
async def test_every_direct_subscriber_gets_a_flashblock_only_after_its_commit(world, tmp_path):
    async with running_harness(tmp_path, platform=world.platform, scripted=True) as harness:
        second = []
        harness.boost.stream.peers.append(SimulatedSubscriber(second))
        harness.conductor.auto_commit = False
        await harness.open_block()
        await until(lambda: harness.conductor.submissions, "a flashblock is submitted")
        assert harness.streamed == second == []
        harness.conductor.commit(harness.conductor.submissions[0])
        await asyncio.sleep(0.1)
        assert [each.index for each in second] == [0]
        assert harness.streamed == second


@pytest.mark.parametrize("rewindable", [False, True])
@on_virtual_clock
async def test_rewind_empties_the_pools_only_on_a_development_chain(world, tmp_path, rewindable):
    files = ChainFiles(tmp_path, world.platform)
    files.document["config"]["devChain"] = True  # for both clients, so that only rollup-boost's setting decides
    (tmp_path / "genesis.json").write_bytes(orjson.dumps(files.document))
    async with running_harness(
        tmp_path, platform=world.platform, scripted=True, files=files, rewindable=rewindable
    ) as harness:
        await until(lambda: harness.boost.core.leading, "it leads")
        clients = [each.client.live for each in (harness.el, harness.builder)]
        for client in clients:
            client.enter_era(0)
        await harness.send(0, 0)
        harness.conductor.link.send(RewindFrame(2, 0, harness.head.hash, 1, "why"))
        await asyncio.sleep(0.1)
        await harness.engine.set_head(ForkchoiceState(harness.head.hash, bytes(32), bytes(32)))
        assert [len(each.pool) for each in clients] == ([0, 0] if rewindable else [1, 1])
