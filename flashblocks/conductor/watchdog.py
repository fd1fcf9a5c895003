"""Detect a leader that is running but commits nothing, so that it gives up leadership.

A leader has two deadlines: `deadline` for its next commit, and `trial_deadline` for a block on a stalled chain. The
core reports what happened, and only this module decides what that means for them.
"""

import math
from typing import Final

from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY
from flashblocks.conductor.history import BACKOFF_MAX, TRIAL_S, LeadershipHistory

MISSED_SLOTS_MAX: Final = 3
BUSY_TIMEOUT_S: Final = 1.4
"""The shortest timeout while the chain is busy. It leaves time to serve users again within two seconds of a fault."""
BUSY_FOR_S: Final = 5.0
"""How long the chain counts as busy after a commit that took more than half of the normal timeout."""
START_GRACE_S: Final = 0.5
"""Extra time before a new leader's first flashblock, for the claim, catch-up and the builder's first block."""


class _OwnEpoch:
    """The progress of an epoch that this node leads."""

    def __init__(self, now: float) -> None:
        self.progress_at = now
        """The time of the last commit or keepalive, or else of the claim."""
        self.grace_s = START_GRACE_S
        """Extra time, until the first commit."""
        self.unstreamed_since: float | None = None
        """When the current series of blocks without flashblocks began, unless those count as progress."""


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
        self._own_epoch: _OwnEpoch | None = None  # None on a follower
        self._trial_began_at = 0.0
        # The load on the chain, under any leader.
        self._committed_at = math.inf  # in the current epoch
        self._busy_until = -math.inf
        # What this group can be expected to build, and from when.
        self._has_builder = True
        self._is_stream_idle = False
        self._head_timestamp = 0.0
        self._reset_ends_at = 0.0

    # Leadership

    def on_elected(self, now: float) -> None:
        """Begin the trial of this node, which has won an election."""
        self._trial_began_at = now

    def on_claim(self, now: float, own: bool) -> None:
        """Record the start of a leader epoch; `own` is whether this node claimed it."""
        self._committed_at = math.inf
        self._own_epoch = _OwnEpoch(now) if own else None
        if own:
            self._trial_began_at = now

    def on_resumed(self, now: float) -> None:
        """Give a leader that an operator had paused the deadlines of a new one."""
        self._trial_began_at = now
        if self._own_epoch is not None:
            self._own_epoch = _OwnEpoch(now)

    def on_leadership_lost(self) -> None:
        """Disarm the watchdog because this node no longer leads."""
        self._own_epoch = None

    def on_commit(self, now: float, own: bool, *, fallback: bool = False) -> None:
        """Record a committed flashblock or block; `own` if this node proposed it, `fallback` if it was not streamed."""
        is_unstreamed = fallback and not self._expects_blocks_only
        if not is_unstreamed:
            self.history.on_commit(now)
        if not fallback and now - max(self._committed_at, self._builds_from) > self._silence_s / 2:
            self._busy_until = now + BUSY_FOR_S
        self._committed_at = now
        if own and (epoch := self._own_epoch) is not None:
            if not is_unstreamed or self._is_unstreamed_block_progress(now, epoch):
                epoch.unstreamed_since = None
            elif epoch.unstreamed_since is None:
                epoch.unstreamed_since = epoch.progress_at + epoch.grace_s
            epoch.progress_at = now
            epoch.grace_s = 0.0

    def _is_unstreamed_block_progress(self, now: float, epoch: _OwnEpoch) -> bool:
        has_slow_blocks = now - epoch.progress_at >= self._silence_s + epoch.grace_s
        is_catching_up = now - self._head_timestamp >= self._block_time_s + self._silence_s
        return has_slow_blocks or is_catching_up or self.history.backoff > 1

    # The group's components

    def on_rollup_boost_health(self, now: float, status: int | None, *, is_keepalive: bool) -> None:
        """Record rollup-boost's report. `status` is None if the report says nothing about the builder.

        A keepalive announces a slow flashblock or a block without flashblocks, and postpones the deadline.
        """
        if status is not None:
            self._has_builder = status == ROLLUP_BOOST_HEALTHY
        if is_keepalive and self._own_epoch is not None:
            self._own_epoch.progress_at = now
            self._own_epoch.unstreamed_since = None

    def on_head(self, timestamp: float) -> None:
        """Record the head's timestamp; building of the next block does not start before it."""
        self._head_timestamp = timestamp

    def on_op_node_resetting(self, now: float) -> None:
        """Postpone the deadline: after a reset, the sequencer waits one block time before it builds again."""
        self._reset_ends_at = now + self._block_time_s + START_GRACE_S

    def observe(self, now: float, *, is_stream_idle: bool, is_starting: bool, awaits_reset: bool) -> None:
        """Record the conditions that hold at a re-evaluation of the core.

        Args:
            is_stream_idle: Whether no flashblock is expected at present.
            is_starting: Whether this node has claimed an epoch, and its sequencer has yet to start.
            awaits_reset: Whether the op-node was asked to reset, and has yet to begin.
        """
        self._is_stream_idle = is_stream_idle
        if awaits_reset:
            self.on_op_node_resetting(now)
        if awaits_reset or is_starting:  # this leader could not have begun a block before now
            self._trial_began_at = now

    def on_sending(self, now: float) -> None:
        """Postpone both deadlines while an entry is on its way. A link that is too slow is a fault of its own."""
        if self._own_epoch is not None:
            self._own_epoch.progress_at = self._trial_began_at = now

    @property
    def _expects_blocks_only(self) -> bool:
        return self._is_stream_idle or not self._has_builder

    @property
    def _builds_from(self) -> float:
        return max(self._head_timestamp, self._reset_ends_at)

    # Deadlines

    @property
    def deadline(self) -> float | None:
        """The time by which the leader must commit to avoid counting as stuck; None on a follower."""
        epoch = self._own_epoch
        if epoch is None:
            return None
        pause_s = self._silence_s + (self._block_time_s if self._expects_blocks_only else 0.0)
        busy_s = BUSY_TIMEOUT_S if epoch.progress_at < self._busy_until else 0.0
        if epoch.unstreamed_since is not None:
            return epoch.unstreamed_since + max(pause_s, busy_s)
        since = max(epoch.progress_at, self._builds_from)
        return since + max((pause_s + epoch.grace_s) * self.history.backoff, busy_s)

    def is_stuck(self, now: float) -> bool:
        """Return whether this node leads, and has missed its deadline."""
        deadline = self.deadline
        return deadline is not None and now > deadline

    def trial_deadline(self, *, is_resetting: bool) -> float:
        """Return by when this leader must have sealed a block on a stalled chain, whatever its components report.

        op-conductor waits indefinitely (ethereum-optimism/optimism#16558). If the op-node resets on a halted chain, the
        head's L1 origin is probably orphaned. Every group would reset in turn, and only the end of a reset shows that.
        """
        backoff = BACKOFF_MAX if is_resetting and self.history.is_halted else self.history.backoff
        return self._trial_began_at + TRIAL_S * backoff
