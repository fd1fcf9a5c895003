"""Classification of the errors with which transaction pools reject a transaction."""

import msgspec

from flashblocks.execution.pool.load_shedding import BUSY_MESSAGE
from flashblocks.execution.pool.validation import DROPPED_PREFIX
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR

ALREADY_KNOWN_TEXTS = ("already known", "alreadyknown", "already imported", "known transaction")
TRANSIENT_TEXTS = (
    "insufficient funds",
    "account limit exceeded",
    "authority already reserved",
    "base fee",
    "busy",
    "gapped-nonce",
    "in-flight transaction limit",
    "nonce too high",
    "txpool is full",
    "underpriced",
)
"""Rejections whose cause can change soon: the balance, the sender's other transactions, pool capacity, the fee."""
NONCE_USED_TEXT = "nonce too low"


class Rejection(msgspec.Struct, frozen=True):
    """The JSON-RPC error with which a pool or the ingress rejects a transaction."""

    code: int
    message: str

    @property
    def is_already_known(self) -> bool:
        """Whether the pool already has the transaction, which counts as acceptance."""
        return any(text in self.message.lower() for text in ALREADY_KNOWN_TEXTS)

    @property
    def is_unincludable(self) -> bool:
        """Whether a builder executed the transaction and can never include it."""
        return self.message.startswith(DROPPED_PREFIX)

    @property
    def is_nonce_used(self) -> bool:
        """Whether a block already includes this transaction or another one with its nonce."""
        return NONCE_USED_TEXT in self.message.lower()

    @property
    def is_transient(self) -> bool:
        """Whether the same transaction may be accepted later."""
        return any(text in self.message.lower() for text in TRANSIENT_TEXTS)


OVERLOADED = Rejection(LIMIT_EXCEEDED, BUSY_MESSAGE)
ALREADY_KNOWN = Rejection(SERVER_ERROR, "already known")
REPLACEMENT_UNDERPRICED = Rejection(SERVER_ERROR, "replacement transaction underpriced")
POOL_FULL = Rejection(SERVER_ERROR, "txpool is full")
DROPPED_BY_OPERATOR = Rejection(SERVER_ERROR, "dropped by the operator")
"""The rejection of a transaction that was removed with an `admin_drop…` method."""


def account_limit(detail: str) -> Rejection:
    """Return the rejection of a transaction whose sender has too much queued."""
    return Rejection(SERVER_ERROR, f"account limit exceeded: {detail}")
