"""A follower's queue of committed payloads. Accepts reordered and duplicate payloads and yields them in chain order."""

from enum import Enum
from typing import Final

from flashblocks.op_node.references import L2BlockRef
from flashblocks.wire.engine import Envelope

QUEUE_PAYLOADS_MAX: Final = 640
QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024
KNOWN_HEADS_MAX: Final = 512


class PayloadDisposition(Enum):
    """How a received payload was handled."""

    KNOWN = "known"
    """The payload is the head, an ancestor or already queued. This counts as success (op-conductor #12448)."""
    NEXT = "next"
    """The payload is the child of the head and must be imported now."""
    REPLACES = "replaces"
    """The payload conflicts with the local chain. The committed payload wins and must be imported now."""
    QUEUED = "ahead"
    """Earlier blocks are missing, so the payload is queued."""
    DROPPED = "dropped"
    """The payload is too far ahead to queue. It will be fetched when it is needed."""
    SYNC_TARGET = "sync_target"
    """The payload is far ahead, and the engine has reached it or is syncing to it."""


class PayloadQueue:
    """Payloads above the head, bounded in count and bytes. When full, the highest payloads are evicted."""

    def __init__(self) -> None:
        self._waiting: dict[int, Envelope] = {}
        self._bytes = 0
        self._canonical_hashes: dict[int, bytes] = {}

    def on_head(self, head: L2BlockRef) -> None:
        """Record the new head's hash and drop the payloads at or below it."""
        self._canonical_hashes[head.number] = head.hash
        for number in [
            number for number in self._canonical_hashes if not head.number - KNOWN_HEADS_MAX < number <= head.number
        ]:
            del self._canonical_hashes[number]
        for number in [number for number in self._waiting if number <= head.number]:
            self._remove(number)

    def clear(self) -> None:
        """Drop all queued payloads."""
        self._waiting.clear()
        self._bytes = 0

    def has_hash(self, number: int) -> bool:
        """Return whether the canonical hash at this height is recorded. Hashes are lost on restart."""
        return number in self._canonical_hashes

    def record_hash(self, number: int, block_hash: bytes) -> None:
        """Record a canonical hash that was read from the execution client."""
        self._canonical_hashes.setdefault(number, block_hash)

    def add(self, envelope: Envelope, head: L2BlockRef) -> PayloadDisposition:
        """Classify a payload and queue it if it is ahead. For NEXT and REPLACES the caller must import it."""
        payload = envelope.payload
        if payload.block_number <= head.number:
            known = self._canonical_hashes.get(payload.block_number, payload.block_hash)
            return PayloadDisposition.KNOWN if known == payload.block_hash else PayloadDisposition.REPLACES
        if payload.block_number == head.number + 1:
            return PayloadDisposition.NEXT if payload.parent_hash == head.hash else PayloadDisposition.REPLACES
        waiting = self._waiting.get(payload.block_number)
        if waiting is not None and waiting.payload.block_hash == payload.block_hash:
            return PayloadDisposition.KNOWN
        return self._enqueue(envelope)

    def pop_next(self, head: L2BlockRef) -> Envelope | None:
        """Remove and return the queued child of `head`, or return None."""
        envelope = self._waiting.get(head.number + 1)
        if envelope is None:
            return None
        self._remove(head.number + 1)
        return envelope if envelope.payload.parent_hash == head.hash else None

    def missing_numbers(self, head: L2BlockRef) -> range:
        """Return the block numbers to fetch: those between the head and the lowest queued payload."""
        return range(head.number + 1, min(self._waiting, default=head.number + 1))

    def __len__(self) -> int:
        return len(self._waiting)

    def _enqueue(self, envelope: Envelope) -> PayloadDisposition:
        number = envelope.payload.block_number
        self._remove(number)
        self._waiting[number] = envelope
        self._bytes += _size_bytes(envelope)
        while len(self._waiting) > QUEUE_PAYLOADS_MAX or (self._bytes > QUEUE_BYTES_MAX and len(self._waiting) > 1):
            self._remove(max(self._waiting))
        return PayloadDisposition.QUEUED if number in self._waiting else PayloadDisposition.DROPPED

    def _remove(self, number: int) -> None:
        envelope = self._waiting.pop(number, None)
        if envelope is not None:
            self._bytes -= _size_bytes(envelope)


def _size_bytes(envelope: Envelope) -> int:
    return sum(len(transaction) for transaction in envelope.payload.transactions)
