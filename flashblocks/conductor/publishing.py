"""Rules of the public stream: only committed flashblocks are published, in order, and only by the epoch's owner."""

from collections.abc import Iterator
from typing import Final

import msgspec

from flashblocks.replicated_state.state import CommittedFlashblocks, FlashblockEntry, ReplicatedState, SealedBlock
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.engine import envelope_from_bytes, has_only_deposits
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

REPLAY_FRAMES_MAX: Final = 4096
REPUBLISHED_BLOCKS_MAX: Final = 10
ASSUME_PUBLISHED_AFTER_S: Final = 0.1


def frame_of(block: SealedBlock | CommittedFlashblocks, entry: FlashblockEntry, epoch: int) -> FlashblockFrame:
    """Convert a committed flashblock to a frame of the given epoch."""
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
    """Set `previous` on an index-0 frame that follows deposit-only blocks without flashblocks.

    Nothing in such blocks could be preconfirmed, so subscribers must not treat their absence as a gap. If a block
    without flashblocks contains user transactions, or is a 200 ms block, which subscribers expect as a flashblock, the
    gap in the stream is real and the frame is unchanged.
    """
    before = state.sealed_block(frame.number - 1) if frame.index == 0 else None
    if before is None or not before.fallback:
        return frame
    while before is not None and _needs_no_flashblock(before):
        before = state.sealed_block(before.number - 1)
    if before is None or before.fallback:
        return frame
    return msgspec.structs.replace(frame, previous=(before.number, before.entries[-1].index))


def open_block_frames(state: ReplicatedState) -> list[FlashblockFrame]:
    """Return the open block's frames, which a newly connected rollup-boost needs."""
    return list(_frames(state, state.open_block, state.epoch)) if state.open_block is not None else []


def frames_to_republish(state: ReplicatedState, epoch: int) -> list[FlashblockFrame]:
    """Return the frames that a new leader republishes: about two seconds of sealed blocks, and the open block.

    The old leader may have died between committing and publishing a flashblock. Subscribers drop duplicates.
    """
    frames: list[FlashblockFrame] = []
    for block in reversed(state.sealed_blocks[-REPUBLISHED_BLOCKS_MAX:]):
        frames = [*_frames(state, block, epoch), *frames]
        if len(block.entries) != 1:
            break
    return frames + (list(_frames(state, state.open_block, epoch)) if state.open_block is not None else [])


def frames_from(state: ReplicatedState, number: int, index: int) -> list[FlashblockFrame]:
    """Return the retained committed frames from (number, index) onward, at most REPLAY_FRAMES_MAX.

    They carry the current epoch, because a committed flashblock stays valid in all later epochs.
    """
    frames: list[FlashblockFrame] = []
    blocks: list[SealedBlock | CommittedFlashblocks] = [
        block for block in state.common_blocks if block.number >= number
    ]
    if state.open_block is not None and state.open_block.number >= number:
        blocks.append(state.open_block)
    for block in blocks:
        frames += [frame for frame in _frames(state, block, state.epoch) if frame.key >= (number, index)]
        if len(frames) >= REPLAY_FRAMES_MAX:
            return frames[:REPLAY_FRAMES_MAX]
    return frames


def _needs_no_flashblock(block: SealedBlock) -> bool:
    if block.payload is None:
        return False
    try:
        transactions = envelope_from_bytes(block.payload).payload.transactions
    except WireError:
        return False  # the conductor does not otherwise require a payload that it can decode
    return has_only_deposits(transactions) and read_millis_part(transactions) is None


def _frames(state: ReplicatedState, block: SealedBlock | CommittedFlashblocks, epoch: int) -> Iterator[FlashblockFrame]:
    return (with_previous_position(state, frame_of(block, entry, epoch)) for entry in block.entries)


class RecentCommits:
    """The most recently committed flashblocks, which the previous leader may not have published.

    If the leader committed another flashblock some time later, it was alive to publish the earlier one. Needless
    duplicates harm consumers that do not drop them, such as upstream's websocket-proxy: a Base node discards its
    pending block.
    """

    def __init__(self) -> None:
        self._committed: list[tuple[tuple[int, int], float]] = []

    def on_appended(self, now: float, number: int, index: int) -> None:
        """Record that this node's state machine appended the flashblock at `now` (seconds)."""
        self._committed = [one for one in self._committed if now - one[1] < ASSUME_PUBLISHED_AFTER_S]
        self._committed.append(((number, index), now))

    def may_be_unpublished(self, frame: FlashblockFrame) -> bool:
        """Return whether the previous leader may not have published the frame."""
        return any(key == frame.key for key, _ in self._committed)


class Publisher:
    """Decide whether this node publishes a committed flashblock.

    A node publishes from the moment its claim is accepted until it loses Raft leadership or sees another claim. Its
    successor republishes anything that it committed but did not publish.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._epoch: int | None = None

    @property
    def epoch(self) -> int | None:
        """The leader epoch in which this node publishes, or None."""
        return self._epoch

    def on_claimed(self, epoch: int, node: str, leading: bool) -> bool:
        """Handle a committed claim. Return True if it is this node's and the node still leads, so it must republish."""
        self._epoch = epoch if node == self._node and leading else None
        return self._epoch is not None

    def on_leadership_lost(self) -> None:
        """Stop publishing because this node lost Raft leadership."""
        self._epoch = None

    def should_publish(self, epoch: int, node: str) -> bool:
        """Return whether this node must publish a flashblock just committed under that epoch and node."""
        return self._epoch is not None and epoch == self._epoch and node == self._node
