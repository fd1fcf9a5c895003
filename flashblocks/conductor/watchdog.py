"""Detect a leader that is running but commits nothing, so that it gives up leadership."""

from __future__ import annotations

from typing import Final

MISSED_SLOTS_MAX: Final = 3
PAUSE_TOLERANCE_FACTOR: Final = 2
"""The timeout is at least this multiple of the longest recent pause, since a busy machine is slow, not stuck."""
TIMEOUT_FACTOR_MAX: Final = 4
"""Maximum factor by which recent pauses may extend the timeout."""
PAUSE_DECAY: Final = 0.98
"""Decay of the remembered pause per commit; it halves in about seven seconds."""
START_GRACE_S: Final = 0.5
"""Extra time before a new leader's first flashblock, for the claim, catch-up and the builder's first block."""
TIMEOUT_DOUBLINGS_MAX: Final = 4
STABLE_LEADERSHIP_S: Final = 5.0
"""A leadership counts as stable if it still commits this long after its claim."""
BRIEF_LEADERSHIPS_MAX: Final = 2
"""Number of consecutive brief leaderships that is still normal: startup, a transfer, two faults in a row."""
STUCK_PENALTY_S: Final = 3.0
"""How long a stuck leader stays unhealthy, so that peers do not transfer leadership straight back to it."""


class ProgressWatchdog:
    """Time out a leader whose epoch has no commits. `slot_s` is the flashblock time, `block_time_s` the block time.

    With a builder, a commit is expected in every slot. Without one, or during a block without flashblocks (a fork's
    first block takes no pool transactions), one commit per block time is expected. After several brief leaderships in a
    row, the timeout doubles with each one: another election costs a second and cannot fix a problem that slows every
    leader, such as an overloaded machine.

    With 200 ms blocks, a leader whose builder is disabled still commits in every slot. Its blocks without flashblocks
    therefore count as progress only if the chain is catching up, or if other leaders did no better. Such a chain is
    recognized by its commits, because `block_time_s` stays the time of its earlier, slower blocks.
    """

    claims_without_commit = 0

    def __init__(self, slot_s: float, block_time_s: float) -> None:
        self._slot_s = slot_s
        self._block_time_s = block_time_s
        self._leading = False
        self._claimed_at = 0.0
        self._brief_leaderships = 0
        self._last_progress_at = 0.0
        self._longest_pause_s = 0.0
        self._grace_s = 0.0
        self._doublings = 0
        self._not_before = 0.0
        self._paused_until = 0.0
        self._unstreamed_since: float | None = None
        self._tripped_at = float("-inf")
        self.has_builder = True
        self.no_flashblocks = False

    def on_claim(self, now: float, own: bool) -> None:
        """Record the start of a leader epoch; `own` is whether this node claimed it."""
        self._claimed_at = now
        self.claims_without_commit += 1
        self._brief_leaderships += 1
        self._leading = own
        if own:
            self._last_progress_at = now
            self._unstreamed_since = None
            self._grace_s = START_GRACE_S
            self._doublings = min(max(self._brief_leaderships - 1 - BRIEF_LEADERSHIPS_MAX, 0), TIMEOUT_DOUBLINGS_MAX)

    def on_leadership_lost(self) -> None:
        """Disarm the watchdog because this node no longer leads."""
        self._leading = False

    def on_commit(self, now: float, own: bool, *, fallback: bool = False) -> None:
        """Record a committed flashblock or block; `own` if this node proposed it, `fallback` if it was not streamed."""
        self.claims_without_commit = 0
        unstreamed = fallback and not self._expects_blocks_only
        if now - self._claimed_at >= STABLE_LEADERSHIP_S and not unstreamed:
            self._brief_leaderships = self._doublings = 0
        if own:
            silence_s = MISSED_SLOTS_MAX * self._slot_s
            is_frequent = now - self._last_progress_at < silence_s + self._grace_s
            on_time = now - self._not_before < self._block_time_s + silence_s
            if not (unstreamed and is_frequent and on_time) or self._doublings:
                self._unstreamed_since = None
            elif self._unstreamed_since is None:
                self._unstreamed_since = self._last_progress_at + self._grace_s
            if self._leading and not self._expects_blocks_only:
                self._longest_pause_s = max(
                    now - max(self._last_progress_at, self._not_before, self._paused_until),
                    self._longest_pause_s * PAUSE_DECAY,
                )
            self._last_progress_at = now
            self._grace_s = 0.0
            self._tripped_at = float("-inf")

    def on_keepalive(self, now: float) -> None:
        """Postpone the deadline because rollup-boost reports a slow flashblock or a block without flashblocks."""
        if self._leading:
            self._last_progress_at = now
            self._unstreamed_since = None

    def on_op_node_resetting(self, now: float) -> None:
        """Postpone the deadline: after a reset, the sequencer waits one block time before it builds again."""
        self._paused_until = now + self._block_time_s + START_GRACE_S

    def on_head(self, timestamp: float) -> None:
        """Record the head's timestamp; building of the next block does not start before it."""
        self._not_before = timestamp

    @property
    def deadline(self) -> float | None:
        """The time by which the leader must commit to avoid counting as stuck; None on a follower."""
        if not self._leading:
            return None
        silence_s = MISSED_SLOTS_MAX * self._slot_s
        silence_s = max(silence_s, min(PAUSE_TOLERANCE_FACTOR * self._longest_pause_s, TIMEOUT_FACTOR_MAX * silence_s))
        pause_s = silence_s + (self._block_time_s if self._expects_blocks_only else 0.0)
        if self._unstreamed_since is not None:
            return self._unstreamed_since + pause_s
        since = max(self._last_progress_at, self._not_before, self._paused_until)
        return since + (pause_s + self._grace_s) * float(1 << self._doublings)

    @property
    def _expects_blocks_only(self) -> bool:
        return self.no_flashblocks or not self.has_builder

    def is_stuck(self, now: float) -> bool:
        """Return whether the leader has missed its deadline within the last STUCK_PENALTY_S."""
        deadline = self.deadline
        if deadline is not None and now > deadline:
            self._tripped_at = now
        return now - self._tripped_at < STUCK_PENALTY_S
