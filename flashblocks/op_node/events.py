"""What the op-node's core is told, and what it decides: the types of its one door.

Every request ends in `Done` or `Failed`; the steps of the sequencer are requests too, and stand in `driver`. `token`
names a caller who waits for `Answer`, 0 nobody. Times are seconds.
"""

from __future__ import annotations

from typing import Any

import msgspec

from flashblocks.op_node.deposits import UserDeposit
from flashblocks.op_node.driver import SequencerStep
from flashblocks.op_node.payload_queue import PayloadDisposition
from flashblocks.wire.engine import Envelope


class StartRequestedEvent(msgspec.Struct, frozen=True):
    """admin_startSequencer arrived."""

    token: int
    block_hash: bytes


class StopRequestedEvent(msgspec.Struct, frozen=True):
    """admin_stopSequencer arrived."""

    token: int


class PayloadReceivedEvent(msgspec.Struct, frozen=True):
    """A committed payload: admin_postUnsafePayload, or one that we fetched ourselves.

    `before`: those right below it, which the engine has executed as flashblocks. It need hear of the last one alone.
    """

    envelope: Envelope
    token: int = 0
    ancestors: tuple[Envelope, ...] = ()


class RewindEvent(msgspec.Struct, frozen=True):
    """The ledger went back: make this block of the engine's chain the head again, and drop what is being built.

    As a request: its reference; refused where the engine has another block there.
    """

    token: int
    number: int
    block_hash: bytes


class DepositAddedEvent(msgspec.Struct, frozen=True):
    """L1 has a deposit more: it stands there already, but where this is told again later."""

    number: int
    deposit_id: bytes
    deposit: UserDeposit


class DepositsForcedEvent(msgspec.Struct, frozen=True):
    """flashblocks_forceDeposits arrived, with raw transactions."""

    token: int
    transactions: tuple[bytes, ...]


class HeadInvalidatedEvent(msgspec.Struct, frozen=True):
    """The engine is (back) there, or an operator doubts that its head is what we believe."""


class LeaderOverriddenEvent(msgspec.Struct, frozen=True):
    """Disaster recovery: whatever the conductor says or does not say, go on."""


class RecoverModeSetEvent(msgspec.Struct, frozen=True):
    """Build without the pool, or with it again."""

    on: bool


class MaxSafeLagSetEvent(msgspec.Struct, frozen=True):
    """Pause building while the head is that many blocks ahead of the safe head; 0 for no bound."""

    blocks: int


class TickEvent(msgspec.Struct, frozen=True):
    """The time asked for by `WakeAt` has come."""


class CheckLeaderAction(msgspec.Struct, frozen=True):
    """Ask the conductor whether this group leads: a bool."""

    token: int
    block_hash: bytes


class RefreshHeadAction(msgspec.Struct, frozen=True):
    """Read the engine's latest, safe and finalized block: their references, None for a label it does not know."""


class LookUpBlockHashAction(msgspec.Struct, frozen=True):
    """Read which block the engine has at the height of a payload below the head: its hash, or None."""

    received: PayloadReceivedEvent


class ImportPayloadAction(msgspec.Struct, frozen=True):
    """Have the engine import a payload and make it the head: its reference."""

    received: PayloadReceivedEvent
    disposition: PayloadDisposition


class FetchPayloadAction(msgspec.Struct, frozen=True):
    """Ask the other groups' execution clients for a block that is missing: its envelope."""

    number: int


class CancelStepAction(msgspec.Struct, frozen=True):
    """Give up the sequencer's step under way: nothing is told of it any more."""


class LogUncommittedAction(msgspec.Struct, frozen=True):
    """Tell the operator that a payload is inserted that no majority is known to have, and why."""

    number: int
    reason: str


class RespondAction(msgspec.Struct, frozen=True):
    """Answer a caller: refused with a text, or done; a payload's answer says what became of it."""

    token: int
    error: str = ""
    disposition: PayloadDisposition | None = None


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Tell a `Tick` at this time; replaces an earlier request."""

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
    """This very request was carried out; `answer` is what its text names, None where it names nothing."""

    request: Request
    result: Any = None


class RequestFailedEvent(msgspec.Struct, frozen=True):
    """A request came to nothing. `refused`: it was certainly not done; `syncing`: the engine lacks a parent block."""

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
