"""Events that the op-node core consumes.

Every request ends in a `RequestSucceededEvent` or a `RequestFailedEvent`. `token` identifies a caller that waits for a
`RespondAction`; 0 means that there is none. Times are in seconds.
"""

from typing import Any

from flashblocks.core_types import BaseAction, BaseEvent
from flashblocks.op_node.deposits import UserDeposit
from flashblocks.wire.engine import Envelope
from flashblocks.wire.seal_request import SealRequest


class StartRequestedEvent(BaseEvent, frozen=True):
    """admin_startSequencer was called."""

    token: int
    block_hash: bytes


class StopRequestedEvent(BaseEvent, frozen=True):
    """admin_stopSequencer was called."""

    token: int


class PayloadReceivedEvent(BaseEvent, frozen=True):
    """A committed payload was received through admin_postUnsafePayload or fetched from a peer.

    `ancestors` are the payloads directly below it. The engine has executed them as flashblocks, so only the last
    payload needs to be imported.
    """

    envelope: Envelope
    token: int = 0
    ancestors: tuple[Envelope, ...] = ()


class RewindEvent(BaseEvent, frozen=True):
    """The chain was rewound: this block must become the engine's head, and the build in progress must be dropped."""

    token: int
    number: int
    block_hash: bytes


class DepositAddedEvent(BaseEvent, frozen=True):
    """A deposit was added to the simulated L1. It is already there, except when the event is replayed."""

    number: int
    deposit_id: bytes
    deposit: UserDeposit


class DepositsForcedEvent(BaseEvent, frozen=True):
    """flashblocks_forceDeposits was called with these raw transactions, and perhaps a request for their block."""

    token: int
    transactions: tuple[bytes, ...]
    seal_request: SealRequest | None = None


class DepositsDroppedEvent(BaseEvent, frozen=True):
    """evm_revert dropped these L1 deposits and every queued forced deposit."""

    deposit_ids: tuple[bytes, ...]


class DepositsSyncedEvent(BaseEvent, frozen=True):
    """The peers' deposits have been fetched for the L1 blocks up to `number`."""

    number: int


class SealRequestedEvent(BaseEvent, frozen=True):
    """flashblocks_requestSeal was called on a development chain."""

    seal_request: SealRequest


class HeadInvalidatedEvent(BaseEvent, frozen=True):
    """The head must be read from the engine again, because the engine has connected or an operator asked for it."""


class LeaderOverriddenEvent(BaseEvent, frozen=True):
    """admin_overrideLeader was called for disaster recovery: sequence regardless of the conductor."""


class RecoverModeSetEvent(BaseEvent, frozen=True):
    """Recover mode, in which blocks exclude pool transactions, was turned on or off."""

    on: bool


class MaxSafeLagSetEvent(BaseEvent, frozen=True):
    """The maximum safe lag was set: building pauses this many blocks ahead of the safe head; 0 means no limit."""

    blocks: int


class TickEvent(BaseEvent, frozen=True):
    """The time requested by a `ScheduleTickAction` has been reached."""


class RequestSucceededEvent(BaseEvent, frozen=True):
    """A request succeeded. `request` is the same object that the core emitted, and its class documents `result`."""

    request: BaseAction
    result: Any = None


class RequestFailedEvent(BaseEvent, frozen=True):
    """A request failed.

    `rejected` means it definitely had no effect; `syncing` means the engine lacks a parent block.
    """

    request: BaseAction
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
    | DepositsDroppedEvent
    | DepositsSyncedEvent
    | SealRequestedEvent
    | HeadInvalidatedEvent
    | LeaderOverriddenEvent
    | RecoverModeSetEvent
    | MaxSafeLagSetEvent
    | TickEvent
    | RequestSucceededEvent
    | RequestFailedEvent
)
