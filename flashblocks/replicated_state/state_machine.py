"""The replicated state machine: which flashblocks and blocks the quorum committed, and in which leader epoch.

It is deterministic and does no I/O: every node applies the same commands in the same order and gets the same results
and the same snapshot bytes. All rules are enforced here, so no timing, partition or stale leader can bypass them:

- an epoch is claimed once and only increases; every later command carries it as a fencing token;
- a flashblock is accepted only as the next index of the open block, or as index 0 on the sealed head;
- the content committed at (number, index) never changes (no equivocation);
- a block is sealed with exactly its committed flashblocks, or by the append of its only flashblock;
- only `Rewind` undoes commits: a quorum commits it, it starts a new epoch, and it must name a known block.

The visible state is one frozen `ReplicatedState` that each command replaces. Other threads can therefore read it
without a lock, and a snapshot can be written while further commands are applied.
"""

import hashlib
from bisect import bisect
from itertools import accumulate
from typing import Final

import msgspec

from flashblocks.replicated_state.commands import (
    ENTRY_SIZE_BYTES_MAX,
    EPOCH_STEP_MAX,
    HASH_BYTES,
    NODE_NAME_BYTES_MAX,
    NUMBER_MAX,
    PAYLOAD_ID_BYTES,
    REASON_CHARACTERS_MAX,
    TRACE_CONTEXT_CHARACTERS_MAX,
    Accepted,
    Append,
    AppendAndSeal,
    BlockSealed,
    ChainRewound,
    Claim,
    Command,
    CommandError,
    CommandResult,
    EpochClaimed,
    FlashblockAppended,
    Rejected,
    RejectionReason,
    Rewind,
    Seal,
    SealWithPayload,
    SnapshotRestored,
    StateChange,
    decode_command,
    encode_command,
)
from flashblocks.replicated_state.hash_window import HashWindow
from flashblocks.replicated_state.state import (
    RECENT_HASHES_MAX,
    RECOVERABLE_BLOCKS,
    RECOVERABLE_BYTES_MAX,
    REWOUND_HASHES_MAX,
    SEALED_BLOCKS_MAX,
    SEALED_BYTES_MAX,
    CommittedFlashblocks,
    FlashblockEntry,
    ReplicatedState,
    SealedBlock,
    SnapshotError,
    check_digests,
    check_state_invariants,
    read_snapshot,
    snapshot_parts,
)
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.frames import RewindFrame, merge_rewind
from flashblocks.wire.payload_id import era_for_rewind_count

__all__ = [
    "ENTRY_SIZE_BYTES_MAX",
    "Accepted",
    "Append",
    "AppendAndSeal",
    "BlockSealed",
    "ChainRewound",
    "Claim",
    "Command",
    "CommandError",
    "CommandResult",
    "CommittedFlashblocks",
    "EpochClaimed",
    "FlashblockAppended",
    "FlashblockEntry",
    "Rejected",
    "RejectionReason",
    "ReplicatedState",
    "Rewind",
    "Seal",
    "SealWithPayload",
    "SealedBlock",
    "SnapshotError",
    "SnapshotRestored",
    "StateChange",
    "StateMachine",
    "decode_command",
    "encode_command",
]

FLASHBLOCKS_PER_BLOCK_MAX: Final = 256

RECENT_BLOCKS: Final = 32
"""Common blocks that are kept up to `SEALED_BYTES_MAX`. Members of different releases must agree on these limits."""
OLDER_BYTES_MAX: Final = 2 * 1024 * 1024
"""Older common blocks are kept only while all of them together are smaller than this."""


ApplyResult = tuple[CommandResult, tuple[StateChange, ...]]


class StateMachine:
    """Validate and apply committed commands. The initial head is the genesis block, or a backup's last block."""

    def __init__(
        self, genesis_number: int, genesis_hash: bytes, restored_head: tuple[int, bytes] | None = None
    ) -> None:
        self._genesis = genesis_number, genesis_hash
        number, block_hash = restored_head or self._genesis
        self._state = ReplicatedState(0, "", number, block_hash, None, (), recent_hashes=HashWindow.of([block_hash]))
        self._common_bytes = 0

    @property
    def state(self) -> ReplicatedState:
        """The current state (immutable)."""
        return self._state

    @property
    def epoch(self) -> int:
        """The newest claimed leader epoch; 0 before the first claim."""
        return self._state.epoch

    @property
    def owner(self) -> str:
        """The node that claimed the current epoch; empty before the first claim."""
        return self._state.owner

    @property
    def head(self) -> tuple[int, bytes]:
        """Number and hash of the newest sealed block."""
        return self._state.head

    @property
    def open_block(self) -> CommittedFlashblocks | None:
        """The block being built, or None between a seal and the next block's first flashblock."""
        return self._state.open_block

    def sealed_block(self, number: int) -> SealedBlock | None:
        """Return the sealed block with that number, or None if it is outside the retained window."""
        return self._state.sealed_block(number)

    def sealed_since(self, number: int) -> tuple[SealedBlock, ...] | None:
        """Return all sealed blocks above `number`, or None if some are outside the retained window."""
        return self._state.sealed_since(number)

    def apply(self, command: Command) -> ApplyResult:
        """Apply one committed command and return the result for the proposer and the state changes."""
        if isinstance(command, Claim):
            return self._claim(command)
        if isinstance(command, Rewind):
            return self._rewind(command)
        fence = self._check_fencing(command)
        if fence is not None:
            return fence
        if isinstance(command, Append):
            return self._append(command)
        if isinstance(command, Seal):
            return self._seal(command)
        return self._seal_with_payload(command)

    def _claim(self, claim: Claim) -> ApplyResult:
        if (claim.epoch, claim.node) == (self._state.epoch, self._state.owner) != (0, ""):
            return _DUPLICATE
        rejection = self._validate_new_epoch(claim)
        if rejection is not None:
            return rejection
        self._state = msgspec.structs.replace(self._state, epoch=claim.epoch, owner=claim.node)
        return Accepted(), (EpochClaimed(claim.epoch, claim.node),)

    def _validate_new_epoch(self, command: Claim | Rewind) -> ApplyResult | None:
        state = self._state
        epoch = command.epoch
        if not 0 < epoch <= NUMBER_MAX or not 0 < len(command.node.encode()) <= NODE_NAME_BYTES_MAX:
            return _reject(RejectionReason.MALFORMED, "epoch or node name out of range")
        if epoch <= state.epoch:
            return _reject(
                RejectionReason.STALE_EPOCH, f"epoch {epoch} is not above epoch {state.epoch}, owned by {state.owner}"
            )
        if epoch - state.epoch > EPOCH_STEP_MAX:
            return _reject(
                RejectionReason.EPOCH_TOO_FAR, f"epoch {epoch} is more than {EPOCH_STEP_MAX} above {state.epoch}"
            )
        return None

    def _rewind(self, command: Rewind) -> ApplyResult:
        state = self._state
        owns_epoch = (command.epoch, command.node) == (state.epoch, state.owner)
        if owns_epoch and state.rewinds[-1:] == (_to_rewind_frame(command, state.era),):
            return _DUPLICATE
        rejection = self._validate_new_epoch(command)
        if rejection is not None:
            return rejection
        if not 0 < len(command.reason) <= REASON_CHARACTERS_MAX or len(command.block_hash) != HASH_BYTES:
            return _reject(
                RejectionReason.MALFORMED,
                f"a rewind needs a reason of 1 to {REASON_CHARACTERS_MAX} characters and a 32-byte block hash",
            )
        if (
            not state.is_canonical(command.number, command.block_hash)
            and (command.number, command.block_hash) != self._genesis
        ):
            return _reject(
                RejectionReason.UNKNOWN_HEAD, f"block {command.number} is not the head or one of its retained ancestors"
            )
        if command.number < state.finalized_number:
            return _reject(RejectionReason.BELOW_FINAL, f"block {state.finalized_number} is finalized")
        return self._apply_rewind(command)

    def _apply_rewind(self, command: Rewind) -> ApplyResult:
        state = self._state
        kept = state.sealed_blocks[: bisect(state.sealed_blocks, command.number, key=lambda block: block.number)]
        discarded = state.sealed_blocks[max(len(kept), state.extra_count) :]  # of the common blocks
        hashes = [block.block_hash for block in discarded]
        self._common_bytes -= sum(block.size_bytes for block in discarded)
        rewind_frame = _to_rewind_frame(command, era_for_rewind_count(state.rewind_count + 1))
        self._state = msgspec.structs.replace(
            state,
            epoch=command.epoch,
            owner=command.node,
            head_number=command.number,
            head_hash=command.block_hash,
            open_block=None,
            sealed_blocks=kept,
            extra_count=min(state.extra_count, len(kept)),
            rewinds=merge_rewind(state.rewinds, rewind_frame),
            rewind_count=state.rewind_count + 1,
            rewound_hashes=state.rewound_hashes.extended(hashes, REWOUND_HASHES_MAX * self._retention_factor),
            recent_hashes=state.recent_hashes.without_last(state.head_number - command.number)
            or HashWindow.of([command.block_hash]),
        )
        change = ChainRewound(command.epoch, command.node, command.number, command.block_hash, command.reason)
        return Accepted(), (change,)

    def _check_fencing(self, command: Append | Seal | SealWithPayload) -> ApplyResult | None:
        state = self._state
        if command.epoch < state.epoch:
            return _reject(
                RejectionReason.STALE_EPOCH, f"epoch {command.epoch} ended, {state.owner} claimed {state.epoch}"
            )
        if command.epoch > state.epoch:
            return _reject(
                RejectionReason.UNCLAIMED_EPOCH, f"epoch {command.epoch} was never claimed, current is {state.epoch}"
            )
        if command.node != state.owner:
            return _reject(
                RejectionReason.WRONG_OWNER, f"epoch {state.epoch} belongs to {state.owner}, not {command.node}"
            )
        return None

    def _append(self, command: Append) -> ApplyResult:
        malformed = _validate_append_fields(command)
        if malformed is not None:
            return malformed
        state = self._state
        if command.number <= state.head_number:
            return self._append_below_head(command)
        if state.open_block is not None:
            return self._extend_block(state.open_block, command)
        result, changes = self._start_block(command)
        if self._state.open_block is not None and isinstance(command, AppendAndSeal):
            _, sealed = self._advance_head(
                _to_sealed_block(self._state.open_block, command), command.final, single_flashblock=True
            )
            changes += sealed
        return result, changes

    def _append_below_head(self, command: Append) -> ApplyResult:
        """Handle an append at a sealed height: accept only a duplicate of the committed flashblock."""
        block = self._common_block(command.number)
        if block is None:
            return _reject(RejectionReason.WRONG_NUMBER, f"block {command.number} is sealed and no longer retained")
        if block.payload_id != command.payload_id:
            return _reject(RejectionReason.ALREADY_SEALED, f"block {command.number} is sealed with another payload")
        if command.index >= len(block.entries):
            return _reject(
                RejectionReason.ALREADY_SEALED,
                f"block {command.number} is sealed with {len(block.entries)} flashblocks",
            )
        return _check_duplicate(block.entries[command.index], command)

    def _start_block(self, command: Append) -> ApplyResult:
        state = self._state
        if command.number != state.head_number + 1:
            return _reject(
                RejectionReason.WRONG_NUMBER, f"block {command.number} does not follow head {state.head_number}"
            )
        if command.parent_hash != state.head_hash:
            return _reject(
                RejectionReason.WRONG_PARENT, f"parent {command.parent_hash.hex()} is not head {state.head_hash.hex()}"
            )
        if command.index != 0:
            return _reject(
                RejectionReason.INDEX_GAP, f"expected index 0 for new block {command.number}, got {command.index}"
            )
        opened = CommittedFlashblocks(command.number, command.payload_id, command.parent_hash, (_to_entry(command),))
        self._state = msgspec.structs.replace(state, open_block=opened)
        return Accepted(), (_to_appended_change(command),)

    def _extend_block(self, block: CommittedFlashblocks, command: Append) -> ApplyResult:
        if command.number == block.number + 1:
            return _reject(RejectionReason.NOT_SEALED, f"block {block.number} is still open")
        if command.number != block.number:
            return _reject(RejectionReason.WRONG_NUMBER, f"block {block.number} is open, not {command.number}")
        if command.payload_id != block.payload_id:
            return _reject(
                RejectionReason.OTHER_PAYLOAD, f"block {block.number} is open with payload {block.payload_id.hex()}"
            )
        if command.parent_hash != block.parent_hash:
            return _reject(
                RejectionReason.WRONG_PARENT, f"block {block.number} was opened on {block.parent_hash.hex()}"
            )
        if command.index < len(block.entries):
            return _check_duplicate(block.entries[command.index], command)
        if command.index > len(block.entries):
            return _reject(
                RejectionReason.INDEX_GAP, f"index {command.index} after {block.last_index} in block {block.number}"
            )
        if command.index >= FLASHBLOCKS_PER_BLOCK_MAX:
            return _reject(
                RejectionReason.TOO_MANY_FLASHBLOCKS, f"at most {FLASHBLOCKS_PER_BLOCK_MAX} flashblocks per block"
            )
        longer = msgspec.structs.replace(block, entries=(*block.entries, _to_entry(command)))
        self._state = msgspec.structs.replace(self._state, open_block=longer)
        return Accepted(), (_to_appended_change(command),)

    def _seal(self, command: Seal) -> ApplyResult:
        state = self._state
        if self._is_sealed_as(command.number, command.block_hash):
            return _DUPLICATE
        if command.number <= state.head_number:
            return _reject(
                RejectionReason.ALREADY_SEALED, f"block {command.number} is sealed, head is {state.head_number}"
            )
        block = state.open_block
        if block is None or command.number != block.number:
            return _reject(RejectionReason.NOT_OPEN, f"block {command.number} has no committed flashblock")
        if command.payload_id != block.payload_id:
            return _reject(
                RejectionReason.OTHER_PAYLOAD, f"block {block.number} is open with payload {block.payload_id.hex()}"
            )
        if (command.last_index, command.block_hash) != (block.last_index, block.block_hash):
            committed = f"{block.last_index} with hash {block.block_hash.hex()}"
            return _reject(
                RejectionReason.PREFIX_MISMATCH,
                f"seal ends at index {command.last_index}, but the last committed index is {committed}",
            )
        return self._advance_head(_to_sealed_block(block, command), command.final)

    def _seal_with_payload(self, command: SealWithPayload) -> ApplyResult:
        malformed = _validate_payload_seal_fields(command)
        if malformed is not None:
            return malformed
        state = self._state
        if self._is_sealed_as(command.number, command.block_hash):
            return _DUPLICATE
        if command.number <= state.head_number:
            return _reject(
                RejectionReason.ALREADY_SEALED, f"block {command.number} is sealed, head is {state.head_number}"
            )
        if state.open_block is not None:
            committed = f"block {state.open_block.number} has flashblocks 0..{state.open_block.last_index}"
            return _reject(RejectionReason.FLASHBLOCKS_COMMITTED, f"{committed}; seal exactly these")
        if command.number != state.head_number + 1:
            return _reject(
                RejectionReason.WRONG_NUMBER, f"block {command.number} does not follow head {state.head_number}"
            )
        if command.parent_hash != state.head_hash:
            return _reject(
                RejectionReason.WRONG_PARENT, f"parent {command.parent_hash.hex()} is not head {state.head_hash.hex()}"
            )
        sealed = SealedBlock(
            number=command.number,
            block_hash=command.block_hash,
            parent_hash=command.parent_hash,
            payload_id=None,
            entries=(),
            payload=command.payload,
            epoch=command.epoch,
            node=command.node,
        )
        return self._advance_head(sealed, command.final)

    def _is_sealed_as(self, number: int, block_hash: bytes) -> bool:
        if (number, block_hash) == self._state.head:
            return True
        block = self._common_block(number)
        return block is not None and block.block_hash == block_hash

    def _common_block(self, number: int) -> SealedBlock | None:
        state = self._state
        is_common = state.head_number - number < len(state.sealed_blocks) - state.extra_count
        return state.sealed_block(number) if is_common else None

    @property
    def _retention_factor(self) -> int:
        """Multiplier for the retention limits: blocks per two seconds, inferred from how many are retained."""
        many = len(self._state.sealed_blocks) > SEALED_BLOCKS_MAX or len(self._state.recent_hashes) > RECENT_HASHES_MAX
        return BLOCKS_IN_TWO_SECONDS if many else 1

    def _advance_head(self, block: SealedBlock, final: int, *, single_flashblock: bool = False) -> ApplyResult:
        factor = BLOCKS_IN_TWO_SECONDS if single_flashblock else self._retention_factor
        blocks_max = SEALED_BLOCKS_MAX * factor
        heads_max = RECENT_HASHES_MAX * factor
        kept = [*self._state.sealed_blocks, block]
        self._common_bytes += block.size_bytes
        first_common = self._state.extra_count
        while (count := len(kept) - first_common) > 1 and (
            count > blocks_max
            or self._common_bytes > (OLDER_BYTES_MAX if count > RECENT_BLOCKS * factor else SEALED_BYTES_MAX)
        ):
            self._common_bytes -= kept[first_common].size_bytes
            first_common += 1
        candidates = kept[-min(blocks_max, RECOVERABLE_BLOCKS) : first_common]
        totals = accumulate(each.size_bytes for each in reversed(candidates))
        extra_count = sum(self._common_bytes + total <= RECOVERABLE_BYTES_MAX for total in totals)
        rewound = self._state.rewound_hashes
        if block.block_hash in rewound:
            rewound = HashWindow.of(gone for gone in rewound if gone != block.block_hash)
        self._state = msgspec.structs.replace(
            self._state,
            head_number=block.number,
            head_hash=block.block_hash,
            open_block=None,
            sealed_blocks=tuple(kept[first_common - extra_count :]),
            extra_count=extra_count,
            finalized_number=max(self._state.finalized_number, min(final, block.number)),
            rewound_hashes=rewound,
            recent_hashes=self._state.recent_hashes.extended([block.block_hash], heads_max),
        )
        return Accepted(), (BlockSealed(block.epoch, block.node, block.number, block.block_hash, block.fallback),)

    def snapshot(self) -> bytes:
        """Serialize the state deterministically: equal states give equal bytes on every node."""
        return b"".join(snapshot_parts(self._state))

    def restore(self, snapshot: bytes) -> SnapshotRestored:
        """Replace the state with a snapshot.

        Raises:
            SnapshotError: If the snapshot is invalid. The state is then unchanged.
        """
        return self.install(read_snapshot(snapshot))

    def install(self, state: ReplicatedState) -> SnapshotRestored:
        """Replace the state with that of a decoded snapshot. Raises SnapshotError as `restore` does."""
        try:
            check_state_invariants(state)
        except AssertionError as error:
            raise SnapshotError("snapshot violates the state machine's invariants") from error
        self.continue_from(state)
        return SnapshotRestored(state.epoch, state.owner, state.head_number, state.head_hash)

    def drop_extra_blocks(self) -> None:
        """Release the blocks that are kept only for recovery. No command's result depends on them."""
        self._state = msgspec.structs.replace(self._state, sealed_blocks=self._state.common_blocks, extra_count=0)

    def continue_from(self, state: ReplicatedState) -> None:
        """Replace the state with one that is known to be valid."""
        self._state = state
        self._common_bytes = sum(block.size_bytes for block in state.common_blocks)

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated. Tests and the simulator call this after every command."""
        check_state_invariants(self._state)
        check_digests(self._state)
        assert self._common_bytes == sum(block.size_bytes for block in self._state.common_blocks)


_DUPLICATE: Final[ApplyResult] = (Accepted(duplicate=True), ())


def _reject(reason: RejectionReason, detail: str) -> ApplyResult:
    return Rejected(reason, detail), ()


def _validate_append_fields(command: Append) -> ApplyResult | None:
    sizes = (len(command.payload_id), len(command.parent_hash), len(command.block_hash), len(command.digest))
    if sizes != (PAYLOAD_ID_BYTES, HASH_BYTES, HASH_BYTES, HASH_BYTES):
        return _reject(RejectionReason.MALFORMED, f"payload id, parent, block hash and digest have {sizes} bytes")
    if command.index < 0 or not 0 <= command.number <= NUMBER_MAX or not command.body:
        return _reject(RejectionReason.MALFORMED, "number or index out of range, or no body")
    if len(command.body) > ENTRY_SIZE_BYTES_MAX:
        return _reject(
            RejectionReason.TOO_LARGE, f"flashblock has {len(command.body)} bytes, limit is {ENTRY_SIZE_BYTES_MAX}"
        )
    if len(command.traceparent) > TRACE_CONTEXT_CHARACTERS_MAX:
        return _reject(RejectionReason.TOO_LARGE, f"trace context of {len(command.traceparent)} characters is too long")
    if hashlib.sha256(command.body).digest() != command.digest:
        return _reject(RejectionReason.WRONG_DIGEST, f"digest {command.digest.hex()} does not match the body")
    return None


def _validate_payload_seal_fields(command: SealWithPayload) -> ApplyResult | None:
    sizes = (len(command.parent_hash), len(command.block_hash))
    if sizes != (HASH_BYTES, HASH_BYTES) or not 0 <= command.number <= NUMBER_MAX or not command.payload:
        return _reject(RejectionReason.MALFORMED, f"parent and block hash have {sizes} bytes, or no payload")
    if len(command.payload) > ENTRY_SIZE_BYTES_MAX:
        return _reject(
            RejectionReason.TOO_LARGE, f"payload has {len(command.payload)} bytes, limit is {ENTRY_SIZE_BYTES_MAX}"
        )
    return None


def _to_rewind_frame(command: Rewind, era: int) -> RewindFrame:
    return RewindFrame(command.epoch, command.number, command.block_hash, era, command.reason)


def _to_sealed_block(block: CommittedFlashblocks, command: Seal | AppendAndSeal) -> SealedBlock:
    return SealedBlock(
        number=block.number,
        block_hash=block.block_hash,
        parent_hash=block.parent_hash,
        payload_id=block.payload_id,
        entries=block.entries,
        payload=None,
        epoch=command.epoch,
        node=command.node,
    )


def _check_duplicate(entry: FlashblockEntry, command: Append) -> ApplyResult:
    if (entry.digest, entry.block_hash) == (command.digest, command.block_hash):
        return _DUPLICATE
    committed = f"{entry.digest.hex()} was committed in epoch {entry.epoch}"
    return _reject(RejectionReason.CONFLICTING_DIGEST, f"block {command.number} index {command.index}: {committed}")


def _to_entry(command: Append) -> FlashblockEntry:
    return FlashblockEntry(
        index=command.index,
        block_hash=command.block_hash,
        digest=command.digest,
        body=command.body,
        epoch=command.epoch,
        node=command.node,
        traceparent=command.traceparent,
    )


def _to_appended_change(command: Append) -> FlashblockAppended:
    return FlashblockAppended(
        epoch=command.epoch,
        node=command.node,
        payload_id=command.payload_id,
        number=command.number,
        index=command.index,
        parent_hash=command.parent_hash,
        block_hash=command.block_hash,
        digest=command.digest,
        body=command.body,
        traceparent=command.traceparent,
        single_flashblock=isinstance(command, AppendAndSeal),
    )
