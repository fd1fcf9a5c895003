"""Events that the op-node core consumes.

Every request ends in a `RequestSucceededEvent` or a `RequestFailedEvent`. `token` identifies a caller that waits for a
`RespondAction`; 0 means that there is none. Times are in seconds.
"""

from __future__ import annotations

from typing import Any

import msgspec

from flashblocks.op_node.deposits import UserDeposit
from flashblocks.op_node.driver import SequencerStep
from flashblocks.op_node.payload_queue import PayloadDisposition
from flashblocks.wire.engine import Envelope


class StartRequestedEvent(msgspec.Struct, frozen=True):
    """admin_startSequencer was called."""

    token: int
    block_hash: bytes


class StopRequestedEvent(msgspec.Struct, frozen=True):
    """admin_stopSequencer was called."""

    token: int


class PayloadReceivedEvent(msgspec.Struct, frozen=True):
    """A committed payload was received through admin_postUnsafePayload or fetched from a peer.

    `ancestors` are the payloads directly below it. The engine has executed them as flashblocks, so only the last
    payload needs to be imported.
    """

    envelope: Envelope
    token: int = 0
    ancestors: tuple[Envelope, ...] = ()


class RewindEvent(msgspec.Struct, frozen=True):
    """The chain was rewound: make this block the engine's head and drop the build in progress.

    The core also emits this object as a request. Its result is the block's reference; it fails if the engine has a
    different block at that height.
    """

    token: int
    number: int
    block_hash: bytes


class DepositAddedEvent(msgspec.Struct, frozen=True):
    """A deposit was added to the simulated L1. It is already there, except when the event is replayed."""

    number: int
    deposit_id: bytes
    deposit: UserDeposit


class DepositsForcedEvent(msgspec.Struct, frozen=True):
    """flashblocks_forceDeposits was called with these raw transactions."""

    token: int
    transactions: tuple[bytes, ...]


class HeadInvalidatedEvent(msgspec.Struct, frozen=True):
    """The recorded head may be wrong and must be read again: the engine has connected, or an operator asked for a
    reset.
    """


class LeaderOverriddenEvent(msgspec.Struct, frozen=True):
    """admin_overrideLeader was called for disaster recovery: sequence regardless of the conductor."""


class RecoverModeSetEvent(msgspec.Struct, frozen=True):
    """Recover mode, in which blocks exclude pool transactions, was turned on or off."""

    on: bool


class MaxSafeLagSetEvent(msgspec.Struct, frozen=True):
    """The maximum safe lag was set: building pauses this many blocks ahead of the safe head; 0 means no limit."""

    blocks: int


class TickEvent(msgspec.Struct, frozen=True):
    """The time requested by a `ScheduleTickAction` has been reached."""


class CheckLeaderAction(msgspec.Struct, frozen=True):
    """Query the conductor for whether this group is the leader. The result is a bool."""

    token: int
    block_hash: bytes


class RefreshHeadAction(msgspec.Struct, frozen=True):
    """Read the engine's latest, safe and finalized blocks.

    The result is their references; None for an unknown label.
    """


class LookUpBlockHashAction(msgspec.Struct, frozen=True):
    """Read the engine's block hash at the height of a payload below the head. The result is the hash, or None."""

    received: PayloadReceivedEvent


class ImportPayloadAction(msgspec.Struct, frozen=True):
    """Import a payload into the engine and make it the head. The result is its block reference."""

    received: PayloadReceivedEvent
    disposition: PayloadDisposition


class FetchPayloadAction(msgspec.Struct, frozen=True):
    """Fetch a missing block from the other groups' execution clients. The result is its envelope."""

    number: int


class CancelStepAction(msgspec.Struct, frozen=True):
    """Cancel the sequencer step in flight. No result is reported for it."""


class LogUncommittedAction(msgspec.Struct, frozen=True):
    """Log that a payload is being inserted without a confirmed commit, and why."""

    number: int
    reason: str


class RespondAction(msgspec.Struct, frozen=True):
    """Respond to a waiting caller. `error` is empty on success; `disposition` says what happened to a payload."""

    token: int
    error: str = ""
    disposition: PayloadDisposition | None = None


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any previously scheduled tick."""

    at_s: float


Request = (
    SequencerStep
    | CheckLeaderAction
    | RefreshHeadAction
    | LookUpBlockHashAction
    | ImportPayloadAction
    | RewindEvent
    | FetchPayloadAction
)
Action = Request | CancelStepAction | LogUncommittedAction | RespondAction | ScheduleTickAction


class RequestSucceededEvent(msgspec.Struct, frozen=True):
    """A request succeeded. `request` is the same object that the core emitted, and its class documents `result`."""

    request: Request
    result: Any = None


class RequestFailedEvent(msgspec.Struct, frozen=True):
    """A request failed.

    `rejected` means it definitely had no effect; `syncing` means the engine lacks a parent block.
    """

    request: Request
    error: str
    rejected: bool = False
    syncing: bool = False


Event = (
    StartRequestedEvent
    | StopRequestedEvent
    | PayloadReceivedEvent
    | RewindEvent
    | DepositAddedEvent
    | DepositsForcedEvent
    | HeadInvalidatedEvent
    | LeaderOverriddenEvent
    | RecoverModeSetEvent
    | MaxSafeLagSetEvent
    | TickEvent
    | RequestSucceededEvent
    | RequestFailedEvent
)
