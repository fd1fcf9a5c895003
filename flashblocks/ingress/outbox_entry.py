"""One transaction on its way."""

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.rejections import Rejection


class OutboxEntry:
    """A transaction, what its targets said of it, and the block whose flashblocks show it."""

    __slots__ = ("arrived_at", "forwarded_at", "included_in", "pool_results", "replaces", "replied", "transaction")

    def __init__(self, transaction: Transaction, arrived_at: float, replied: bool) -> None:
        self.transaction = transaction
        self.arrived_at = arrived_at
        self.replied = replied
        self.replaces: Transaction | None = None  # which comes back if this one is refused
        self.included_in: int | None = None
        self.pool_results: dict[str, Rejection | None] = {}
        self.forwarded_at = arrived_at
