"""Detect a leader that is running but commits nothing, so that it gives up leadership."""

from __future__ import annotations

import math
from typing import Final

from flashblocks.conductor.history import BACKOFF_MAX, TRIAL_S, LeadershipHistory

MISSED_SLOTS_MAX: Final = 3
BUSY_TIMEOUT_S: Final = 1.4
"""The shortest timeout while the chain is busy. It leaves time to serve users again within two seconds of a fault."""
BUSY_FOR_S: Final = 5.0
"""How long the chain counts as busy after a commit that took more than half of the normal timeout."""
START_GRACE_S: Final = 0.5
"""Extra time before a new leader's first flashblock, for the claim, catch-up and the builder's first block."""


class ProgressWatchdog:
    """Time out a leader whose epoch has no commits. `slot_s` is the flashblock time, `block_time_s` the block time.

    With a builder, a commit is expected in every slot. Without one, or during a block without flashblocks (a fork's
    first block takes no pool transactions), one commit per block time is expected. All deadlines grow with the
    history's backoff, because a transfer cannot fix a problem that slows every leader.

    Execution clients that lack CPU time commit irregularly, while the mostly idle conductors measure no stall. A late
    commit therefore extends the timeout, even if keepalives announced it or an earlier leader made it.

    With 200 ms blocks, a leader whose builder is disabled still commits in every slot. Its blocks without flashblocks
    therefore count as progress only if the chain is catching up, or if other leaders did no better. Such a chain is
    recognized by its commits, because `block_time_s` stays the time of its earlier, slower blocks.
    """

    def __init__(self, slot_s: float, block_time_s: float) -> None:
        self._silence_s = MISSED_SLOTS_MAX * slot_s
        self.history = LeadershipHistory(self._silence_s - slot_s)  # a follower sees the last commit a little later
        self._block_time_s = block_time_s
        self._leading = False
        self._recovering_since = 0.0
        self._last_progress_at = 0.0
        self._committed_at = math.inf  # in this epoch
        self._busy_until = -math.inf
        self._grace_s = 0.0
        self._not_before = 0.0
        self._paused_until = 0.0
        self._unstreamed_since: float | None = None
        self.has_builder = True
        self.no_flashblocks = False

    def on_claim(self, now: float, own: bool) -> None:
        """Record the start of a leader epoch; `own` is whether this node claimed it."""
        self._leading = own
        self._committed_at = math.inf
        if own:
            self.restart(now)

    def restart(self, now: float) -> None:
        """Give this leader the deadlines of a new one."""
        self._last_progress_at = self._recovering_since = now
        self._unstreamed_since = None
        self._grace_s = START_GRACE_S

    def restart_recovery(self, now: float) -> None:
        """Record that this leader could not have begun a block before now."""
        self._recovering_since = now

    def on_leadership_lost(self) -> None:
        """Disarm the watchdog because this node no longer leads."""
        self._leading = False

    def on_commit(self, now: float, own: bool, *, fallback: bool = False) -> None:
        """Record a committed flashblock or block; `own` if this node proposed it, `fallback` if it was not streamed."""
        unstreamed = fallback and not self._expects_blocks_only
        if not unstreamed:
            self.history.on_commit(now)
        if not fallback and now - max(self._committed_at, self._not_before, self._paused_until) > self._silence_s / 2:
            self._busy_until = now + BUSY_FOR_S
        self._committed_at = now
        if own:
            silence_s = self._silence_s
            is_frequent = now - self._last_progress_at < silence_s + self._grace_s
            on_time = now - self._not_before < self._block_time_s + silence_s
            if not (unstreamed and is_frequent and on_time) or self.history.backoff > 1:
                self._unstreamed_since = None
            elif self._unstreamed_since is None:
                self._unstreamed_since = self._last_progress_at + self._grace_s
            self._last_progress_at = now
            self._grace_s = 0.0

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
        pause_s = self._silence_s + (self._block_time_s if self._expects_blocks_only else 0.0)
        busy_s = BUSY_TIMEOUT_S if self._last_progress_at < self._busy_until else 0.0
        if self._unstreamed_since is not None:
            return self._unstreamed_since + max(pause_s, busy_s)
        since = max(self._last_progress_at, self._not_before, self._paused_until)
        return since + max((pause_s + self._grace_s) * self.history.backoff, busy_s)

    @property
    def _expects_blocks_only(self) -> bool:
        return self.no_flashblocks or not self.has_builder

    def is_stuck(self, now: float) -> bool:
        """Return whether this node leads, and has missed its deadline."""
        deadline = self.deadline
        return deadline is not None and now > deadline

    def recovery_deadline(self, *, is_resetting: bool) -> float:
        """Return by when this leader must have sealed a block on a stalled chain, whatever its components report.

        op-conductor waits indefinitely (ethereum-optimism/optimism#16558). If the op-node resets on a halted chain, the
        head's L1 origin is probably orphaned. Every group would reset in turn, and only the end of a reset shows that.
        """
        backoff = BACKOFF_MAX if is_resetting and self.history.is_halted else self.history.backoff
        return self._recovering_since + TRIAL_S * backoff
