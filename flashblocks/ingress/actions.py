"""What the outbox has done, and what it says of transactions."""

from typing import Literal

import msgspec

from flashblocks.ingress.rejections import Rejection

PoolResult = Rejection | None  # None: accepted


class ForwardAction(msgspec.Struct, frozen=True):
    """Send these transactions, in this order, to the target; answer with `Outbox.answered` or `Outbox.unanswered`."""

    target: str
    hashes: tuple[bytes, ...]


class ReplyAction(msgspec.Struct, frozen=True):
    """The sender can be answered: accepted by a first target, or refused by all that answered (`refusal`)."""

    hash: bytes
    rejection: Rejection | None


RemovalReason = Literal["included", "expired", "refused", "replaced", "dropped", "crowded out"]


class ReportRemovalAction(msgspec.Struct, frozen=True):
    """The outbox is done with a transaction; `why` says more of one that was accepted and will not be included."""

    hash: bytes
    reason: RemovalReason
    detail: str = ""


class LookUpReceiptAction(msgspec.Struct, frozen=True):
    """Its nonce is used: find out by which transaction, and answer with `Outbox.looked_up`."""

    hash: bytes


Action = ForwardAction | ReplyAction | ReportRemovalAction | LookUpReceiptAction
