"""What goes to the public stream, and when: only what is committed, only by the owner of the epoch, in order."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from flashblocks.replicated_state.state import FlashblockEntry, OpenBlock, ReplicatedState, SealedBlock
from flashblocks.wire.engine import envelope_from_bytes, has_only_deposits
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

REPLAY_FRAMES_MAX: Final = 4096
REPUBLISHED_BLOCKS_MAX: Final = 10
ASSUME_PUBLISHED_AFTER_S: Final = 0.1


def frame_of(block: SealedBlock | OpenBlock, entry: FlashblockEntry, epoch: int) -> FlashblockFrame:
    """A committed flashblock as a frame of `epoch`."""
    assert block.payload_id is not None, "a fallback block has no flashblocks"
    return FlashblockFrame(
        epoch,
        block.number,
        entry.index,
        block.payload_id,
        block.parent_hash,
        entry.block_hash,
        entry.digest,
        entry.traceparent,
        entry.body,
    )


def with_previous_position(state: ReplicatedState, frame: FlashblockFrame) -> FlashblockFrame:
    """The frame as subscribers get it: an index 0 upon a block that nobody streams says which flashblock it follows.

    Such a block holds deposits only: nothing of it could be preconfirmed, and nobody must look for its flashblocks.
    Where users' transactions came in a whole block, the hole in the stream is a hole.
    """
    before = state.sealed_block(frame.number - 1) if frame.index == 0 else None
    if before is None or not before.fallback:
        return frame
    while before is not None and _holds_only_deposits(before):
        before = state.sealed_block(before.number - 1)
    if before is None or before.fallback:
        return frame
    return msgspec.structs.replace(frame, previous=(before.number, before.entries[-1].index))


def open_block_frames(state: ReplicatedState) -> list[FlashblockFrame]:
    """The open block's frames: what a rollup-boost that just connected has to know."""
    return list(_frames(state, state.open_block, state.epoch)) if state.open_block is not None else []


def frames_to_republish(state: ReplicatedState, epoch: int) -> list[FlashblockFrame]:
    """What a new leader repeats under its epoch: the sealed blocks of the last two seconds or so, and the open one.

    The old leader may have died between a commit and its publication; listeners drop what they have seen.
    """
    frames: list[FlashblockFrame] = []
    for block in reversed(state.sealed_blocks[-REPUBLISHED_BLOCKS_MAX:]):
        frames = [*_frames(state, block, epoch), *frames]
        if len(block.entries) != 1:
            break
    return frames + (list(_frames(state, state.open_block, epoch)) if state.open_block is not None else [])


def frames_from(state: ReplicatedState, number: int, index: int) -> list[FlashblockFrame]:
    """The committed frames from (number, index) on, as far as the ledger's window reaches, at most REPLAY_FRAMES_MAX.

    They carry the current epoch: what is committed is true in every later one.
    """
    frames: list[FlashblockFrame] = []
    blocks: list[SealedBlock | OpenBlock] = [block for block in state.sealed_blocks if block.number >= number]
    if state.open_block is not None and state.open_block.number >= number:
        blocks.append(state.open_block)
    for block in blocks:
        frames += [frame for frame in _frames(state, block, state.epoch) if frame.key >= (number, index)]
        if len(frames) >= REPLAY_FRAMES_MAX:
            return frames[:REPLAY_FRAMES_MAX]
    return frames


def _holds_only_deposits(block: SealedBlock) -> bool:
    if block.payload is None:
        return False
    try:
        return has_only_deposits(envelope_from_bytes(block.payload).payload.transactions)
    except WireError:
        return False  # nobody here needs it to be one of ours


def _frames(state: ReplicatedState, block: SealedBlock | OpenBlock, epoch: int) -> Iterator[FlashblockFrame]:
    return (with_previous_position(state, frame_of(block, entry, epoch)) for entry in block.entries)


class RecentCommits:
    """The flashblocks that the last leader may not have published: the newest, and those right before it.

    A leader that had a later one committed some time after this one was alive to publish this one. For those who do not
    tell repeats apart, as upstream's websocket-proxy, every needless one is a fault: a Base node gives up its pending
    block.
    """

    def __init__(self) -> None:
        self._committed: list[tuple[tuple[int, int], float]] = []

    def on_appended(self, now: float, number: int, index: int) -> None:
        """The ledger on this node applied it at `now` (seconds)."""
        self._committed = [one for one in self._committed if now - one[1] < ASSUME_PUBLISHED_AFTER_S]
        self._committed.append(((number, index), now))

    def may_be_unpublished(self, frame: FlashblockFrame) -> bool:
        """Whether the last leader may not have published it."""
        return any(key == frame.key for key, _ in self._committed)


class Publisher:
    """Decides for every event of the ledger whether this node publishes it.

    It does from its own accepted claim on, until it loses Raft's leadership or sees another claim – whichever is
    first. What it committed but did not publish is repeated by its successor.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._epoch: int | None = None

    @property
    def epoch(self) -> int | None:
        """The epoch this node publishes in, or None."""
        return self._epoch

    def on_claimed(self, epoch: int, node: str, leading: bool) -> bool:
        """A claim was committed; True if it is ours and we still lead: republish now."""
        self._epoch = epoch if node == self._node and leading else None
        return self._epoch is not None

    def on_leadership_lost(self) -> None:
        """Raft says that somebody else may lead."""
        self._epoch = None

    def should_publish(self, epoch: int, node: str) -> bool:
        """Whether an append of that epoch and node, committed just now, is ours to publish."""
        return self._epoch is not None and epoch == self._epoch and node == self._node
