"""The builder's interface for prefetching fork state while flashblocks continue without the waiting transactions."""

from typing import Protocol

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import WorldState


class Prefetcher(Protocol):
    """Fetches the fork state that transactions need."""

    def prefetch(self, transaction: Transaction, block: OpenBlock) -> None:
        """Start fetching the state that the transaction is missing in `block`. Afterwards it is eligible again."""

    def on_executed(self, transaction: Transaction) -> None:
        """Record that the transaction had all the state it needed."""

    def has_fetched_state(self) -> bool:
        """Return whether a prefetch has finished since the last call of `state_deposits`."""

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Return whether the transaction is still waiting for its state, so that executing it would fail."""

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """Return deposit transactions that import the fetched state that is missing from `state`."""


class NullPrefetcher:
    """The prefetcher of a chain that is not forked, where no state is ever missing."""

    def prefetch(self, transaction: Transaction, block: OpenBlock) -> None:
        """Fail: a chain that is not forked has nothing to prefetch."""
        raise AssertionError(f"transaction 0x{transaction.hash.hex()} needs fork state, but the chain is not forked")

    def on_executed(self, transaction: Transaction) -> None:
        """Do nothing."""

    def has_fetched_state(self) -> bool:
        """Return False."""
        return False

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Return False."""
        return False

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """Return no deposits."""
        return ()
