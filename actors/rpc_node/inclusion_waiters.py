"""RPC calls that wait for a transaction's inclusion, and the limits on their number."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

RECEIPT_WAITERS_MAX = 10_000
RECEIPT_WAITERS_PER_CLIENT_MAX = 1_000  # per IP address


class InclusionWaiters:
    """The futures of waiting calls by transaction hash, and the number of waiting calls by client."""

    def __init__(self) -> None:
        self.count = 0
        self._by_hash: dict[bytes, list[asyncio.Future[None]]] = {}
        self._count_by_client = Counter[str]()

    def has_capacity(self, client_ip: str) -> bool:
        """Return whether another call of this client may wait."""
        return self.count < RECEIPT_WAITERS_MAX and self._count_by_client[client_ip] < RECEIPT_WAITERS_PER_CLIENT_MAX

    @contextmanager
    def reserve(self, client_ip: str) -> Iterator[None]:
        """Count a waiting call against this client's limit for the duration of the context."""
        self._count_by_client[client_ip] += 1
        try:
            yield
        finally:
            self._count_by_client[client_ip] -= 1
            if not self._count_by_client[client_ip]:
                del self._count_by_client[client_ip]

    @contextmanager
    def watch(self, tx_hash: bytes) -> Iterator[asyncio.Future[None]]:
        """Yield a future that completes when `wake` is called for the transaction."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._by_hash.setdefault(tx_hash, []).append(woken)
        self.count += 1
        try:
            yield woken
        finally:
            self.count -= 1
            waiting = self._by_hash[tx_hash]
            waiting.remove(woken)
            if not waiting:
                del self._by_hash[tx_hash]

    def wake(self, hashes: Iterable[bytes]) -> None:
        """Wake the calls that wait for these transactions, which were included or dropped."""
        if not self._by_hash:
            return
        for tx_hash in hashes:
            for woken in self._by_hash.get(tx_hash, ()):
                if not woken.done():
                    woken.set_result(None)
