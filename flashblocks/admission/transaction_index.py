"""The index behind every table of waiting transactions: the backlog, the outbox, and what an rpc-node has sent."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping


class TransactionIndex[T]:
    """One entry for each transaction, by hash and by sender and nonce. Iteration is in order of arrival."""

    def __init__(self) -> None:
        self._by_hash = OrderedDict[bytes, T]()
        self._by_sender: dict[bytes, dict[int, bytes]] = {}

    def __len__(self) -> int:
        return len(self._by_hash)

    def __iter__(self) -> Iterator[T]:
        return iter(self._by_hash.values())

    def __getitem__(self, tx_hash: bytes) -> T:
        return self._by_hash[tx_hash]

    def get(self, tx_hash: bytes) -> T | None:
        """Return the transaction's entry, or None."""
        return self._by_hash.get(tx_hash)

    def get_by_nonce(self, sender: bytes, nonce: int) -> T | None:
        """Return the entry of the sender's transaction with this nonce, or None."""
        hashes = self._by_sender.get(sender, {})
        return self._by_hash[hashes[nonce]] if nonce in hashes else None

    def nonces(self, sender: bytes) -> Mapping[int, bytes]:
        """Return the nonces of one sender's transactions, each with its hash."""
        return self._by_sender.get(sender, {})

    def hashes(self) -> list[bytes]:
        """Return the hashes of all transactions, oldest first."""
        return list(self._by_hash)

    def hashes_by_nonce(self, sender: bytes) -> list[bytes]:
        """Return the hashes of one sender's transactions, ordered by nonce."""
        return [tx_hash for _, tx_hash in sorted(self.nonces(sender).items())]

    def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the sender's first nonce at or after `from_nonce` that no transaction has."""
        nonces = self._by_sender.get(sender, {})
        while from_nonce in nonces:
            from_nonce += 1
        return from_nonce

    def _index(self, tx_hash: bytes, sender: bytes, nonce: int, entry: T) -> None:
        """Add an entry whose nonce is free."""
        self._by_hash[tx_hash] = entry
        self._by_sender.setdefault(sender, {})[nonce] = tx_hash

    def _unindex(self, sender: bytes, nonce: int) -> None:
        hashes = self._by_sender[sender]
        del self._by_hash[hashes.pop(nonce)]
        if not hashes:
            del self._by_sender[sender]
