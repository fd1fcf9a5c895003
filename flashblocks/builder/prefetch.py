"""Where a chain was forked: who reads what transactions need of it, while flashblocks go on without them."""

from typing import Protocol

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import WorldState


class Prefetcher(Protocol):
    """The reader, as the builder knows it."""

    def prefetch(self, transaction: Transaction) -> None:
        """It cannot run yet. What it needs is read, and then it is offered again."""

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Whether to try it is in vain for now."""

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """What was read and `state` does not have, as transactions that bring it in."""


class NullPrefetcher:
    """On every other chain: nothing is ever missing."""

    def prefetch(self, transaction: Transaction) -> None:
        """Cannot happen."""
        raise AssertionError(f"0x{transaction.hash.hex()} lacks something of a chain that was not forked")

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """No."""
        return False

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """None."""
        return ()
