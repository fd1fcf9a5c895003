"""Actions that the pending state machine returns for the rpc-node to execute."""

from typing import Literal

import msgspec

from flashblocks.wire.flashblock import Flashblock


class BlockRef(msgspec.Struct, frozen=True):
    """A block by number and hash."""

    number: int
    hash: bytes


class FlashblockEvent(msgspec.Struct, frozen=True):
    """A flashblock arrived from a proxy. Its frame has already been checked against its body.

    `transactions` are the hashes of this flashblock's own transactions (not cumulative). `block_hash` is the streamed
    hash of the block so far. `epoch` is the leader epoch, or 0 if the stream carries none.
    """

    epoch: int
    number: int
    index: int
    payload_id: bytes
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    transactions: tuple[bytes, ...]
    flashblock: Flashblock | None = None
    traceparent: str = ""
    is_single_flashblock: bool = False
    """Whether this flashblock is the entire block, and therefore also seals it."""


class CanonicalBlockEvent(msgspec.Struct, frozen=True):
    """A sealed block was fetched from an execution client and imported. `transactions` are its hashes in order."""

    number: int
    hash: bytes
    parent_hash: bytes
    transactions: tuple[bytes, ...]


ExecutionStatus = Literal["VALID", "DUPLICATE", "INVALID", "GAP", "UNKNOWN_PARENT"]


class ExecuteAction(msgspec.Struct, frozen=True):
    """Execute this flashblock, then call `PendingStateMachine.on_executed`. At most one is outstanding."""

    arrival: FlashblockEvent


class SealAction(msgspec.Struct, frozen=True):
    """Make `block` the head. It consists of the executed flashblocks of `payload_id` up to `index`."""

    block: BlockRef
    payload_id: bytes
    index: int


class RewindAction(msgspec.Struct, frozen=True):
    """Reset the head to this ancestor, because the conductors committed a rewind to it."""

    block: BlockRef


class RequestResendAction(msgspec.Struct, frozen=True):
    """Request the stream again from (number, index) on, using a proxy's `?from=<number>.<index>`."""

    number: int
    index: int


class BackfillAction(msgspec.Struct, frozen=True):
    """Fetch blocks `first` to `last` inclusive from any execution client. A `last` of None means the latest block.

    `tip_hash` is the hash that block `last` must have, if known.
    """

    first: int
    last: int | None
    tip_hash: bytes | None


class PublishAction(msgspec.Struct, frozen=True):
    """Notify subscribers that this flashblock was appended to the `pending` block."""

    arrival: FlashblockEvent


class ReportDropAction(msgspec.Struct, frozen=True):
    """Count and log a flashblock that was dropped. `reason` is a metric label."""

    reason: str
    number: int
    index: int


class InvalidateAction(msgspec.Struct, frozen=True):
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


class PendingView(msgspec.Struct, frozen=True):
    """The current meaning of the block tag `pending`: the open block, or `latest` with the reason."""

    source: Literal["flashblocks", "latest"]
    reason: str
    payload_id: bytes | None = None
    index: int = -1
