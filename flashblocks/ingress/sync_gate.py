"""Holds back the acknowledgement of a transaction until a power loss cannot take it.

That is so once a sync of the journal has succeeded that began after the transaction was written, or once a flashblock
includes the transaction, because a quorum has then stored it.
"""

import math
from collections.abc import Callable, Iterable

from flashblocks.ingress.rejections import NOT_STORED, Rejection

SYNC_S_MAX = 2.0
"""A sync that takes longer counts as failed until it ends. A reply waits for at most two syncs."""

ReplyCallback = Callable[[Rejection | None], None]
"""Called once per transaction with its rejection, or with None if it is accepted."""


class SyncGate:
    """The unsynced transactions, and the replies that wait for them. One sync runs at a time.

    `now` is monotonic time in seconds.
    """

    def __init__(self) -> None:
        self._written: set[bytes] = set()  # since the running sync began
        self._syncing: set[bytes] = set()  # before the running sync, or before one that has failed
        self._held: dict[bytes, list[ReplyCallback]] = {}
        self._fails_at = math.inf

    def is_failing(self, now: float) -> bool:
        """Return whether a sync has failed or timed out, and none has succeeded since."""
        return now >= self._fails_at

    def call_once_stored(self, now: float, tx_hash: bytes, reply: ReplyCallback) -> None:
        """Call `reply` with None once a transaction is on disk, or with `NOT_STORED` if the journal is failing."""
        if self._is_unsynced(tx_hash):
            self._held.setdefault(tx_hash, []).append(reply)
            self.tick(now)
        else:
            reply(None)

    def tick(self, now: float) -> None:
        """If the journal is failing, tell the senders who wait for it that the outcome is open."""
        if self.is_failing(now):
            self._release(list(self._held), NOT_STORED)

    def on_written(self, tx_hash: bytes) -> None:
        """Record that the next sync covers this transaction."""
        self._written.add(tx_hash)

    def on_sync_started(self, now: float) -> None:
        """Record the start of a sync, which covers everything that was written."""
        self._syncing |= self._written
        self._written.clear()
        self._fails_at = min(self._fails_at, now + SYNC_S_MAX)

    def on_sync_failed(self) -> None:
        """Record that the sync has failed, and tell the senders who wait for it."""
        self._fails_at = -math.inf
        self._release(list(self._held), NOT_STORED)

    def on_synced(self) -> None:
        """Record that the sync has succeeded, and send the replies that waited for it."""
        self._fails_at = math.inf
        self._syncing.clear()
        self._release([tx_hash for tx_hash in self._held if tx_hash not in self._written])

    def on_included(self, hashes: Iterable[bytes]) -> None:
        """Record that a flashblock or a block includes these transactions, and send the replies held for them."""
        included = list(filter(self._is_unsynced, hashes))
        self._written.difference_update(included)
        self._syncing.difference_update(included)
        self._release(included)

    def on_removed(self, tx_hash: bytes) -> None:
        """Forget a transaction that has left the outbox. A held reply still waits: its replacement may be unsynced."""
        if tx_hash not in self._held:
            self._written.discard(tx_hash)
            self._syncing.discard(tx_hash)

    def _is_unsynced(self, tx_hash: bytes) -> bool:
        return tx_hash in self._written or tx_hash in self._syncing

    def _release(self, hashes: list[bytes], failure: Rejection | None = None) -> None:
        for tx_hash in hashes:
            for reply in self._held.pop(tx_hash, ()):
                reply(failure)
