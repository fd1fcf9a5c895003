"""Noticing that a stream began anew: for long enough everything that comes lies behind what was delivered.

That happens when the ledger was wiped behind a running proxy: its epochs, perhaps its blocks too, count from the start
again, and all of it would be dropped as stale or late for ever. A stale leader cannot look like this – it commits
nothing, so it publishes nothing –, and a replay of the past is over in a moment or lies on a link opened for it.
"""

import msgspec

Key = tuple[int, int]


class CandidateStream(msgspec.Struct):
    """A stream that goes on behind ours: in which epoch, since when, and how far it has come."""

    epoch: int
    since: float
    last_seen_at: float
    newest: Key


class RestartDetector:
    """Collects evidence. `patience_s` is how long a stream must go on behind ours, without a longer pause."""

    def __init__(self, confirm_after_s: float) -> None:
        self._confirm_after_s = confirm_after_s
        self._candidate: CandidateStream | None = None

    def clear(self) -> None:
        """Our stream goes on: nothing began anew."""
        self._candidate = None

    def observe(self, epoch: int, key: Key, now: float) -> bool:
        """A flashblock was dropped as stale or late; whether the stream it belongs to is the one to follow now."""
        candidate = self._candidate
        if candidate is None or epoch < candidate.epoch or now - candidate.last_seen_at > self._confirm_after_s:
            self._candidate = CandidateStream(epoch, now, now, key)
            return False
        if key <= candidate.newest:
            return False  # the same again from another upstream, or again after a reconnect
        candidate.epoch, candidate.last_seen_at, candidate.newest = epoch, now, key
        return now - candidate.since >= self._confirm_after_s
