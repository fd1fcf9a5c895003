"""A leader that is alive but publishes nothing gives up leadership by itself."""

from __future__ import annotations

from typing import Final

MISSED_SLOTS_MAX: Final = 3
PAUSE_TOLERANCE_FACTOR: Final = 2
"""As many times the longest pause that lately ended by itself are waited for: a busy machine is slow, not stuck."""
TIMEOUT_FACTOR_MAX: Final = 4
"""By which factor such pauses make the patience longer at most."""
PAUSE_DECAY: Final = 0.98
"""What every commit leaves of the remembered pause: half of it after some seven seconds."""
START_GRACE_S: Final = 0.5
"""What a start may take on top before the first flashblock: claim, catch-up, the builder's first block."""
TIMEOUT_DOUBLINGS_MAX: Final = 4
STABLE_LEADERSHIP_S: Final = 5.0
"""A leadership that still commits this long after its claim has lasted."""
BRIEF_LEADERSHIPS_MAX: Final = 2
"""As many brief leaderships in a row are ordinary: a start, a hand-over, a fault soon after another."""
STUCK_PENALTY_S: Final = 3.0
"""How long a leader that was given up on counts as unfit, so that nobody hands leadership straight back to it."""


class ProgressWatchdog:
    """Watches the commits of the own epoch. `slot_s` is the flashblock time, `block_time_s` the block time.

    With a builder, something must be committed every slot; without one, or in a block of which there are no flashblocks
    (a fork's first takes nothing from the pool), a block every block time. After several
    brief leaderships in a row the patience doubles each time: what slows every leader – an overloaded machine, say – is
    not mended by one more election, which costs a second itself.
    """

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
        self._tripped_at = float("-inf")
        self.has_builder = True
        self.no_flashblocks = False

    def on_claim(self, now: float, own: bool) -> None:
        """An epoch began, ours or another's."""
        self._claimed_at = now
        self._brief_leaderships += 1
        self._leading = own
        if own:
            self._last_progress_at = now
            self._grace_s = START_GRACE_S
            self._doublings = min(max(self._brief_leaderships - 1 - BRIEF_LEADERSHIPS_MAX, 0), TIMEOUT_DOUBLINGS_MAX)

    def on_leadership_lost(self) -> None:
        """We do not lead any more."""
        self._leading = False

    def on_commit(self, now: float, own: bool) -> None:
        """A flashblock or a block was committed, in our epoch or in another's."""
        if now - self._claimed_at >= STABLE_LEADERSHIP_S:
            self._brief_leaderships = self._doublings = 0
        if own:
            if self._leading and not self._expects_blocks_only:
                self._longest_pause_s = max(
                    now - max(self._last_progress_at, self._not_before), self._longest_pause_s * PAUSE_DECAY
                )
            self._last_progress_at = now
            self._grace_s = 0.0
            self._tripped_at = float("-inf")

    def on_keepalive(self, now: float) -> None:
        """The group says why nothing is committed: of this block there are no flashblocks, or the next takes longer."""
        if self._leading:
            self._last_progress_at = now

    def on_head(self, timestamp: float) -> None:
        """The newest block's time: its successor is not begun before that."""
        self._not_before = timestamp

    @property
    def deadline(self) -> float | None:
        """When the leader is given up on, unless something is committed before; None while following."""
        if not self._leading:
            return None
        silence_s = MISSED_SLOTS_MAX * self._slot_s
        silence_s = max(silence_s, min(PAUSE_TOLERANCE_FACTOR * self._longest_pause_s, TIMEOUT_FACTOR_MAX * silence_s))
        pause_s = silence_s + (self._block_time_s if self._expects_blocks_only else 0.0)
        return max(self._last_progress_at, self._not_before) + (pause_s + self._grace_s) * float(1 << self._doublings)

    @property
    def _expects_blocks_only(self) -> bool:
        return self.no_flashblocks or not self.has_builder

    def is_stuck(self, now: float) -> bool:
        """Whether the leader is silent for too long, or was given up on a moment ago."""
        deadline = self.deadline
        if deadline is not None and now > deadline:
            self._tripped_at = now
        return now - self._tripped_at < STUCK_PENALTY_S
