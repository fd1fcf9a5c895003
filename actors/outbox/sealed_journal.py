"""The recently sealed transactions on disk, so that a restarted ingress can still resend them after a rewind."""

from collections.abc import Iterable
from pathlib import Path

from flashblocks.actors.outbox.journal import OutboxJournal
from flashblocks.ingress.recently_sealed import SEALED_BYTES_MAX, SEALED_TRANSACTIONS_MAX
from flashblocks.wire.transactions import ADDRESS_BYTES

SealedRecord = tuple[int, bytes, bytes]
"""The block number, the raw transaction and its sender."""


class SealedJournal:
    """Two journals that are filled in turn, so that the oldest records are dropped without rewriting the others.

    A record has the block number in place of the arrival time, and the sender before the transaction. Writes raise
    OSError if the disk is full or failing.
    """

    def __init__(self, directory: Path) -> None:
        self._older, self._newer = (OutboxJournal(directory / name) for name in ("a", "b"))
        self._count = self._size_bytes = 0  # of the newer journal

    def load(self) -> list[SealedRecord]:
        """Return the records, oldest first."""
        older, newer = self._older.load(), self._newer.load()
        if older and newer and older[-1][0] > newer[-1][0]:
            self._older, self._newer, older, newer = self._newer, self._older, newer, older
        self._count, self._size_bytes = len(newer), sum(len(content) for _, content in newer)
        return [(int(number), content[ADDRESS_BYTES:], content[:ADDRESS_BYTES]) for number, content in older + newer]

    def add(self, records: Iterable[SealedRecord]) -> None:
        """Append records. Once this returns, they survive a process crash."""
        if self._count >= SEALED_TRANSACTIONS_MAX or self._size_bytes >= SEALED_BYTES_MAX:
            self._older.compact(())
            self._older, self._newer = self._newer, self._older
            self._count = self._size_bytes = 0
        for number, raw, sender in records:
            self._newer.add(number, sender + raw)
            self._count += 1
            self._size_bytes += len(raw)

    @property
    def has_holes(self) -> bool:
        """Whether a journal is damaged, or has failed to sync, and must be replaced."""
        return self._older.has_holes or self._newer.has_holes

    def replace(self, records: Iterable[SealedRecord]) -> None:
        """Replace all records."""
        self._older.compact((number, sender + raw) for number, raw, sender in records)
        self._newer.compact(())
        self._count = self._size_bytes = 0

    async def sync(self) -> bool:
        """Flush the records so far, and return whether they all survive a power loss."""
        return all([await journal.sync() for journal in (self._older, self._newer)])

    def close(self) -> None:
        """Close the files. Idempotent."""
        self._older.close()
        self._newer.close()
