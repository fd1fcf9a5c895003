"""Holds back the acknowledgement of a transaction until a power loss cannot take it.

That is so once a sync of the journal has succeeded that began after the transaction was written, or once a flashblock
includes the transaction, because a quorum has then stored it.
"""

import math
from collections.abc import Iterable
from typing import Generic, TypeVar

SYNC_S_MAX = 2.0
"""A sync that takes longer counts as failed until it ends. A reply waits for at most two syncs."""

T = TypeVar("T")


class SyncGate(Generic[T]):
    """The unsynced transactions, and the replies that wait for them. One sync runs at a time.

    `T` is the caller's ticket for a reply, and `now` is monotonic time in seconds.
    """

    def __init__(self) -> None:
        self._written: set[bytes] = set()  # since the running sync began
        self._syncing: set[bytes] = set()  # before the running sync, or before one that has failed
        self._held: dict[bytes, list[T]] = {}
        self._fails_at = math.inf

    def is_unsynced(self, tx_hash: bytes) -> bool:
        """Return whether an acknowledgement of this transaction must be held."""
        return tx_hash in self._written or tx_hash in self._syncing

    def is_failing(self, now: float) -> bool:
        """Return whether a sync has failed or timed out, and none has succeeded since."""
        return now >= self._fails_at

    def hold(self, tx_hash: bytes, ticket: T) -> None:
        """Hold the reply for an unsynced transaction. Call `pop_failed` afterwards."""
        self._held.setdefault(tx_hash, []).append(ticket)

    def pop_failed(self, now: float) -> list[T]:
        """Return all held replies if the journal is failing. Their transactions may or may not be included."""
        return self._release(list(self._held)) if self.is_failing(now) else []

    def on_written(self, tx_hash: bytes) -> None:
        """Record that the next sync covers this transaction."""
        self._written.add(tx_hash)

    def on_sync_started(self, now: float) -> None:
        """Record the start of a sync, which covers everything that was written."""
        self._syncing |= self._written
        self._written.clear()
        self._fails_at = min(self._fails_at, now + SYNC_S_MAX)

    def on_sync_failed(self) -> None:
        """Record that the sync has failed."""
        self._fails_at = -math.inf

    def on_synced(self) -> list[T]:
        """Record that the sync has succeeded, and return the replies that waited for it."""
        self._fails_at = math.inf
        self._syncing.clear()
        return self._release([tx_hash for tx_hash in self._held if tx_hash not in self._written])

    def on_included(self, hashes: Iterable[bytes]) -> list[T]:
        """Record that a flashblock or a block includes these transactions, and return the replies held for them."""
        included = list(filter(self.is_unsynced, hashes))
        self._written.difference_update(included)
        self._syncing.difference_update(included)
        return self._release(included)

    def on_removed(self, tx_hash: bytes) -> None:
        """Forget a transaction that has left the outbox. A held reply still waits: its replacement may be unsynced."""
        if tx_hash not in self._held:
            self._written.discard(tx_hash)
            self._syncing.discard(tx_hash)

    def _release(self, hashes: list[bytes]) -> list[T]:
        return [ticket for tx_hash in hashes for ticket in self._held.pop(tx_hash, ())]
