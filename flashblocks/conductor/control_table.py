"""op-conductor's control table over (leader, healthy, active), with its special cases and some extensions.

`decide` implements the table (op-conductor, conductor/service.go `action`). `ControlState` holds the flags, runs one
operation at a time and bounds every wait. The extensions are:

- leadership goes only to a voter with strictly higher readiness (`successors`), which prevents flapping;
- an unhealthy leader without a better successor keeps sequencing instead of transferring to an unhealthy peer;
- the wait for recovery is capped; a failed start is retried with backoff, then leadership is transferred;
- a leader does not start sequencing before it has claimed an epoch, as all its output would be rejected;
- a paused or stopped conductor does not sequence, so it transfers any leadership that it receives.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.health import Health, Readiness, UnhealthyReason
from flashblocks.conductor.successors import Successor, SuccessorSelector

RECOVERY_WAIT_S_MAX: Final = 5.0
"""How long a new leader that started on a stalled chain may stay unhealthy.

op-conductor waits indefinitely (ethereum-optimism/optimism#16558).
"""
RESET_WAIT_S_MAX: Final = 30.0
"""That time if its op-node resets instead of building, and the leader before it built nothing either.

The head's L1 origin is then probably orphaned. Every group would reset in turn, and only the end of a reset shows that.
"""
START_FAILURES_MAX: Final = 2
"""Failed starts after which leadership is transferred to an equal or better voter. One timeout is enough."""
TRANSFER_COOLDOWN_S: Final = 5.0
"""Minimum time between transfers by a leader that can still build blocks. Other leaders transfer immediately."""
HAND_BACK_S_MIN: Final = 1.0
"""How long after its claim such a leader avoids its predecessor, which may not yet report why it has handed over."""
TRANSFER_RETRY_S: Final = 0.25
RETRY_S_FIRST: Final = 0.05
RETRY_S_MAX: Final = 2.0
"""Maximum retry delay. op-conductor picks 0 to 2 s at random; here the delay doubles up to the same limit."""
MINORITY_REASONS: Final = (UnhealthyReason.OTHER_FORKS, UnhealthyReason.WRONG_CLOCK, UnhealthyReason.CLOCKS_DISAGREE)
"""A group that disagrees with the majority in this way does not sequence, even if no other group can."""


class Operation(Enum):
    """An operation prescribed by the control table. `PlannedOperation` adds the target of a transfer."""

    NOTHING = "nothing"
    WAIT = "wait"
    START = "start sequencer"
    STOP = "stop sequencer"
    TRANSFER = "transfer leadership"
    STOP_AND_TRANSFER = "stop sequencer and transfer leadership"


class ControlFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The control table's three flags, and the extra inputs of its special cases."""

    leader: bool
    healthy: bool
    active: bool
    unhealthy_reason: UnhealthyReason = UnhealthyReason.NONE
    claimed: bool = True
    """Whether this leader's epoch claim is committed, or in flight with proposals pipelined behind it."""
    recovering: bool = False
    """Whether the sequencer started on a stalled chain less than RECOVERY_WAIT_S_MAX or RESET_WAIT_S_MAX ago."""
    start_failed: bool = False
    """Whether START_FAILURES_MAX consecutive starts failed."""
    has_successor: bool = False
    """Whether a voter with strictly higher readiness exists (any able voter, once starts have failed)."""


def decide(flags: ControlFlags) -> Operation:
    """Return the operation that the control table prescribes for these flags."""
    match (flags.leader, flags.healthy, flags.active):
        case (False, False, False):
            return Operation.NOTHING  # an unhealthy follower has no leadership to transfer
        case (False, True, False):
            return Operation.NOTHING  # healthy follower
        case (False, _, True):
            return Operation.STOP  # stepped down, or restarted while its op-node kept running; it cannot commit anyway
        case (True, True, True):
            return Operation.NOTHING  # healthy leader
        case (True, True, False):
            return _decide_start(flags)  # new leader
        case (True, False, False):
            if flags.has_successor:
                return Operation.TRANSFER  # not sequencing yet: transfer to the healthier peer immediately
            if flags.unhealthy_reason in (UnhealthyReason.CONNECTION_DOWN, UnhealthyReason.STARTING):
                return Operation.WAIT  # no op-node to start and no successor
            if flags.unhealthy_reason in MINORITY_REASONS:
                return Operation.WAIT  # a stalled chain can resume; one built by a minority's rules or clock cannot
            return _decide_start(flags)  # all groups look unhealthy when the chain is stalled, so one must start anyway
        case _:
            if flags.recovering and flags.unhealthy_reason is UnhealthyReason.CHAIN_STALLED:
                return Operation.WAIT  # the first block will make the group healthy
            if flags.has_successor:
                return Operation.STOP_AND_TRANSFER
            if flags.unhealthy_reason in MINORITY_REASONS:
                return Operation.STOP
            return Operation.WAIT  # no healthier peer: keep sequencing


def _decide_start(flags: ControlFlags) -> Operation:
    if not flags.claimed:
        return Operation.WAIT
    if flags.start_failed and flags.has_successor:
        return Operation.TRANSFER
    return Operation.START


class PlannedOperation(msgspec.Struct, frozen=True):
    """A control operation and, for a transfer, its target."""

    operation: Operation
    target: str | None = None


class ControlState:
    """The control loop's state: the table's flags, retry backoff, and the one operation in progress."""

    recovery_wait_s = RECOVERY_WAIT_S_MAX
    _first_start_failed_at = float("-inf")
    _claims_without_commit: Mapping[str, float] = {}  # the time of each other node's last
    _last_other_claim = ("", float("-inf"))

    def __init__(self, paused: bool = False) -> None:
        self.leader = False
        self.claimed = False
        self.active = False
        self.paused = paused
        self.stopped = False
        self.health = Health(UnhealthyReason.STARTING, Readiness.UNKNOWN)
        self.state_changes = 0
        self.operation_count = 0
        """Number of operations started so far; a status query that predates an operation is stale after it."""
        self._successor_selector = SuccessorSelector()
        self._in_progress: PlannedOperation | None = None
        self._not_before = float("-inf")
        self._failures = 0
        self._start_failures = 0
        self._started_at: float | None = None
        self._transferred_at = float("-inf")
        self._leadership_updates = 0
        self._leadership_updates_at_start = 0

    def on_leadership(self, leading: bool) -> None:
        """Record gaining or losing Raft leadership. Each leadership needs a new epoch claim."""
        if leading != self.leader:
            self.state_changes += 1
        self._leadership_updates += 1
        self.leader = leading
        self.claimed = False
        self._started_at = None
        self.forget_failures()

    def forget_failures(self) -> None:
        """Let the next operation begin at once, and count its failures from zero."""
        self._start_failures = self._failures = 0
        self._not_before = float("-inf")

    def on_other_claim(self, now: float, node: str) -> None:
        """Record that another node has claimed an epoch."""
        self._claims_without_commit = {**self._claims_without_commit, node: now}
        self._last_other_claim = node, now

    def on_commit(self) -> None:
        """Record that the current leader has committed something."""
        self._claims_without_commit = {}

    def on_claimed(self) -> None:
        """Record that this node's proposals follow its claim in the log from now on."""
        self.claimed = True
        self._not_before = float("-inf")

    def on_claim_failed(self) -> None:
        """Record that this node's claim did not take effect, so its proposals no longer follow one."""
        self.claimed = False

    def on_rewound(self, now: float) -> None:
        """Restart the recovery period after a rewind, because the head is old until new blocks are built."""
        if self.active:
            self._started_at = now

    def on_health(self, health: Health) -> None:
        """Record the group's health. A change cancels the retry backoff."""
        if health != self.health:
            self.state_changes += health.healthy != self.health.healthy
            self._not_before = float("-inf")
        self.health = health

    def on_active(self, active: bool) -> None:
        """Record whether the op-node is sequencing."""
        if active != self.active:
            self.state_changes += 1
            self._not_before = float("-inf")
        self.active = active

    @property
    def readiness(self) -> Readiness:
        """This group's readiness to lead, as reported to peers."""
        if self.paused or self.stopped:
            return Readiness.UNABLE
        return self.health.readiness

    @property
    def is_steady(self) -> bool:
        """Whether no operation is needed regardless of peers: an idle follower, or a healthy sequencing leader."""
        return self.leader == self.active and (not self.leader or self.health.healthy)

    def next_operation(self, now: float, ranked: list[Successor]) -> PlannedOperation | None:
        """Return the operation to start now; None if one is in progress, a backoff is pending, or none is needed.

        Args:
            ranked: The other voters, best first (see `rank_successors`).
        """
        if self._in_progress is not None or now < self._not_before:
            return None
        successor = self._choose_successor(now, ranked)
        if self.paused or self.stopped:
            operation = Operation.TRANSFER if successor is not None and self._is_idle_leader else Operation.NOTHING
        else:
            operation = decide(self._flags(now, successor is not None))
        if operation in (Operation.NOTHING, Operation.WAIT):
            return None
        self.operation_count += 1
        self._leadership_updates_at_start = self._leadership_updates
        transfers = operation in (Operation.TRANSFER, Operation.STOP_AND_TRANSFER)
        if transfers and successor is not None:
            self._transferred_at = now
            self._successor_selector.on_transfer_attempt(now, successor.node)
        self._in_progress = PlannedOperation(operation, successor.node if transfers and successor is not None else None)
        return self._in_progress

    def has_ready_successor(self, now: float, ranked: list[Successor]) -> bool:
        """Return whether this group is behind, and the table would transfer leadership to one that is ready."""
        successor = self._choose_successor(now, ranked) if self.health.readiness is Readiness.BEHIND else None
        return successor is not None and successor.readiness is Readiness.READY

    def on_operation_finished(self, now: float, ok: bool, jitter: float = 1.0, *, timed_out: bool = False) -> None:
        """Finish the operation in progress. After a failure, the table is consulted again after a backoff.

        Args:
            ok: Whether it succeeded. STOP_AND_TRANSFER succeeds once another node leads; `on_active` reports whether
                the sequencer stopped.
            jitter: A random number from 0 to 1 that spreads the retries of different nodes.
            timed_out: The op-node did not respond to a start. A second attempt would stall the chain just as long.
        """
        assert self._in_progress is not None, "no operation is in progress"
        operation = self._in_progress.operation
        self._in_progress = None
        if ok:
            self._failures = 0
            self._record_success(now, operation)
            return
        self._failures += 1
        if operation is Operation.START:
            self._first_start_failed_at = self._first_start_failed_at if self._start_failures else now
            self._start_failures += START_FAILURES_MAX if timed_out else 1
        if operation in (Operation.TRANSFER, Operation.STOP_AND_TRANSFER):
            self._not_before = now + TRANSFER_RETRY_S * jitter
            return
        self._not_before = now + min(RETRY_S_MAX, RETRY_S_FIRST * 2 ** (self._failures - 1)) * (0.5 + 0.5 * jitter)

    @property
    def in_progress(self) -> PlannedOperation | None:
        """The operation in progress, or None."""
        return self._in_progress

    def _record_success(self, now: float, operation: Operation) -> None:
        if operation is Operation.START:
            self.active = True
            self._started_at = now
            self._start_failures = 0
        elif operation is Operation.STOP:
            self.active = False
        transferred = operation in (Operation.TRANSFER, Operation.STOP_AND_TRANSFER)
        if transferred and self._leadership_updates == self._leadership_updates_at_start:
            self.leader = self.claimed = False  # Raft reports the change slightly later; do not restart until then

    @property
    def _is_idle_leader(self) -> bool:
        """Whether this paused or stopped conductor leads without sequencing and should transfer leadership.

        A sequencer that was started before the pause is left to the operator. After conductor_stop, leadership is
        always transferred.
        """
        return self.leader and not self.active and (self.stopped or self._started_at is None)

    def _flags(self, now: float, has_successor: bool) -> ControlFlags:
        recovering = self._started_at is not None and now - self._started_at < self.recovery_wait_s
        return ControlFlags(
            leader=self.leader,
            healthy=self.health.healthy,
            active=self.active,
            unhealthy_reason=self.health.unhealthy_reason,
            claimed=self.claimed,
            recovering=recovering,
            start_failed=self._start_failures >= START_FAILURES_MAX,
            has_successor=has_successor,
        )

    def _choose_successor(self, now: float, ranked: list[Successor]) -> Successor | None:
        if not self.leader:
            return None
        own = self._own_readiness(now)
        unable = own.value <= Readiness.BEHIND.value
        if not unable and now - self._transferred_at < TRANSFER_COOLDOWN_S:
            return None
        predecessor, claimed_at = self._last_other_claim
        if not unable and now - claimed_at < HAND_BACK_S_MIN:
            ranked = [each for each in ranked if each.node != predecessor]
        if self._start_failures >= START_FAILURES_MAX:  # a peer that has just failed too still reports itself ready
            failed = {node for node, at in self._claims_without_commit.items() if now - at < TRANSFER_COOLDOWN_S}
            ranked = [each for each in ranked if each.node not in failed]
        return self._successor_selector.choose(now, own, ranked)

    def _own_readiness(self, now: float) -> Readiness:
        """Return this node's readiness, lowered if it cannot start or has led a stalled chain for too long."""
        if self.paused or self.stopped:
            return Readiness.UNABLE
        if self._start_failures >= START_FAILURES_MAX:
            # A peer that is behind would probably fail too, and pass leadership on at once.
            is_recent = now - self._first_start_failed_at < TRANSFER_COOLDOWN_S
            return Readiness.BEHIND if is_recent and self.health.readiness is not Readiness.UNABLE else Readiness.UNABLE
        stalled = self.active and self.health.unhealthy_reason is UnhealthyReason.CHAIN_STALLED
        if stalled and self._started_at is not None and now - self._started_at >= self.recovery_wait_s:
            return Readiness.BEHIND
        return self.health.readiness
