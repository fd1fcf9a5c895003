"""A follower's execution clients get an empty flashblock only when they need its index."""

import pytest
from msgspec.structs import replace

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    ForwardForkchoiceAction,
    PublishFlashblockAction,
    ResumeBuilderAction,
)
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    BlockSealedEvent,
    FlashblockCommittedEvent,
    LeadershipEvent,
)
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import decode_body
from tests.rollup_boost.core_harness import BUILDER, EL, of_type


def commit_empty(harness, index):
    samples = harness.samples
    empty = replace(samples.flashblock(index), diff=replace(samples.flashblock(0).diff, transactions=()))
    return harness.dispatch(FlashblockCommittedEvent(samples.frame(empty, 1)))


def sent(actions):
    return [
        (each.target, [*(decode_body(body).index for body in each.deferred_bodies), each.frame.index])
        for each in of_type(actions, ApplyFlashblockAction)
    ]


@pytest.fixture
def follower(harness):
    """Its clients have index 0, and two empty flashblocks are committed."""
    harness.respond(harness.respond(harness.commit(0)))
    actions = commit_empty(harness, 1) + commit_empty(harness, 2)
    assert sent(actions) == []
    assert len(of_type(actions, PublishFlashblockAction)) == 2
    return harness


def test_they_are_never_sent_if_the_block_ends(follower):
    assert all(follower.core.has_executed(target, follower.frame(0).block_hash) for target in (EL, BUILDER))
    assert sent(follower.dispatch(BlockSealedEvent(100))) == []
    assert follower.core.blocks.unsettled() == []
    assert sent(follower.commit_other(101)) == [(EL, [0])]


def test_they_go_along_with_the_next_transactions(follower):
    to_fallback = follower.commit(3)
    assert follower.core.has_executed(EL, follower.frame(3).block_hash) is False
    to_builder = follower.respond(to_fallback)
    assert (sent(to_fallback), sent(to_builder)) == ([(EL, [1, 2, 3])], [(BUILDER, [1, 2, 3])])
    assert sent(follower.respond(to_builder)) == []
    assert sent(follower.commit(4)) == [(EL, [4])]


@pytest.mark.parametrize("responds_first", [False, True])
def test_new_leaders_builder_starts_only_once_it_has_them(follower, responds_first):
    requests = follower.dispatch(LeadershipEvent(2, True))
    assert dict(sent(requests)) == {EL: [1, 2], BUILDER: [1, 2]}
    if responds_first:
        follower.respond(requests)
    follower.open_block(leading=False)
    assert of_type(follower.actions, ForwardForkchoiceAction)[-1].to_builder is responds_first
    assert not of_type(follower.actions, ResumeBuilderAction)
    if not responds_first:
        assert of_type(follower.respond(requests), ResumeBuilderAction)


def test_client_that_ignores_them_gets_them_one_by_one(follower):
    actions = follower.commit(3)
    expected = 1
    while requests := [each for each in of_type(actions, ApplyFlashblockAction) if each.target is EL]:
        frame = requests[0].frame
        status = ApplyStatus.VALID if frame.index == expected else ApplyStatus.GAP
        expected += status is ApplyStatus.VALID
        actions = follower.dispatch(ApplyResultEvent(EL, frame.payload_id, frame.index, frame.digest, status, expected))
    assert expected == 4
    assert follower.core.has_executed(EL, follower.frame(3).block_hash)


def test_flashblocks_without_hashes_are_not_taken_for_empty(harness):
    first, second = (replace(harness.frame(index, epoch=1), block_hash=OMITTED_HASH) for index in (0, 1))
    harness.respond(harness.respond(harness.dispatch(FlashblockCommittedEvent(first))))
    assert sent(harness.dispatch(FlashblockCommittedEvent(second))) == [(EL, [1])]
