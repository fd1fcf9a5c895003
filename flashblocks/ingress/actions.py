"""Actions that the outbox returns for the ingress actor to execute."""

from typing import Literal

from flashblocks.core_types import BaseAction
from flashblocks.ingress.rejections import Rejection

PoolResult = Rejection | None  # a pool's result for one transaction; None means accepted


class ForwardAction(BaseAction, frozen=True):
    """Forward these transactions to the target in order, then call `Outbox.on_response` or `on_no_response`."""

    target: str
    hashes: tuple[bytes, ...]


class ReplyAction(BaseAction, frozen=True):
    """Reply to the sender: a target accepted the transaction, or all that responded rejected it (`rejection`)."""

    hash: bytes
    rejection: Rejection | None


RemovalReason = Literal["included", "expired", "refused", "replaced", "dropped", "crowded out", "handed over"]


class ReportRemovalAction(BaseAction, frozen=True):
    """Report that a transaction left the outbox. `detail` explains why an accepted one will not be included."""

    hash: bytes
    reason: RemovalReason
    detail: str = ""


class LookUpReceiptAction(BaseAction, frozen=True):
    """Look up whether this or another transaction used the nonce, then call `Outbox.on_receipt_lookup`."""

    hash: bytes


Action = ForwardAction | ReplyAction | ReportRemovalAction | LookUpReceiptAction
