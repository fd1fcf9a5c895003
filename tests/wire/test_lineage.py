"""The lineage against a model of the Raft log, whose frames arrive late and repeatedly."""

from functools import reduce

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.wire.frames import RewindFrame, SealedFrame, decode_frame, encode_frame
from flashblocks.wire.lineage import HEAD_SILENCE_S, Lineage, LineageTracker
from flashblocks.wire.payload_id import era_for_rewind_count, is_earlier_era

SEAL = "seal"
NEW_LEADER = "new leader"
REWIND_DEPTHS = (0, 1, 2)


@given(st.lists(st.sampled_from([SEAL, SEAL, NEW_LEADER, *REWIND_DEPTHS]), max_size=30), st.data())
def test_lineage_discards_exactly_what_the_log_has_discarded(steps, data):
    epoch, chain, frames = 1, [], []
    for step in steps:
        if step == SEAL:
            chain.append(SealedFrame(len(chain) + 1, bytes([len(frames)]), epoch))
            frames.append(chain[-1])
            continue
        epoch += 1
        if step in REWIND_DEPTHS:
            del chain[max(0, len(chain) - step) :]
            frames.append(RewindFrame(epoch, len(chain), chain[-1].block_hash if chain else b"", 1, ""))
    lineage = reduce(Lineage.after, frames, Lineage())
    assert reduce(Lineage.after, data.draw(st.permutations(frames)), lineage) == lineage
    sealed = [each for each in frames if isinstance(each, SealedFrame)]
    assert [each for each in sealed if not lineage.is_discarded(each.epoch, each.number)] == chain
    if chain:
        assert (lineage.head.number, lineage.head.block_hash) == (len(chain), chain[-1].block_hash)


def test_tracker_follows_a_wiped_raft_log_but_not_a_burst_from_a_lagging_proxy():
    tracker = LineageTracker(Lineage().after(RewindFrame(50, 10, b"", 1, "")))
    assert not any(tracker.on_head(100.0, SealedFrame(number, b"", 49)) for number in range(11, 40))
    followed = [tracker.on_head(200.0 + second, SealedFrame(60 + second, b"", 1)) for second in range(9)]
    assert followed.index(True) == HEAD_SILENCE_S and not tracker.lineage.is_discarded(1, 70)
    assert tracker.on_rewind(210.0, RewindFrame(2, 65, b"", 1, ""))


def test_eras_are_ordered_across_their_wrap():
    for count in range(1, 80):
        era = era_for_rewind_count(count)
        earlier = [era_for_rewind_count(each) for each in range(max(0, count - 15), count)]
        assert all(is_earlier_era(each, era) and not is_earlier_era(era, each) for each in earlier)
        assert not is_earlier_era(era, era) and not is_earlier_era(-1, era) and not is_earlier_era(era, -1)


def test_client_that_still_imports_discarded_blocks_is_not_trusted() -> None:
    tracker = LineageTracker(Lineage())
    tracker.on_head(0.0, SealedFrame(13, bytes(32), 2))
    tracker.on_rewind(0.0, RewindFrame(3, 8, bytes(32), 1, "a test"))
    trusted = [number for number in (11, 12, 13, 14, 15) if tracker.trusts_client(HEAD_SILENCE_S + 1, "a", number)]
    assert trusted == [15], "the discarded blocks reached 13, and a client may have sealed 14 without a commit"


@pytest.mark.parametrize("is_stored", [False, True], ids=["replayed", "stored"])
def test_node_that_missed_the_discarded_blocks_trusts_no_client_that_imports_them(is_stored) -> None:
    rewind = decode_frame(encode_frame(RewindFrame(3, 8, bytes(32), 1, "a test", highest_head=13)))
    tracker = LineageTracker(Lineage(3, 1, (rewind,)) if is_stored else Lineage())
    if not is_stored:
        tracker.on_rewind(0.0, rewind)
    tracker.on_head(0.0, SealedFrame(8, bytes(32), 3))
    trusted = [number for number in (11, 12, 13, 14, 15) if tracker.trusts_client(HEAD_SILENCE_S + 1, "a", number)]
    assert trusted == [15], "the discarded blocks reached 13, and a client may have sealed 14 without a commit"


def test_wiped_raft_log_forgets_how_far_the_discarded_blocks_reached() -> None:
    tracker = LineageTracker(Lineage())
    tracker.on_rewind(0.0, RewindFrame(9, 8, bytes(32), 1, "a test", highest_head=5000))
    for number in range(20):
        tracker.on_head(float(number), SealedFrame(number, bytes(32), 1))
    assert [tracker.trusts_client(30.0, "a", number) for number in (20, 21)] == [False, True]
