"""What subscribers and rollup-boost receive from a conductor."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry
from websockets.asyncio.client import connect

from flashblocks.actors.component import fault_points
from flashblocks.actors.conductor.actor import Conductor
from flashblocks.conductor.actions import PublishAction
from flashblocks.tracing import names
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import noop_tracer
from flashblocks.wire.frames import FlashblockFrame, RewindFrame, SealedFrame
from tests.actors.conductor.running_groups import start_groups, status, subscribe
from tests.actors.group_under_test import Cluster, cluster
from tests.actors.websocket_proxy.upstreams import flashblock_frame, position_of
from tests.support.virtual_clock import on_virtual_clock
from tests.support.waiting import until


@on_virtual_clock
async def test_every_conductor_announces_heads_and_rewinds_but_only_the_leader_publishes(world, tmp_path):
    async with cluster(tmp_path, 2, world=world) as deployment:
        leader = await until(lambda: deployment.leader, "a leader")
        received = {group: [] for group in deployment.groups}
        for group, frames in received.items():
            await world.start(world.platform.frame_client(deployment.url(group.index), frames.append))
        number = leader.head + 2
        await until(lambda: leader.head >= number, "two more blocks")
        state = leader.conductor.component.raft.replicated_state
        leader.conductor.process.spawn(leader.conductor.component.control.rewind(*state.head, "why"))
        await asyncio.sleep(0.2)
        for group, frames in received.items():
            assert SealedFrame(*state.head, state.epoch) in frames
            assert RewindFrame(state.epoch + 1, *state.head, 1, "why", state.head_number) in frames
            published = {frame.key for frame in frames if isinstance(frame, FlashblockFrame)}
            assert ((number, 1) in published) is (group is leader)


async def test_json_subscriber_is_spared_a_flashblock_that_an_earlier_leader_has_certainly_published(tmp_path):
    (group,) = Cluster(tmp_path, 1).groups
    conductor = Conductor(group.settings, group.log)
    try:
        await conductor.stream_server.start()
        async with connect(group.cluster.url(0), proxy=None) as subscriber:
            await until(lambda: conductor.stream_server.peers, "the subscriber is connected")
            conductor.stream.publish(PublishAction(flashblock_frame(1, 0), republished=True, known_duplicate=True))
            conductor.stream.publish(PublishAction(flashblock_frame(1, 1), republished=True))
            conductor.stream.publish(PublishAction(flashblock_frame(1, 2)))
            assert [position_of(await subscriber.recv()) for _ in range(2)] == [(1, 1), (1, 2)]
    finally:
        await conductor.close()


@pytest.mark.parametrize(
    ("point", "is_committed", "is_published"),
    [
        (fault_points.BEFORE_APPEND, False, False),
        (fault_points.BEFORE_PUBLISH, True, False),
        (fault_points.AFTER_PUBLISH, True, True),
    ],
)
@on_virtual_clock
async def test_fault_point_decides_how_far_the_next_flashblock_gets(world, tmp_path, point, is_committed, is_published):
    (group,) = await start_groups(world, tmp_path)
    await until(lambda: group.boost.committed_frames, "a block is open")
    published = await subscribe(world, group, FlashblockFrame)
    state = await kill_at(group, point)
    assert (state.open_block.last_index == 1) is is_committed
    assert ((1, 1) in [each.key for each in published]) is is_published


@on_virtual_clock
async def test_kill_during_a_seal_leaves_rollup_boost_unaware_of_the_committed_block(world, tmp_path):
    (group,) = await start_groups(world, tmp_path)
    state = await kill_at(group, fault_points.DURING_SEAL)
    assert state.head_number == 1 and 1 not in [each.number for each in group.boost.sealed]


async def kill_at(group, point):
    """Kill the conductor when it next reaches a fault point, and return what it had committed."""
    process = group.conductor.process
    raft = group.conductor.component.raft
    process.on_fault_point = lambda reached: reached == point and process.kill()  # what it has sent still arrives
    await until(lambda: not process.alive, "the fault point is reached", wait_s_max=2)
    await asyncio.sleep(0.01)
    return raft.replicated_state


@on_virtual_clock
async def test_each_published_flashblock_is_counted_and_timed_once(world, tmp_path, monkeypatch):
    registry = CollectorRegistry()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", StageRecorder(noop_tracer(), registry))
    (group,) = await start_groups(world, tmp_path)
    await until(lambda: len(group.boost.committed_frames) == 2, "two flashblocks")
    timed = registry.get_sample_value("flashblocks_stage_seconds_count", {"stage": names.PUBLISH})
    assert timed == status(group)["published"] == 2
