import pytest

import flashblocks.conductor.publishing as module
from flashblocks.conductor.publishing import (
    Publisher,
    RecentCommits,
    frames_from,
    frames_to_republish,
    open_block_frames,
)
from flashblocks.wire.base_time import encode_base_time
from tests.conductor.chain_builder import ChainBuilder


def keys(frames) -> list[tuple[int, int]]:
    return [frame.key for frame in frames]


def test_only_epoch_owner_publishes() -> None:
    publisher = Publisher("a")
    assert not publisher.should_publish(0, "a")
    assert publisher.on_claimed(3, "a", leading=True)
    assert publisher.should_publish(3, "a")
    assert not publisher.should_publish(2, "a"), "an append from an older epoch is only republished"
    assert not publisher.should_publish(3, "b")


def test_successors_claim_stops_publishing() -> None:
    publisher = Publisher("a")
    publisher.on_claimed(3, "a", leading=True)
    assert not publisher.on_claimed(4, "b", leading=True)
    assert publisher.epoch is None and not publisher.should_publish(3, "a")


def test_losing_raft_leadership_stops_publishing() -> None:
    publisher = Publisher("a")
    publisher.on_claimed(3, "a", leading=True)
    publisher.on_leadership_lost()
    assert not publisher.should_publish(3, "a")


def test_claim_committed_after_leadership_loss_is_ignored() -> None:
    publisher = Publisher("a")
    assert not publisher.on_claimed(3, "a", leading=False)
    assert publisher.epoch is None


def test_new_leader_republishes_last_sealed_and_open_block_in_its_epoch() -> None:
    chain = ChainBuilder()
    assert frames_to_republish(chain.state_machine.state, 9) == []
    chain.add_blocks(2)
    chain.add_flashblocks(2)
    frames = frames_to_republish(chain.state_machine.state, 9)
    assert keys(frames) == [(2, 0), (2, 1), (2, 2), (3, 0), (3, 1)]
    assert {frame.epoch for frame in frames} == {9}


def test_fallback_block_has_no_frames_to_republish() -> None:
    chain = ChainBuilder()
    chain.add_blocks(1)
    chain.add_fallback_block()
    assert frames_to_republish(chain.state_machine.state, 9) == []


def test_frames_match_committed_entries() -> None:
    chain = ChainBuilder()
    chain.add_flashblocks(2)
    entries = chain.state_machine.open_block.entries
    for frame, entry in zip(open_block_frames(chain.state_machine.state), entries, strict=True):
        assert (frame.body, frame.digest, frame.block_hash) == (entry.body, entry.digest, entry.block_hash)
        assert frame.traceparent == entry.traceparent == f"00-{1:032x}-{frame.index + 1:016x}-01"
        assert (frame.payload_id, frame.parent_hash) == (
            chain.state_machine.open_block.payload_id,
            chain.state_machine.open_block.parent_hash,
        )


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ((2, 1), [(2, 1), (2, 2), (4, 0), (4, 1)]),
        ((4, 1), [(4, 1)]),
        ((4, 2), []),
        ((0, 0), [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2), (4, 0), (4, 1)]),
        ((9, 0), []),
    ],
)
def test_replays_frames_from_requested_position(start, expected) -> None:
    chain = ChainBuilder(epoch=5)
    chain.add_blocks(2)
    chain.add_fallback_block()
    chain.add_flashblocks(2)
    frames = frames_from(chain.state_machine.state, *start)
    assert keys(frames) == expected
    assert all(frame.epoch == 5 for frame in frames)


def test_replay_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REPLAY_FRAMES_MAX", 4)
    chain = ChainBuilder()
    chain.add_blocks(3)
    assert keys(frames_from(chain.state_machine.state, 1, 0)) == [(1, 0), (1, 1), (1, 2), (2, 0)]


def test_only_most_recent_commits_may_be_unpublished() -> None:
    chain = ChainBuilder()
    chain.add_flashblocks(4)
    frames = open_block_frames(chain.state_machine.state)
    recent_commits = RecentCommits()
    for frame, now in zip(frames, (1.0, 1.2, 1.39, 1.4), strict=True):
        recent_commits.on_appended(now, *frame.key)
    assert [recent_commits.may_be_unpublished(frame) for frame in frames] == [False, False, True, True]


@pytest.mark.parametrize(
    ("whole_blocks", "previous"),
    [
        ([], None),  # the parent hash already identifies the previous block
        ([b"\x7e the first of a fork"], (2, 2)),
        ([b"\x7e the first of a fork", b"\x7e and of the next one"], (2, 2)),
        ([b"\x02 a user's"], None),
        ([b"\x02 a user's", b"\x7e the first of a fork"], None),
    ],
)
def test_index_0_after_deposit_only_block_names_previous_flashblock(whole_blocks, previous) -> None:
    chain = ChainBuilder()
    chain.add_blocks(2)
    for transaction in whole_blocks:
        chain.add_fallback_block(transaction)
    chain.add_flashblocks(2)
    first, second = open_block_frames(chain.state_machine.state)
    assert (first.previous, second.previous) == (previous, None)
    assert [frame.previous for frame in frames_to_republish(chain.state_machine.state, 9)[-2:]] == [previous, None]
    assert frames_from(chain.state_machine.state, first.number, 0) == [first, second]


def test_empty_200_ms_block_without_a_flashblock_is_a_gap() -> None:
    chain = ChainBuilder()
    chain.add_blocks(2)
    chain.add_fallback_block(b"\x7e L1 attributes", encode_base_time(3, 200))
    chain.add_flashblocks(1)
    assert [frame.previous for frame in open_block_frames(chain.state_machine.state)] == [None]


def test_new_leader_republishes_every_recent_block_of_a_single_flashblock() -> None:
    chain = ChainBuilder()
    chain.add_blocks(3, flashblocks=1)
    frames = frames_to_republish(chain.state_machine.state, 2)
    assert [frame.key for frame in frames] == [(1, 0), (2, 0), (3, 0)]
    recent = RecentCommits()
    for frame in frames:
        recent.on_appended(5.0, *frame.key)
    assert all(map(recent.may_be_unpublished, frames))


def test_chain_that_begins_with_a_block_of_deposits_names_no_predecessor() -> None:
    chain = ChainBuilder()
    chain.add_fallback_block(b"\x7e\x01")
    chain.add_flashblocks(1)
    assert [frame.previous for frame in frames_from(chain.state_machine.state, 0, 0)] == [None]
