"""Detection of a restarted upstream chain: for long enough, every flashblock is older than those delivered.

This happens when the Raft log is wiped while a reader keeps running. Epochs, and perhaps block numbers, start over,
and the reader would drop the new stream as stale or late forever. A stale leader cannot cause this pattern, because it
commits nothing and so publishes nothing. A replay either ends quickly or arrives on a link opened for it.
"""

import msgspec

Key = tuple[int, int]


class SuspectedRestart(msgspec.Struct):
    """A stream that advances behind the delivered one: its epoch, first and last sighting, and newest position."""

    epoch: int
    since: float
    last_seen_at: float
    newest: Key


class RestartDetector:
    """Reports a restart once a stream has advanced behind the delivered one for `confirm_after_s`.

    A pause longer than `confirm_after_s` starts the observation over.
    """

    def __init__(self, confirm_after_s: float) -> None:
        self._confirm_after_s = confirm_after_s
        self._suspected: SuspectedRestart | None = None

    def clear(self) -> None:
        """Discard the suspicion, because the delivered stream has advanced."""
        self._suspected = None

    def observe(self, epoch: int, key: Key, now: float) -> bool:
        """Record a flashblock that was dropped as stale or late, and return whether to switch to its stream."""
        suspected = self._suspected
        if suspected is None or epoch < suspected.epoch or now - suspected.last_seen_at > self._confirm_after_s:
            self._suspected = SuspectedRestart(epoch, now, now, key)
            return False
        if key <= suspected.newest:
            return False  # a repeat from another upstream or after a reconnect
        suspected.epoch = epoch
        suspected.last_seen_at = now
        suspected.newest = key
        return now - suspected.since >= self._confirm_after_s
