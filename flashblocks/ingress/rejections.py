"""The errors with which the ingress and the transaction pools reject a transaction, and their classification."""

from typing import Literal

import msgspec

from flashblocks.execution.pool.validation import DROPPED_PREFIX
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR
from flashblocks.wire.transactions import EARLIER_ERA_MESSAGE, NOT_STORED_MESSAGE

ALREADY_KNOWN_TEXTS = ("already known", "alreadyknown", "already imported", "known transaction")
NO_FUNDS_TEXT = "insufficient funds"
TRANSIENT_TEXTS = (
    NO_FUNDS_TEXT,
    "account limit exceeded",
    "authority already reserved",
    "base fee",
    "below minimum",
    "busy",
    "gapped-nonce",
    "in-flight transaction limit",
    "nonce too high",
    "txpool is full",
    "underpriced",
)
"""Rejections whose cause can change soon: the balance, the sender's other transactions, pool capacity, the fee."""
NONCE_USED_TEXT = "nonce too low"
UNDERFUNDED_TEXTS = (NO_FUNDS_TEXT, "below minimum", "minimum needed")

RejectionCause = Literal[
    "target",  # the pools rejected it
    "ingress",  # it is invalid, a duplicate or an underpriced replacement
    "busy",  # too many transactions are being admitted at once
    "rate",  # the rate limit per IP address
    "sender_rate",  # the rate limit per sender
    "sender_limit",  # the limit on one sender's queued transactions or bytes
    "capacity",  # the outbox is full
    "overload",  # transactions arrive faster than the chain includes them
    "operator",  # dropped with an admin method before the reply
    "unavailable",  # no execution client has responded yet
    "disk",  # it is forwarded, but the journal could not be synced
]
"""The `by` label of the metric `ingress_transactions_refused`."""


class Rejection(msgspec.Struct, frozen=True):
    """The JSON-RPC error with which a pool or the ingress rejects a transaction."""

    code: int
    message: str
    cause: RejectionCause = "target"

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
    def is_underfunded(self) -> bool:
        """Whether the sender cannot pay, or offers less than the pool demands however empty it is."""
        return any(text in self.message.lower() for text in UNDERFUNDED_TEXTS)

    @property
    def is_transient(self) -> bool:
        """Whether the same transaction may be accepted later."""
        return any(text in self.message.lower() for text in TRANSIENT_TEXTS)


IP_RATE_EXCEEDED = Rejection(LIMIT_EXCEEDED, "rate limit exceeded: too many transactions from this address", "rate")
SENDER_RATE_EXCEEDED = Rejection(
    LIMIT_EXCEEDED, "rate limit exceeded: too many transactions from this sender", "sender_rate"
)
ALREADY_KNOWN = Rejection(SERVER_ERROR, "already known", "ingress")
REPLACEMENT_UNDERPRICED = Rejection(SERVER_ERROR, "replacement transaction underpriced", "ingress")
POOL_FULL = Rejection(SERVER_ERROR, "txpool is full", "capacity")
REWINDING = Rejection(LIMIT_EXCEEDED, EARLIER_ERA_MESSAGE, "busy")
NOT_STORED = Rejection(SERVER_ERROR, NOT_STORED_MESSAGE, "disk")
DROPPED_BY_OPERATOR = Rejection(SERVER_ERROR, "dropped by the operator", "operator")
"""The rejection of a transaction that was removed with an `admin_drop…` method."""


def nonce_used(next_nonce: int, nonce: int) -> Rejection:
    """Return the rejection of a transaction whose nonce a preconfirmed one has."""
    return Rejection(SERVER_ERROR, f"{NONCE_USED_TEXT}: next nonce {next_nonce}, tx nonce {nonce}", "ingress")


def account_limit(detail: str) -> Rejection:
    """Return the rejection of a transaction whose sender has too much queued."""
    return Rejection(SERVER_ERROR, f"account limit exceeded: {detail}", "sender_limit")
