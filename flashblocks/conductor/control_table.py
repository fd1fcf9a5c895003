"""op-conductor's control table over (leader, healthy, active), with its special cases and some extensions.

`decide` implements the table (op-conductor, conductor/service.go `action`). `ControlState` holds the flags, runs one
operation at a time, and retries with backoff. The extensions are:

- `transfers.plan_transfer` decides whether an unhealthy leader has a successor; without one, it keeps sequencing;
- a leader does not start sequencing before it has claimed an epoch, as all its output would be rejected;
- a paused or stopped conductor does not sequence, so it transfers any leadership that it receives.
"""

from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.faults import FAULT_TABLE, Fault, Faults, Sequencer, health_of
from flashblocks.conductor.health import Health, Readiness

START_FAILURES_MAX: Final = 2
"""Failed starts in a row that count as a fault. One timeout is enough."""
RETRY_S_FIRST: Final = 0.05
RETRY_S_MAX: Final = 2.0
"""Maximum retry delay. op-conductor picks 0 to 2 s at random; here the delay doubles up to the same limit."""


class Operation(Enum):
    """An operation prescribed by the control table. `PlannedOperation` adds the target of a transfer."""

    NOTHING = "nothing"
    WAIT = "wait"
    START = "start sequencer"
    STOP = "stop sequencer"
    TRANSFER = "transfer leadership"
    STOP_AND_TRANSFER = "stop sequencer and transfer leadership"


TRANSFERS: Final = (Operation.TRANSFER, Operation.STOP_AND_TRANSFER)


class ControlFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The control table's three flags, and the extra inputs of its special cases."""

    leader: bool
    healthy: bool
    active: bool
    claimed: bool = True
    """Whether this leader's epoch claim is committed, or in flight with proposals pipelined behind it."""
    has_successor: bool = False
    """Whether `plan_transfer` has chosen one."""
    sequencer: Sequencer = Sequencer.RUNS
    """What the group's faults allow."""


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
            if flags.sequencer is not Sequencer.RUNS:
                return Operation.WAIT
            return _decide_start(flags)  # all groups look unhealthy when the chain is stalled, so one must start anyway
        case _:
            if flags.has_successor:
                return Operation.STOP_AND_TRANSFER
            if flags.sequencer is Sequencer.STOPS:
                return Operation.STOP
            return Operation.WAIT  # no healthier peer: keep sequencing


def _decide_start(flags: ControlFlags) -> Operation:
    return Operation.START if flags.claimed else Operation.WAIT


class PlannedOperation(msgspec.Struct, frozen=True):
    """A control operation and, for a transfer, its target."""

    operation: Operation
    target: str | None = None


class ControlState:
    """The control loop's state: the table's flags, retry backoff, and the one operation in progress."""

    def __init__(self, paused: bool = False) -> None:
        self.leader = False
        self.claimed = False
        self.active = False
        self.paused = paused
        self.stopped = False
        self.faults: Faults = {Fault.STARTING: 0.0}
        self.health = health_of(self.faults)
        """What the group reports, which includes the faults that have just ended."""
        self.operation_count = 0
        """Number of operations started so far; a status query that predates an operation is stale after it."""
        self._in_progress: PlannedOperation | None = None
        self._not_before = float("-inf")
        self._retry_s = RETRY_S_FIRST
        self._start_failures = 0
        self._has_started = False  # in this leadership
        self._leadership_updates = 0
        self._leadership_updates_at_start = 0

    def on_leadership(self, leading: bool) -> None:
        """Record gaining or losing Raft leadership. Each leadership needs a new epoch claim."""
        self._leadership_updates += 1
        self.leader = leading
        self.claimed = False
        self._has_started = False
        self.forget_failures()

    def forget_failures(self) -> None:
        """Let the next operation begin at once, and count its failures from zero."""
        self._start_failures = 0
        self._retry_s = RETRY_S_FIRST
        self._not_before = float("-inf")

    def on_claimed(self) -> None:
        """Record that this node's proposals follow its claim in the log from now on."""
        self.claimed = True
        self._not_before = float("-inf")

    def on_claim_failed(self) -> None:
        """Record that this node's claim did not take effect, so its proposals no longer follow one."""
        self.claimed = False

    def on_faults(self, faults: Faults, health: Health) -> None:
        """Record the group's faults. The end of one cancels the retry backoff."""
        if not self.faults.keys() <= faults.keys():
            self._not_before = float("-inf")
        self.faults = faults
        self.health = health

    def on_active(self, active: bool) -> None:
        """Record whether the op-node is sequencing."""
        if active != self.active:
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
        return self.leader == self.active and (not self.leader or not self.faults or self.is_left_to_operator)

    @property
    def has_failed_to_start(self) -> bool:
        """Whether the op-node has refused to start its sequencer, or has not responded to that."""
        return not self.active and self._start_failures >= START_FAILURES_MAX

    @property
    def is_left_to_operator(self) -> bool:
        """Whether this conductor was paused with a started sequencer, or was stopped and has a running one."""
        if self.stopped:
            return self.active
        return self.paused and (
            self.active or self._has_started or self._in_progress == PlannedOperation(Operation.START)
        )

    def prescribe(self, successor: str | None) -> PlannedOperation:
        """Return what the table prescribes, given the target that `plan_transfer` has chosen."""
        if self.paused or self.stopped:
            operation = Operation.NOTHING if successor is None else Operation.TRANSFER
        else:
            operation = decide(self._flags(successor is not None))
        return PlannedOperation(operation, successor if operation in TRANSFERS else None)

    def next_operation(self, now: float, successor: str | None) -> PlannedOperation | None:
        """Return the operation to start now; None if one is in progress, a backoff is pending, or none is needed."""
        planned = self.prescribe(successor)
        is_delayed = now < self._not_before and planned.operation not in TRANSFERS
        if self._in_progress is not None or is_delayed or planned.operation in (Operation.NOTHING, Operation.WAIT):
            return None
        self.operation_count += 1
        self._leadership_updates_at_start = self._leadership_updates
        self._in_progress = planned
        return planned

    def abandon_operation(self) -> None:
        """Stop waiting for the operation in progress, without counting a failure."""
        self._in_progress = None

    def on_operation_finished(self, now: float, ok: bool, jitter: float = 1.0, *, timed_out: bool = False) -> None:
        """Finish the operation in progress. A failed start or stop is repeated after a backoff.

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
            self._retry_s = RETRY_S_FIRST
            self._record_success(operation)
            return
        if operation in TRANSFERS:
            return
        if operation is Operation.START:
            self._start_failures += START_FAILURES_MAX if timed_out else 1
        self._not_before = now + self._retry_s * (0.5 + 0.5 * jitter)
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)

    @property
    def in_progress(self) -> PlannedOperation | None:
        """The operation in progress, or None."""
        return self._in_progress

    def _record_success(self, operation: Operation) -> None:
        if operation is Operation.START:
            self.active = True
            self._has_started = True
            self._start_failures = 0
        elif operation is Operation.STOP:
            self.active = False
        if operation in TRANSFERS and self._leadership_updates == self._leadership_updates_at_start:
            self.leader = self.claimed = False  # Raft reports the change slightly later; do not restart until then

    def _flags(self, has_successor: bool) -> ControlFlags:
        demands = [FAULT_TABLE[fault].sequencer for fault in self.faults]
        sequencer = Sequencer.RUNS
        if Sequencer.STOPS in demands:
            sequencer = Sequencer.STOPS
        elif Sequencer.WAITS in demands and Fault.NO_PROGRESS not in self.faults:
            sequencer = Sequencer.WAITS
        return ControlFlags(
            leader=self.leader,
            healthy=not self.faults,
            active=self.active,
            claimed=self.claimed,
            has_successor=has_successor,
            sequencer=sequencer,
        )
