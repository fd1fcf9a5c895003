"""The merger rewinds over an override's flashblocks, and over no others."""

import pytest
from msgspec.structs import replace

from flashblocks.websocket_proxy.actions import AnnounceHeadAction, DeliverAction, RewindAction
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import OrderSettings, StreamMerger
from flashblocks.wire.frames import RewindFrame, SealedFrame

BASE = (7, b"7.1")


def flashblock(number, index, branch="", *, parent=None, epoch=1, **fields):
    """Build a flashblock of a chain whose blocks end at index 1. Branches part after block 7."""
    parent = (branch if number > 8 else "") if parent is None else parent
    parent_hash, name = f"{number - 1}.1{parent}".encode(), f"{number}.{index}{branch}".encode()
    return FlashblockEvent(0, epoch, number, index, parent_hash, parent_hash, name, name, **fields)


def alone(number, index, branch="x", **fields):
    return flashblock(number, index, branch, override_base=BASE, **fields)


def feed(merger, *arrivals, now=0.0):
    """Return the positions that are delivered, and the targets of the rewinds."""
    actions = [action for each in arrivals for action in merger.on_flashblock(each, now)]
    merger.check()
    shown = (each for each in actions if isinstance(each, DeliverAction | RewindAction))
    return [each.rewind.number if isinstance(each, RewindAction) else each.arrival.key for each in shown]


def after_override(last_number=10, resumable=True):
    merger = StreamMerger(OrderSettings())
    merger.on_upstream_up(0, resumable)
    feed(merger, flashblock(7, 0), flashblock(7, 1))
    feed(merger, *(alone(number, index) for number in range(8, last_number + 1) for index in range(2)))
    return merger


def test_equivocation_over_committed_flashblocks_is_still_dropped():
    merger = after_override()
    assert feed(merger, flashblock(7, 1, "y", epoch=2)) == []
    assert merger.counters.equivocations == 1


def test_adopted_flashblocks_count_as_committed():
    merger = after_override()
    assert feed(merger, flashblock(10, 1, "x", epoch=2), flashblock(10, 1, "y", epoch=3)) == []
    assert (merger.counters.equivocations, merger.resume_position) == (1, (10, 2))


def test_rewind_keeps_the_blocks_that_the_quorum_has_adopted():
    merger = after_override()
    assert merger.on_head(SealedFrame(8, b"8.1x", 2)) == [], "readers must get the rewind before its epoch"
    assert feed(merger, flashblock(10, 0, epoch=2)) == [8]


def test_quorum_that_has_sealed_only_the_beginning_of_the_last_block_rewinds_without_a_replay():
    child = replace(flashblock(9, 0, epoch=2), parent_hash=b"8.0x")
    assert feed(after_override(8, resumable=False), child) == [7]


def test_quorum_behind_the_remembered_blocks_rewinds_at_once():
    assert feed(after_override(40), flashblock(8, 0, epoch=2)) == [7, (8, 0)]


@pytest.mark.parametrize(("resumable", "shown"), [(True, [7]), (False, [(500, 0)])])
def test_only_a_reader_with_replays_rewinds_if_the_quorum_is_too_far_ahead_to_compare(resumable, shown):
    merger = after_override(resumable=resumable)
    assert feed(merger, flashblock(500, 0, epoch=2), flashblock(500, 0, epoch=2, replay=True))[:1] == shown


@pytest.mark.parametrize(("target", "announced"), [(b"9.1x", 9), (b"9.1", 7)])
def test_committed_rewind_to_a_block_that_the_override_lacks_goes_further_back(target, announced):
    (action,) = after_override().on_rewind(RewindFrame(2, 9, target, 1, "a test"), 0.0)
    assert (action.rewind.number, action.rewind.era) == (announced, 1)


def test_override_that_another_has_replaced_is_rewound_although_the_last_blocks_are_adopted():
    merger = after_override()
    assert feed(merger, alone(10, 1, "y"), flashblock(10, 1, "x", epoch=2)) == [7]


def test_quorum_in_the_same_epoch_displaces_an_override_that_was_not_delivered():
    merger = after_override(7)
    assert feed(merger, flashblock(8, 0), flashblock(8, 1), alone(9, 0), flashblock(9, 0))[-1] == (9, 0)
    assert feed(merger, replace(flashblock(9, 1), override_base=BASE)) == []
    assert merger.on_head(SealedFrame(9, b"9.1x", 1, BASE)) == []
    later = SealedFrame(9, b"9.1", 1, (8, b"8.1"))
    assert merger.on_head(later) == [AnnounceHeadAction(later)], "a later override is followed"
