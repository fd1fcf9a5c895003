"""What the pending machine is told and what it answers: frozen facts in, frozen decisions out."""

from typing import Literal

import msgspec

from flashblocks.wire.flashblock import Flashblock


class BlockRef(msgspec.Struct, frozen=True):
    """A block by number and hash."""

    number: int
    hash: bytes


class FlashblockEvent(msgspec.Struct, frozen=True):
    """One flashblock as it came from a proxy, its frame already checked against its body.

    `transactions` are the hashes of this flashblock's own transactions (not cumulative); `block_hash` is the streamed
    hash of the block so far; `epoch` is 0 for a stream that does not carry one.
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
    """It is all of its block, which is sealed with it."""


class CanonicalBlockEvent(msgspec.Struct, frozen=True):
    """A block that execution clients have, fetched and imported by us, with its transaction hashes in order."""

    number: int
    hash: bytes
    parent_hash: bytes
    transactions: tuple[bytes, ...]


ExecutionStatus = Literal["VALID", "DUPLICATE", "INVALID", "GAP", "UNKNOWN_PARENT"]


class ExecuteAction(msgspec.Struct, frozen=True):
    """Execute this flashblock; answer with `PendingMachine.executed`. Only one is ever outstanding."""

    arrival: FlashblockEvent


class SealAction(msgspec.Struct, frozen=True):
    """What was followed up to `index` of `payload_id` is the canonical block `block`: make it the head."""

    block: BlockRef
    payload_id: bytes
    index: int


class RewindAction(msgspec.Struct, frozen=True):
    """A majority went back to this block, an ancestor of the head: make it the head again."""

    block: BlockRef


class RequestResendAction(msgspec.Struct, frozen=True):
    """Ask the proxies for everything from (number, index) on: `?from=<number>.<index>`."""

    number: int
    index: int


class BackfillAction(msgspec.Struct, frozen=True):
    """Fetch the blocks `first`..`last` (inclusive; None: the newest) from any execution client.

    `tip_hash` is the hash that `last` must have, where it is known.
    """

    first: int
    last: int | None
    tip_hash: bytes | None


class PublishAction(msgspec.Struct, frozen=True):
    """`pending` grew by this flashblock: tell the subscribers."""

    arrival: FlashblockEvent


class ReportDropAction(msgspec.Struct, frozen=True):
    """A flashblock was not used; `reason` is a metric label."""

    reason: str
    number: int
    index: int


class InvalidateAction(msgspec.Struct, frozen=True):
    """What subscribers were shown at a height is not (or not any more) the block at that height.

    `divergent`: the streamed transactions are not a prefix of the sealed ones – a broken promise, counted by content.
    `reorg`: the shown block was the head. `lost` are the shown transaction hashes absent from the sealed block, in
    their old order; `sealed_hash` is None while the replacement is not sealed yet.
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
    """What the block tag `pending` means at this moment: the followed block, or `latest` and the reason why."""

    source: Literal["flashblocks", "latest"]
    reason: str
    payload_id: bytes | None = None
    index: int = -1
