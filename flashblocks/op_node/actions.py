"""Actions that the op-node core emits for its actor to execute.

A `Request` is an action with a result, which the actor reports as a `RequestSucceededEvent` or a `RequestFailedEvent`.
A `SequencerStep` is a request from the sequencer loop; its `job` number lets the loop ignore stale results.
"""

from flashblocks.core_types import BaseAction
from flashblocks.op_node.events import PayloadReceivedEvent
from flashblocks.op_node.payload_queue import PayloadDisposition
from flashblocks.op_node.references import L2BlockRef
from flashblocks.wire.engine import Envelope, PayloadAttributes


class QueryOpenBlockAction(BaseAction, frozen=True):
    """Query the conductor for the open block, in order to resume it instead of building a new one.

    The result is an `ResumePoint`, a `NoOpenBlock`, or None if the conductor reports neither.
    """

    job: int


class StartBuildAction(BaseAction, frozen=True):
    """Call engine_forkchoiceUpdated with attributes. The result is the payload id."""

    job: int
    head: L2BlockRef
    attributes: PayloadAttributes


class SealBlockAction(BaseAction, frozen=True):
    """Call engine_getPayload in `version`. The result is the envelope."""

    job: int
    payload_id: bytes
    version: int


class CommitPayloadAction(BaseAction, frozen=True):
    """Commit the payload by calling conductor_commitUnsafePayload."""

    job: int
    envelope: Envelope


class InsertPayloadAction(BaseAction, frozen=True):
    """Call engine_newPayload, then engine_forkchoiceUpdated without attributes. The result is the new head."""

    job: int
    envelope: Envelope


SequencerStep = QueryOpenBlockAction | StartBuildAction | SealBlockAction | CommitPayloadAction | InsertPayloadAction


class CheckLeaderAction(BaseAction, frozen=True):
    """Query the conductor for whether this group is the leader. The result is a bool."""

    token: int
    block_hash: bytes


class RefreshHeadAction(BaseAction, frozen=True):
    """Read the engine's latest, safe and finalized blocks.

    The result is their references; None for an unknown label.
    """


class LookUpBlockHashAction(BaseAction, frozen=True):
    """Read the engine's block hash at the height of a payload below the head. The result is the hash, or None."""

    received: PayloadReceivedEvent


class ImportPayloadAction(BaseAction, frozen=True):
    """Import a payload into the engine and make it the head. The result is its block reference."""

    received: PayloadReceivedEvent
    disposition: PayloadDisposition


class SyncEngineAction(BaseAction, frozen=True):
    """Offer the engine a payload far above the head as its new head, so that it fetches the gap from its peers.

    The result is the payload's block reference if it is now the head, or else a string that changes with the progress.
    """

    received: PayloadReceivedEvent


class ReadRewindTargetAction(BaseAction, frozen=True):
    """Read the engine's block at the height to rewind to. The result is its reference, or None."""

    number: int


class RewindAction(BaseAction, frozen=True):
    """Make this block the engine's head. The result is `head`."""

    head: L2BlockRef


class PollHeadAction(BaseAction, frozen=True):
    """Read the engine's latest block, to see whether a slow rewind is done. The result is its reference."""


class FetchPayloadAction(BaseAction, frozen=True):
    """Fetch a missing block from the other groups' execution clients. The result is its envelope."""

    number: int


class CancelStepAction(BaseAction, frozen=True):
    """Cancel the sequencer step in flight. No result is reported for it."""


class LogUncommittedAction(BaseAction, frozen=True):
    """Log that a payload is being inserted without a confirmed commit, and why."""

    number: int
    reason: str


class RespondAction(BaseAction, frozen=True):
    """Respond to a waiting caller. `error` is empty on success; `disposition` says what happened to a payload."""

    token: int
    error: str = ""
    disposition: PayloadDisposition | None = None


class ScheduleTickAction(BaseAction, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any previously scheduled tick."""

    at_s: float


Request = (
    SequencerStep
    | CheckLeaderAction
    | RefreshHeadAction
    | LookUpBlockHashAction
    | ImportPayloadAction
    | SyncEngineAction
    | ReadRewindTargetAction
    | RewindAction
    | PollHeadAction
    | FetchPayloadAction
)
Action = Request | CancelStepAction | LogUncommittedAction | RespondAction | ScheduleTickAction
