"""What a builder does between two triggers, so that a candidate is ready at the next one.

The naive way builds when the trigger comes, or once, timed to end there: whatever makes that one build slow makes the
flashblock late.  Here the candidate grows from the last publication on, in short passes; it is sealed once in between –
that one is always there – and again just before the trigger, when nearly everything in it has been executed already.

How much is executed for one flashblock is bounded, because somebody else has to execute it again before it can be
committed.  When a block comes back shorter than what was published (the judge or the ledger did not keep up), the bound
is halved; with every block that comes back whole it grows again.  The last flashblock has far less time for its way
than the others: where it alone is missing, only its own bound is halved.  Times are seconds.
"""

import msgspec

from flashblocks.builder.schedule import FlashblockTiming

SLICE_S = 0.004  # of uninterrupted work; then the sockets get a turn
FIRST_SCAN_DELAY_S = 0.020  # what was just published is being judged, perhaps on the same processor
FILL_S_MIN = 0.008  # however near the trigger is: a block that is begun late need not be empty
CATCH_UP_LAG_S, CATCH_UP_FILL_S = 0.100, 0.100
"""Blocks that are so late are being made up: what waits came in meanwhile, and empty ones would gain nothing."""
SCAN_PAUSE_S_MIN = 0.025  # between two looks at a pool that goes on changing
SCAN_PAUSE_FACTOR = 4  # looking at the pool may take a quarter of the time
SEAL_EVERY_S = 0.090
MARGIN_S = 0.002
RESEAL_DELAY_S_MAX = 0.004  # what a fresher candidate may cost; later than that the older one is published
INITIAL_SEAL_COST_S = 0.005
INITIAL_PASS_COST_S, PASS_COST_S_MAX = 0.003, 0.020
COST_DECAY = 0.9

EXECUTION_TIME_DIVISOR = 2  # of the flashblock time: half of it
COMMIT_LATENCY_S = 0.020  # from the last verdict to the committed flashblock
GET_PAYLOAD_LEAD_S = 0.050  # op-node asks for the payload this long before the timestamp
ALLOWANCE_S_MIN = 0.010
ALLOWANCE_GROWTH = 1.25


class FillStep(msgspec.Struct, frozen=True):
    """Execute until ``until_s``; what still runs at ``deadline_s`` is stopped. ``renew``: look at the pool first."""

    until_s: float
    deadline_s: float
    rescan: bool


class SealStep(msgspec.Struct, frozen=True):
    """Seal what is there: it is the candidate."""


class SleepStep(msgspec.Struct, frozen=True):
    """Nothing to do until then."""

    until_s: float


class DoneStep(msgspec.Struct, frozen=True):
    """The candidate is what it will be."""


PacerStep = FillStep | SealStep | SleepStep | DoneStep


class CostEstimates:
    """What the steps have cost lately: slowly forgetting maxima."""

    def __init__(self) -> None:
        self.seal_s = INITIAL_SEAL_COST_S
        self.pass_s = INITIAL_PASS_COST_S

    def record_seal(self, took_s: float) -> None:
        """Learn from one more sealing."""
        self.seal_s = max(took_s, COST_DECAY * self.seal_s)

    def record_pass(self, took_s: float) -> None:
        """Learn from one more look at the pool and what was executed after it."""
        self.pass_s = min(PASS_COST_S_MAX, max(took_s, COST_DECAY * self.pass_s))


class ExecutionAllowance:
    """How long the transactions of one flashblock may take to execute here."""

    def __init__(self, timing: FlashblockTiming) -> None:
        self._max_s = timing.flashblock_time_ms / 1000 / EXECUTION_TIME_DIVISOR
        # The last one has only the time until the payload is asked for to be judged and committed.
        rest_s = (timing.end_buffer_ms - timing.send_offset_ms) / 1000 - GET_PAYLOAD_LEAD_S - COMMIT_LATENCY_S
        self._last_share = min(1.0, max(ALLOWANCE_S_MIN, rest_s) / self._max_s)
        self._current_s = self._last_s = self._max_s

    def seconds(self, *, last: bool) -> float:
        """Seconds for a flashblock, or for the last one of a block."""
        return max(ALLOWANCE_S_MIN, self._last_s * self._last_share if last else self._current_s)

    def on_block_sealed(self, *, missing: int) -> None:
        """A block was made of what was published, but for so many flashblocks that were not committed in time."""
        self._current_s = self._adapted(self._current_s, in_time=missing <= 1)
        self._last_s = self._adapted(self._last_s, in_time=not missing)

    def _adapted(self, bound_s: float, *, in_time: bool) -> float:
        return min(self._max_s, max(ALLOWANCE_S_MIN, bound_s * ALLOWANCE_GROWTH if in_time else bound_s / 2))


class BuildPacer:
    """The work on one flashblock, from its beginning until the trigger at ``due_s``."""

    def __init__(
        self, began_s: float, due_s: float, allowance_s: float, costs: CostEstimates, *, last: bool = False
    ) -> None:
        self._due_s, self._allowance_s, self._costs, self.last = due_s, allowance_s, costs, last
        self._revision = -1
        self._exhausted = True
        self._began_s = began_s
        self._is_overdue = due_s <= began_s
        self._scan_at_s = began_s + (FIRST_SCAN_DELAY_S if due_s - began_s > 2 * FIRST_SCAN_DELAY_S else 0.0)
        self._sealed_at_s = began_s
        self._pass_s = 0.0
        self.sealed_any = False
        self.has_unsealed_changes = True  # the first candidate may be empty, but there must be one
        self.executed_s = self.sealing_s = 0.0

    @property
    def freeze_s(self) -> float:
        """When the last sealing has to begin."""
        fill_s = CATCH_UP_FILL_S if self._due_s <= self._began_s - CATCH_UP_LAG_S else FILL_S_MIN
        return max(self._due_s - self._costs.seal_s - MARGIN_S, self._began_s + fill_s)

    def next_step(self, now_s: float, revision: int) -> PacerStep:
        """Say what to do now; ``revision`` is the pool's, it moves with every change."""
        if now_s >= self.freeze_s:
            late = now_s + self._costs.seal_s > self._due_s + RESEAL_DELAY_S_MAX
            return SealStep() if self.has_unsealed_changes and not (late and self.sealed_any) else DoneStep()
        left_s = self._allowance_s - self.executed_s
        if now_s + left_s <= now_s:
            left_s = 0.0  # also when it is less than the clock can tell: no work fits into that, and it would never end
        if self._is_overdue and self._revision >= 0 and (self._exhausted or left_s <= 0):
            return SealStep() if self.has_unsealed_changes else DoneStep()
        rescan = revision != self._revision and now_s >= min(self._scan_at_s, self._last_scan_s)
        if (rescan or not self._exhausted) and left_s > 0:
            stop_s = min(self.freeze_s, now_s + left_s)
            # A single long transaction may use up what is left until the trigger, where the judge has the time for it.
            deadline_s = stop_s if self.last else self.freeze_s
            return FillStep(min(now_s + SLICE_S, stop_s), deadline_s, rescan)
        if self.has_unsealed_changes and now_s >= self._sealed_at_s + SEAL_EVERY_S:
            return SealStep()
        return SleepStep(min(self._next_scan_s(now_s, revision, left_s), self._next_seal_s(), self.freeze_s))

    @property
    def _last_scan_s(self) -> float:
        """What arrived since the look before comes in by one more, which is over just before the end."""
        return self.freeze_s - self._costs.pass_s

    def _next_scan_s(self, now_s: float, revision: int, left_s: float) -> float:
        if left_s <= 0:
            return self.freeze_s
        scan_s = self._scan_at_s if revision != self._revision else now_s + SCAN_PAUSE_S_MIN
        return min(scan_s, self._last_scan_s) if now_s < self._last_scan_s else scan_s

    def _next_seal_s(self) -> float:
        return self._sealed_at_s + SEAL_EVERY_S if self.has_unsealed_changes else self.freeze_s

    def record_scan(self, began_s: float, ended_s: float, revision: int) -> None:
        """The pool was looked at as of this revision; an expensive look is not repeated soon."""
        self._revision, self._pass_s = revision, ended_s - began_s
        self._scan_at_s = ended_s + max(SCAN_PAUSE_S_MIN, SCAN_PAUSE_FACTOR * (ended_s - began_s))

    def record_fill(self, took_s: float, *, exhausted: bool, unsealed: bool) -> None:
        """A pass ended: whether it came to the end of what was on offer, and whether the candidate is outdated."""
        self.executed_s += took_s
        self._pass_s += took_s
        self._exhausted = exhausted
        if exhausted:
            self._costs.record_pass(self._pass_s)
        self.has_unsealed_changes = unsealed or not self.sealed_any

    def record_seal(self, began_s: float, ended_s: float) -> None:
        """There is a candidate."""
        self._costs.record_seal(ended_s - began_s)
        self.sealing_s += ended_s - began_s
        self.sealed_any, self.has_unsealed_changes, self._sealed_at_s = True, False, ended_s
