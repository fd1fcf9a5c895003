"""Actions that the pending state machine returns for the rpc-node to execute."""

from flashblocks.core_types import BaseAction
from flashblocks.rpc_node.events import BlockRef, FlashblockEvent


class ExecuteAction(BaseAction, frozen=True):
    """Execute this flashblock, then call `PendingStateMachine.on_executed`. At most one is outstanding."""

    arrival: FlashblockEvent


class SealAction(BaseAction, frozen=True):
    """Make `block` the head. It consists of the executed flashblocks of `payload_id` up to `index`."""

    block: BlockRef
    payload_id: bytes
    index: int


class RewindAction(BaseAction, frozen=True):
    """Reset the head to this ancestor, because the conductors committed a rewind to it."""

    block: BlockRef


class RequestResendAction(BaseAction, frozen=True):
    """Request the stream again from (number, index) on, using a proxy's `?from=<number>.<index>`."""

    number: int
    index: int


class BackfillAction(BaseAction, frozen=True):
    """Fetch blocks `first` to `last` inclusive from any execution client. A `last` of None means the latest block.

    `tip_hash` is the hash that block `last` must have, if known. `rewind_epoch` dates the request, and with it the
    blocks. After a rewind, only a client that has `tip_hash` is asked.
    """

    first: int
    last: int | None
    tip_hash: bytes | None
    rewind_epoch: int = 0


class PublishAction(BaseAction, frozen=True):
    """Notify subscribers that this flashblock was appended to the `pending` block."""

    arrival: FlashblockEvent


class ReportDropAction(BaseAction, frozen=True):
    """Count and log a flashblock that was dropped. `reason` is a metric label."""

    reason: str
    number: int
    index: int


class InvalidateAction(BaseAction, frozen=True):
    """Notify subscribers that the block preconfirmed at a height is not, or no longer, the block at that height.

    Attributes:
        number: The height.
        preconfirmed_hash: The hash of the block as far as it was preconfirmed.
        sealed_hash: The hash of the replacement, or None while it is not sealed.
        divergent: Whether the streamed transactions are not a prefix of the sealed ones, which breaks a
            preconfirmation.
        reorg: Whether the replaced block had already been the head.
        lost: Hashes of the preconfirmed transactions that the sealed block lacks, in their original order.
    """

    number: int
    preconfirmed_hash: bytes
    sealed_hash: bytes | None
    divergent: bool
    reorg: bool
    lost: tuple[bytes, ...]


Action = (
    ExecuteAction
    | SealAction
    | RewindAction
    | RequestResendAction
    | BackfillAction
    | PublishAction
    | ReportDropAction
    | InvalidateAction
)
