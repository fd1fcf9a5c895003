"""The conductor's actor sends the frames that its core asks for."""

import asyncio
from unittest import mock
from unittest.mock import Mock

import pytest

from flashblocks.actors.component import fault_points
from flashblocks.actors.conductor.stream import StreamOutput
from flashblocks.conductor.actions import PublishAction
from flashblocks.wire.frames import FlashblockFrame, LeadershipFrame, RewindFrame, SealedFrame
from tests.actors.group_under_test import cluster
from tests.virtual_clock import on_virtual_clock
from tests.waiting import until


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
            assert RewindFrame(state.epoch + 1, *state.head, 1, "why") in frames
            published = {frame.key for frame in frames if isinstance(frame, FlashblockFrame)}
            assert ((number, 1) in published) is (group is leader)


@pytest.mark.parametrize("is_known", [False, True])
def test_republished_flashblock_is_sent_once_with_its_duplicate_mark(is_known):
    server, frame = Mock(), Mock()
    output = StreamOutput(server, Mock(), Mock(), Mock(), Mock(), Mock())
    output.publish(PublishAction(frame, republished=True, known_duplicate=is_known))
    server.publish.assert_called_once_with(frame, known=is_known)


def test_rollup_boost_learns_once_that_the_members_protocol_has_changed():
    link, read_protocol = Mock(), Mock(return_value=2)
    output = StreamOutput(Mock(), link, Mock(), read_protocol, Mock(), Mock())
    output.send_to_rollup_boost(LeadershipFrame(4, True))
    read_protocol.return_value = 1
    heads = [SealedFrame(number, bytes(32), 4) for number in (7, 8)]
    for head in heads:
        output.send_to_rollup_boost(head)
    sent = [each.args[0] for each in link.send.mock_calls]
    assert sent == [LeadershipFrame(4, True, 2), LeadershipFrame(4, True, 1), *heads]


def test_new_flashblock_is_sent_between_its_fault_points_and_traced_once():
    steps, trace, frame = Mock(), Mock(), Mock()
    output = StreamOutput(steps, Mock(), steps.reach, Mock(), trace, Mock())
    output.on_proposing(frame)
    output.publish(PublishAction(frame))
    output.send_to_rollup_boost(SealedFrame(7, bytes(32), 4))
    assert steps.mock_calls == [
        mock.call.reach(fault_points.BEFORE_APPEND),
        mock.call.reach(fault_points.BEFORE_PUBLISH),
        mock.call.publish(frame),
        mock.call.reach(fault_points.AFTER_PUBLISH),
        mock.call.reach(fault_points.DURING_SEAL),
    ]
    output.trace_published()
    output.trace_published()
    assert trace.on_published.call_count == output.published_count == 1
