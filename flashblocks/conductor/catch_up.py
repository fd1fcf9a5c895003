"""Plan how to bring the local op-node to the committed head, across a gap of any size.

op-conductor retains only the latest block and can close only a one-block gap (ethereum-optimism/optimism#22094).
"""

from typing import Final

import msgspec

from flashblocks.replicated_state.state import ReplicatedState, SealedBlock
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, envelope_from_bytes
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.hexadecimal import WireError

CATCH_UP_BATCH_BLOCKS: Final = 16


class InSync(msgspec.Struct, frozen=True):
    """The op-node's head is the committed head, so it may start sequencing."""


class PushBlocks(msgspec.Struct, frozen=True):
    """Push these sealed blocks to the op-node in order.

    `needs_backfill` means that the op-node must fetch the blocks below the first one itself.
    """

    blocks: tuple[SealedBlock, ...]
    needs_backfill: bool
    replaces_head: bool = False
    """Whether the op-node's head differs from the committed block at its height. Its ancestors may differ too."""


class AheadOfLog(msgspec.Struct, frozen=True):
    """The op-node's head is not in the replicated state: this node's log lags, or the head was never committed."""


CatchUpPlan = InSync | PushBlocks | AheadOfLog


def plan_catch_up(head_number: int, head_hash: bytes, state: ReplicatedState, reorg_depth: int = 0) -> CatchUpPlan:
    """Return the next catch-up step for an op-node with the given head.

    Args:
        reorg_depth: If the op-node's head is not the committed block, how many blocks below it to start. If the common
            ancestor is deeper than that, the op-node rejects the first block and the caller must retry with a greater
            depth.
    """
    if (head_number, head_hash) == (state.head_number, state.head_hash):
        return InSync()
    if head_number > state.head_number:
        return AheadOfLog()
    window = state.sealed_blocks
    if not window:
        return AheadOfLog()  # a different genesis, or a state that was just restored: no blocks to push
    first = head_number + 1
    replaces = False
    if head_number >= window[0].number:
        own = window[head_number - window[0].number]
        if own.block_hash != head_hash:
            first = max(head_number - reorg_depth, window[0].number)
            replaces = True
    if first < window[0].number:
        # One block is enough to show the op-node how far behind it is.
        return PushBlocks((window[0],), needs_backfill=True)
    start = first - window[0].number
    return PushBlocks(
        tuple(window[start : start + CATCH_UP_BATCH_BLOCKS]), needs_backfill=False, replaces_head=replaces
    )


def may_be_discarded(number: int, block_hash: bytes, state: ReplicatedState) -> bool:
    """Return whether a block is above the target of a rewind, and not known to be on the committed chain.

    The state lists only the newest discarded blocks, and none of a restored backup.
    """
    return bool(state.rewinds) and number > state.rewinds[0].number and not state.is_canonical(number, block_hash)


def rewind_targets(head_number: int, state: ReplicatedState) -> list[tuple[int, bytes]]:
    """Return the committed blocks, newest first, that may be ancestors of a head that is not on the committed chain.

    A discarded branch begins at the target of a rewind, and an outvoted override's after the oldest known block. The
    other targets, at doubling distances, keep the rewind short for a branch that begins later.
    """
    top = min(head_number - 1, state.head_number)
    targets = {rewind.number: rewind.block_hash for rewind in state.rewinds if rewind.number <= top}
    heights = [top + 1 - 2**power for power in range(len(state.recent_hashes).bit_length())]
    if not targets:
        heights.append(min(top, state.head_number + 1 - len(state.recent_hashes)))
    recent = {number: block_hash for number in heights if (block_hash := state.hash_at(number)) is not None}
    return sorted((recent | targets).items(), reverse=True)


def envelope_of(block: SealedBlock) -> Envelope:
    """Return the payload of a sealed block, assembling it from its flashblocks if it has any.

    Raises:
        WireError: If the payload cannot be decoded or does not have the block's hash.
    """
    if block.payload is not None:
        envelope = envelope_from_bytes(block.payload)
    else:
        envelope = assemble([decode_body(entry.body, block_only=True) for entry in block.entries])
    if envelope.payload.block_hash != block.block_hash:
        raise WireError(f"sealed block {block.number} does not match the hash of its flashblocks")
    return envelope
