"""Recently rejected nonces by sender, so that a transaction that would wait for one of them can be rejected too.

A transaction that was rejected before decoding has no known sender. It is kept by client and nonce, and its sender is
recovered only when a later transaction of that client lacks this nonce.
"""

from collections import OrderedDict
from collections.abc import Hashable
from contextlib import suppress

import msgspec

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.bounded_dict import BoundedDict

REMEMBERED_NONCES_MAX = 10_000
REJECTION_TTL_S = 10.0  # a resent transaction may arrive through another node
UNDECODED_BYTES_MAX = 1 << 20
UNDECODED_PER_NONCE_MAX = 32


class RecentKeys:
    """A bounded set whose keys expire `ttl_s` after they were last added."""

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._added_at = BoundedDict[Hashable, float](REMEMBERED_NONCES_MAX)

    def add(self, now: float, key: Hashable) -> None:
        """Add a key, or renew it."""
        self._added_at[key] = now
        self._added_at.move_to_end(key)

    def has(self, now: float, key: Hashable) -> bool:
        """Return whether the key is present and has not expired."""
        return key in self._added_at and now < self._added_at[key] + self._ttl_s


class _Undecoded(msgspec.Struct):
    rejected_at: float  # of the latest transaction
    raws: list[bytes]


class RejectedNonces:
    """The nonces that were rejected in the last REJECTION_TTL_S. `client` is an IP address.

    An undecoded transaction that exceeds the limits is not kept, and counts as rejected for every sender of its client.
    """

    def __init__(self) -> None:
        self._by_sender = RecentKeys(REJECTION_TTL_S)  # (sender, nonce)
        self._by_client = RecentKeys(REJECTION_TTL_S)  # (client, nonce)
        self._undecoded = OrderedDict[tuple[str, int], _Undecoded]()  # by (client, nonce), oldest first
        self._size_bytes = 0

    def add(self, now: float, sender: bytes, nonce: int) -> None:
        """Record the rejection of a decoded transaction."""
        self._by_sender.add(now, (sender, nonce))

    def add_undecoded(self, now: float, client: str, nonce: int, raw: bytes) -> None:
        """Record the rejection of a transaction whose sender is unknown."""
        key = client, nonce
        entry = self._undecoded.setdefault(key, _Undecoded(now, []))
        entry.rejected_at = now
        self._undecoded.move_to_end(key)
        if raw in entry.raws:
            return
        if len(entry.raws) == UNDECODED_PER_NONCE_MAX:
            self._by_client.add(now, key)
            return
        entry.raws.append(raw)
        self._size_bytes += len(raw)
        while self._size_bytes > UNDECODED_BYTES_MAX or len(self._undecoded) > REMEMBERED_NONCES_MAX:
            oldest = next(iter(self._undecoded))
            self._by_client.add(self._pop_undecoded(oldest).rejected_at, oldest)

    def has(self, now: float, client: str, sender: bytes, nonce: int) -> bool:
        """Return whether the sender's transaction with this nonce was rejected."""
        key = client, nonce
        if key in self._undecoded and now < self._undecoded[key].rejected_at + REJECTION_TTL_S:
            entry = self._pop_undecoded(key)
            for raw in entry.raws:
                with suppress(InvalidTransaction):
                    self.add(entry.rejected_at, decode_transaction(raw).sender, nonce)
        return self._by_sender.has(now, (sender, nonce)) or self._by_client.has(now, key)

    def _pop_undecoded(self, key: tuple[str, int]) -> _Undecoded:
        entry = self._undecoded.pop(key)
        self._size_bytes -= sum(map(len, entry.raws))
        return entry
