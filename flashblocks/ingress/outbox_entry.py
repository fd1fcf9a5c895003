"""The outbox's record of one transaction."""

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.rejections import Rejection


class OutboxEntry:
    """A queued transaction, each target's result for it, and the number of the block that preconfirmed it."""

    __slots__ = ("arrived_at", "forwarded_at", "included_in", "pool_results", "replaces", "replied", "transaction")

    def __init__(self, transaction: Transaction, arrived_at: float, replied: bool) -> None:
        self.transaction = transaction
        self.arrived_at = arrived_at
        self.replied = replied
        self.replaces: Transaction | None = None  # restored if this transaction is rejected
        self.included_in: int | None = None
        self.pool_results: dict[str, Rejection | None] = {}
        self.forwarded_at = arrived_at
