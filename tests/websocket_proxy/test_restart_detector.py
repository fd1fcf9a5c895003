"""Tests that a proxy follows a restarted chain after a delay, and mistakes nothing else for a restart."""

import pytest

from flashblocks.websocket_proxy.actions import DeliverAction, RestartAction
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import OrderSettings, StreamMerger
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.restart_detector import RestartDetector

RESTART_WAIT_S = 5.0


def arrival(
    number: int, index: int, *, epoch: int, chain: str = "old", upstream: int = 0, replay: bool = False
) -> FlashblockEvent:
    """Build a flashblock of a chain whose blocks have indices 0 and 1."""
    return FlashblockEvent(
        upstream=upstream,
        epoch=epoch,
        number=number,
        index=index,
        payload_id=f"{chain} {number}".encode(),
        parent_hash=f"{chain} {number - 1}.1".encode(),
        block_hash=f"{chain} {number}.{index}".encode(),
        digest=f"{chain} {number}.{index}".encode(),
        replay=replay,
    )


@pytest.fixture
def merger() -> StreamMerger:
    """A merger that has delivered up to block 101 in epoch 57."""
    stream_merger = StreamMerger(OrderSettings(restart_wait_s=RESTART_WAIT_S))
    for upstream in (0, 1):
        stream_merger.on_upstream_up(upstream, True)
    for number in (100, 101):
        for index in (0, 1):
            stream_merger.on_flashblock(arrival(number, index, epoch=57), 0.0)
    assert stream_merger.last is not None and stream_merger.last.key == (101, 1)
    return stream_merger


def feed(stream_merger: StreamMerger, *timed: tuple[float, FlashblockEvent]) -> list[tuple[str, int, int, int | None]]:
    """Feed (time, flashblock) pairs, and return the actions as (kind, number, index, epoch)."""
    out = []
    for now, each in timed:
        for action in stream_merger.on_flashblock(each, now):
            if isinstance(action, DeliverAction):
                out.append(("deliver", *action.arrival.key, action.arrival.epoch))
            elif isinstance(action, RestartAction):
                out.append(("restart", action.number, 0, action.epoch))
        stream_merger.check()
    return out


def test_epoch_reset_on_same_chain_keeps_delivered_epochs_monotonic(merger: StreamMerger) -> None:
    stream = [(float(n), arrival(100 + n, index, epoch=1)) for n in range(2, 10) for index in (0, 1)]
    out = feed(merger, *stream)
    assert merger.counters.restarts == 1
    assert merger.counters.stale_epochs > 0
    assert [each[0] for each in out if each[0] == "restart"] == []
    feed(merger, (20.0, arrival(110, 0, epoch=1)), (20.0, arrival(110, 1, epoch=1)))
    merger.tick(60.0)
    assert merger.last is not None and merger.last.key == (110, 1)
    assert merger.epoch == 1
    assert merger.last.epoch == 57, "delivered epochs never decrease"


@pytest.mark.parametrize("epoch", [1, 57, 58])
def test_restarted_chain_is_followed_from_index_0(merger: StreamMerger, epoch: int) -> None:
    stream = [(2.0 * n + index, arrival(n, index, epoch=epoch, chain="new")) for n in range(1, 6) for index in (0, 1)]
    out = feed(merger, *stream)
    assert out[0] == ("restart", 4, 0, epoch)
    assert out[1:] == [("deliver", n, i, epoch) for n in (4, 5) for i in (0, 1)]


def test_restarted_chain_with_same_heights_is_followed(merger: StreamMerger) -> None:
    stream = [(2.0 * n + i, arrival(98 + n, i, epoch=1, chain="new")) for n in range(5) for i in (0, 1)]
    assert ("restart", 101, 0, 1) in feed(merger, *stream)


def test_rewind_of_a_restarted_chain_applies_despite_its_lower_epoch(merger: StreamMerger) -> None:
    merger.on_rewind(RewindFrame(57, 101, bytes(32), 1, "old"), 0.0)
    feed(merger, *[(2.0 * n + i, arrival(n, i, epoch=2, chain="new")) for n in range(1, 6) for i in (0, 1)])
    assert merger.on_rewind(RewindFrame(2, 1, bytes(32), 1, "replayed"), 20.0) == []
    merger.on_rewind(RewindFrame(3, 4, bytes(32), 2, "new"), 20.0)
    assert merger.next_position == (4, 2)


def test_replay_of_old_blocks_is_not_a_restart(merger: StreamMerger) -> None:
    burst = [(9.0, arrival(number, index, epoch=56)) for number in range(80, 99) for index in (0, 1)]
    later = [(14.5, arrival(number, index, epoch=56)) for number in range(80, 98) for index in (0, 1)]
    slow = [(20.0 + n, arrival(80 + n, 0, epoch=56, replay=True)) for n in range(12)]
    assert feed(merger, *burst, *later, *slow) == []
    assert merger.counters.restarts == 0


def test_no_restart_while_current_stream_advances(merger: StreamMerger) -> None:
    mixed = []
    for n in range(10):
        mixed += [(2.0 * n, arrival(102 + n, 0, epoch=57)), (2.0 * n, arrival(102 + n, 1, epoch=57))]
        mixed += [(2.0 * n + 1, arrival(50 + n, i, epoch=56, chain="stale", upstream=1)) for i in (0, 1)]
    out = feed(merger, *mixed)
    assert [each[1:3] for each in out] == [(102 + n, i) for n in range(10) for i in (0, 1)]
    assert merger.counters.restarts == 0


def test_duplicates_are_not_a_restart(merger: StreamMerger) -> None:
    again = [(float(n), arrival(101, n % 2, epoch=57, upstream=1)) for n in range(20)]
    assert feed(merger, *again) == []
    assert merger.counters.restarts == 0


def test_detection_needs_progress_without_a_pause() -> None:
    detector = RestartDetector(5.0)
    assert not detector.observe(1, (1, 0), 0.0)
    assert not detector.observe(1, (1, 0), 6.0), "a pause restarts the observation"
    assert not detector.observe(1, (1, 1), 10.0)
    assert not detector.observe(1, (1, 1), 11.5), "no progress"
    assert detector.observe(2, (2, 0), 12.0), "a later epoch of the same stream"
    assert not detector.observe(1, (3, 0), 12.5), "an older epoch is a different stream"
    detector.clear()
    assert not detector.observe(1, (9, 0), 13.0)


def test_slow_upstream_that_repeats_delivered_flashblocks_is_no_restart(merger: StreamMerger) -> None:
    keys = [(100, 0), (100, 1), (101, 0), (101, 1)]
    assert feed(merger, *((3.0 * step, arrival(*key, epoch=57, upstream=1)) for step, key in enumerate(keys))) == []


def test_rewind_shows_that_the_current_chain_is_alive(merger: StreamMerger) -> None:
    feed(merger, (0.0, arrival(1, 0, epoch=1)), (3.0, arrival(2, 0, epoch=1)))
    merger.on_rewind(RewindFrame(58, 100, b"", 1, "why"), 4.0)
    assert feed(merger, (6.0, arrival(3, 0, epoch=1))) == []


@pytest.mark.parametrize("epoch", [1, None])
def test_restarted_chain_is_followed_even_after_a_rewind_that_discarded_every_delivery(
    merger: StreamMerger, epoch
) -> None:
    merger.on_rewind(RewindFrame(58, 50, b"", 1, "why"), 0.0)
    feed(merger, (0.0, arrival(51, 0, epoch=58)))
    restarted = [(3.0 * number, arrival(number, 0, epoch=epoch, chain="new")) for number in (1, 2, 3)]
    assert feed(merger, *restarted) == [("restart", 3, 0, epoch or 0), ("deliver", 3, 0, epoch)]
