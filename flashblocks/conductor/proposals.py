"""Build state machine commands from flashblocks and payloads, and map rejections to op-node error messages."""

from collections.abc import Callable
from functools import partial
from typing import Final

from flashblocks.conductor.actions import Payload
from flashblocks.replicated_state.commands import (
    TRACE_CONTEXT_CHARACTERS_MAX,
    Accepted,
    Append,
    AppendAndSeal,
    Command,
    FlashblockAppended,
    ProposalOutcome,
    Rejected,
    RejectionReason,
    Seal,
    SealWithPayload,
)
from flashblocks.replicated_state.state import CommittedFlashblocks, ReplicatedState
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, envelope_from_bytes, envelope_to_bytes
from flashblocks.wire.flashblock import decode_body, read_timestamp
from flashblocks.wire.frames import FlashblockFrame

COMMIT_S_MAX: Final = 1.0
NOT_LEADER: Final = "node is not the leader"
LEADERSHIP_LOST: Final = "leadership lost while committing log"
PREFIX_MISMATCH_REASONS: Final = (
    RejectionReason.PREFIX_MISMATCH,
    RejectionReason.FLASHBLOCKS_COMMITTED,
    RejectionReason.OTHER_PAYLOAD,
)
NOT_LEADER_REASONS: Final = (
    RejectionReason.NOT_LEADER,
    RejectionReason.TRANSFERRING,
    RejectionReason.STALE_EPOCH,
    RejectionReason.UNCLAIMED_EPOCH,
    RejectionReason.WRONG_OWNER,
)
TRANSIENT_REASONS: Final = (*NOT_LEADER_REASONS, RejectionReason.QUEUE_FULL, RejectionReason.WRONG_CLOCK)
"""Rejections caused by the proposer's state rather than by the proposed content."""


def append_command(epoch: int, node: str, frame: FlashblockFrame, final: int = 0) -> Append:
    """Build the command that appends a validated flashblock under the given epoch and node.

    For a single-flashblock block the command also seals, and records `final` as the finalized block number (see
    `Seal`).
    """
    kind: Callable[..., Append] = partial(AppendAndSeal, final=final) if frame.single_flashblock else Append
    return kind(
        epoch=epoch,
        node=node,
        payload_id=frame.payload_id,
        number=frame.number,
        index=frame.index,
        parent_hash=frame.parent_hash,
        block_hash=frame.block_hash,
        digest=frame.digest,
        body=frame.body,
        traceparent=frame.traceparent if len(frame.traceparent) <= TRACE_CONTEXT_CHARACTERS_MAX else "",
    )


def appended_frame(change: FlashblockAppended) -> FlashblockFrame:
    """Convert a committed flashblock to the frame that is published."""
    return FlashblockFrame(
        change.epoch,
        change.number,
        change.index,
        change.payload_id,
        change.parent_hash,
        change.block_hash,
        change.digest,
        change.traceparent,
        change.body,
        single_flashblock=change.single_flashblock,
    )


def seal_command(state: ReplicatedState, epoch: int, node: str, envelope: Envelope) -> Seal | SealWithPayload | None:
    """Build the command that seals a payload: by reference to the open block, or in full if there is none.

    Returns:
        None if the block is open and the payload differs from its flashblocks. The op-node must then seal again.
    """
    payload = envelope.payload
    open_block = state.open_block
    if open_block is None or open_block.number != payload.block_number:
        return seal_with_payload_command(envelope, epoch, node)
    return seal_by_reference_command(open_block, epoch, node) if _matches_open_block(open_block, envelope) else None


def seal_by_reference_command(open_block: CommittedFlashblocks, epoch: int, node: str) -> Seal:
    """Build the command that seals exactly the committed flashblocks."""
    return Seal(
        epoch=epoch,
        node=node,
        number=open_block.number,
        payload_id=open_block.payload_id,
        last_index=open_block.last_index,
        block_hash=open_block.block_hash,
    )


def to_payload(envelope: Envelope, open_block: CommittedFlashblocks | None) -> Payload:
    """Return the core's form of an envelope that arrives while `open_block` is open."""
    payload = envelope.payload
    return Payload(
        number=payload.block_number,
        parent_hash=payload.parent_hash,
        block_hash=payload.block_hash,
        timestamp=payload.timestamp,
        transaction_count=len(payload.transactions),
        is_open_block=open_block is not None and _matches_open_block(open_block, envelope),
        body=envelope_to_bytes(envelope),
    )


def _matches_open_block(open_block: CommittedFlashblocks, envelope: Envelope) -> bool:
    """Compare the payload with the committed flashblocks field by field, because a hash alone could be forged."""
    if envelope.payload.block_hash != open_block.block_hash:
        return False
    return assemble([decode_body(entry.body, block_only=True) for entry in open_block.entries]) == envelope


def seal_with_payload_command(envelope: Envelope, epoch: int, node: str) -> SealWithPayload:
    """Build the command that seals a block without flashblocks."""
    payload = envelope.payload
    return SealWithPayload(
        epoch=epoch,
        node=node,
        number=payload.block_number,
        parent_hash=payload.parent_hash,
        block_hash=payload.block_hash,
        payload=envelope_to_bytes(envelope),
    )


def new_block_timestamp(command: Command) -> int | None:
    """Return the timestamp of the block that a command begins, or None if it begins none."""
    if isinstance(command, SealWithPayload):
        return envelope_from_bytes(command.payload).payload.timestamp
    return read_timestamp(command.body) if isinstance(command, Append) and command.index == 0 else None


def is_permanent_rejection(outcome: ProposalOutcome | None) -> bool:
    """Return whether the state machine rejected the content itself, so that a retry cannot succeed."""
    return isinstance(outcome, Rejected) and outcome.reason not in TRANSIENT_REASONS


def commit_error_message(outcome: ProposalOutcome) -> str | None:
    """Return the error message for the op-node if a payload was not committed, otherwise None.

    A message that starts with `prefix mismatch` makes the op-node seal the block again.
    """
    if isinstance(outcome, Accepted):
        return None
    if not isinstance(outcome, Rejected):
        return "timed out enqueuing operation" if outcome.reason == "timeout" else LEADERSHIP_LOST
    if outcome.reason in PREFIX_MISMATCH_REASONS:
        return f"prefix mismatch: {outcome.detail}"
    return NOT_LEADER if outcome.reason in NOT_LEADER_REASONS else f"{outcome.reason.value}: {outcome.detail}"
