"""What a pool's refusal means for a transaction that its sender was told is accepted."""

import msgspec

from flashblocks.execution.pool.load_shedding import BUSY_MESSAGE
from flashblocks.execution.pool.validation import DROPPED_PREFIX
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED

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
"""Of what can be otherwise in a moment: the account's money, its other transactions, the pool's room, the fee."""
NONCE_USED_TEXT = "nonce too low"


class Rejection(msgspec.Struct, frozen=True):
    """A target's error about a transaction."""

    code: int
    message: str

    @property
    def is_already_known(self) -> bool:
        """The pool has it already: as good as accepted."""
        return any(text in self.message.lower() for text in ALREADY_KNOWN_TEXTS)

    @property
    def is_unincludable(self) -> bool:
        """A builder executed it and can never include it."""
        return self.message.startswith(DROPPED_PREFIX)

    @property
    def is_nonce_used(self) -> bool:
        """It is in a block, or another one with its nonce is."""
        return NONCE_USED_TEXT in self.message.lower()

    @property
    def is_transient(self) -> bool:
        """The same transaction may be taken later."""
        return any(text in self.message.lower() for text in TRANSIENT_TEXTS)


OVERLOADED = Rejection(LIMIT_EXCEEDED, BUSY_MESSAGE)
POOL_FULL = Rejection(-32000, "txpool is full")
DROPPED_BY_OPERATOR = Rejection(-32000, "dropped by the operator")
"""By `admin_drop…`."""
