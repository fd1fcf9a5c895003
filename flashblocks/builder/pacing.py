"""Pace the work between two triggers, so that a candidate is ready at the next one. Times are seconds.

Building at the trigger, or once and timed to end there, would make the flashblock late whenever that one build is slow.
Instead the candidate grows in short passes from the previous publication on. It is assembled once in between, so that
there always is one, and again just before the trigger, when nearly all of its transactions are already executed.

The execution time per flashblock is bounded, because the validator must re-execute it before it can be committed. If a
sealed block lacks published flashblocks (validation or Raft did not keep up), the bound is halved; with every complete
block it grows again. The last flashblock has far less time to be committed than the others, so if only that one is
missing, only its own bound is halved.
"""

import msgspec

from flashblocks.builder.schedule import FlashblockTiming

SLICE_S = 0.004  # of uninterrupted work before yielding to the event loop
FIRST_SCAN_DELAY_S = 0.020  # the flashblock just published is being validated, perhaps on the same processor
FILL_S_MIN = 0.008  # however near the trigger is, so that a block started late need not be empty
CATCH_UP_LAG_S = 0.100
CATCH_UP_FILL_S = 0.100
"""A block this late is catching up. It gets longer to fill: transactions have queued, and empty blocks gain nothing."""
SCAN_PAUSE_S_MIN = 0.025  # between two scans of a pool that keeps changing
SCAN_PAUSE_FACTOR = 4  # pause this many times a scan's duration before the next scan
ASSEMBLE_EVERY_S = 0.090
MARGIN_S = 0.002
REASSEMBLY_DELAY_S_MAX = 0.004  # if assembling again would be later than this, the older candidate is published
INITIAL_ASSEMBLY_COST_S = 0.005
INITIAL_PASS_COST_S = 0.003
PASS_COST_S_MAX = 0.020
COST_DECAY = 0.9

EXECUTION_TIME_DIVISOR = 2  # execution may take half of the flashblock interval
COMMIT_LATENCY_S = 0.020  # from the last flashblock's validation to its commit
GET_PAYLOAD_LEAD_S = 0.050  # op-node calls getPayload this long before the timestamp
ALLOWANCE_S_MIN = 0.010
ALLOWANCE_GROWTH = 1.25


class FillStep(msgspec.Struct, frozen=True):
    """Execute transactions until ``until_s``, and abort any still running at ``deadline_s``.

    If ``rescan`` is set, scan the pool first.
    """

    until_s: float
    deadline_s: float
    rescan: bool


class AssembleStep(msgspec.Struct, frozen=True):
    """Assemble the current transactions as the candidate."""


class SleepStep(msgspec.Struct, frozen=True):
    """Sleep until ``until_s``."""

    until_s: float


class DoneStep(msgspec.Struct, frozen=True):
    """Stop: the candidate is final."""


PacerStep = FillStep | AssembleStep | SleepStep | DoneStep


class CostEstimates:
    """Estimated durations of assembling and of a fill pass, as slowly decaying maxima."""

    def __init__(self) -> None:
        self.assembly_s = INITIAL_ASSEMBLY_COST_S
        self.pass_s = INITIAL_PASS_COST_S

    def record_assembly(self, took_s: float) -> None:
        """Record the duration of one assembly."""
        self.assembly_s = max(took_s, COST_DECAY * self.assembly_s)

    def record_pass(self, took_s: float) -> None:
        """Record the duration of one pool scan plus the execution that followed it."""
        self.pass_s = min(PASS_COST_S_MAX, max(took_s, COST_DECAY * self.pass_s))


class ExecutionAllowance:
    """The adaptive limit on the time spent executing one flashblock's transactions."""

    def __init__(self, timing: FlashblockTiming) -> None:
        self._max_s = timing.flashblock_time_ms / 1000 / EXECUTION_TIME_DIVISOR
        # The last flashblock must be validated and committed before getPayload is called.
        rest_s = (timing.end_buffer_ms - timing.send_offset_ms) / 1000 - GET_PAYLOAD_LEAD_S - COMMIT_LATENCY_S
        self._last_share = min(1.0, max(ALLOWANCE_S_MIN, rest_s) / self._max_s)
        self._current_s = self._last_s = self._max_s

    def seconds(self, *, last: bool) -> float:
        """Return the execution time allowed for a regular flashblock, or for the last one of a block."""
        return max(ALLOWANCE_S_MIN, self._last_s * self._last_share if last else self._current_s)

    def on_block_sealed(self, *, missing: int) -> None:
        """Adapt the limits to a sealed block. ``missing`` counts the published flashblocks not committed in time."""
        self._current_s = self._adapted(self._current_s, in_time=missing <= 1)
        self._last_s = self._adapted(self._last_s, in_time=not missing)

    def _adapted(self, bound_s: float, *, in_time: bool) -> float:
        return min(self._max_s, max(ALLOWANCE_S_MIN, bound_s * ALLOWANCE_GROWTH if in_time else bound_s / 2))


class BuildPacer:
    """Schedules the scanning, filling and assembling of one flashblock until its trigger at ``due_s``."""

    def __init__(
        self, began_s: float, due_s: float, allowance_s: float, costs: CostEstimates, *, last: bool = False
    ) -> None:
        self._due_s = due_s
        self._allowance_s = allowance_s
        self._costs = costs
        self.last = last
        self._revision = -1
        self._exhausted = True
        self._began_s = began_s
        self._is_overdue = due_s <= began_s
        self._scan_at_s = began_s + (FIRST_SCAN_DELAY_S if due_s - began_s > 2 * FIRST_SCAN_DELAY_S else 0.0)
        self._assembled_at_s = began_s
        self._pass_s = 0.0
        self.assembled_any = False
        self.has_unassembled_changes = True  # the first candidate may be empty, but there must be one
        self.executed_s = self.assembling_s = 0.0

    @property
    def freeze_s(self) -> float:
        """The time at which the final assembly must start."""
        fill_s = CATCH_UP_FILL_S if self._due_s <= self._began_s - CATCH_UP_LAG_S else FILL_S_MIN
        return max(self._due_s - self._costs.assembly_s - MARGIN_S, self._began_s + fill_s)

    def next_step(self, now_s: float, revision: int) -> PacerStep:
        """Return the next step. ``revision`` is the pool's change counter."""
        if now_s >= self.freeze_s:
            late = now_s + self._costs.assembly_s > self._due_s + REASSEMBLY_DELAY_S_MAX
            return AssembleStep() if self.has_unassembled_changes and not (late and self.assembled_any) else DoneStep()
        left_s = self._allowance_s - self.executed_s
        if now_s + left_s <= now_s:
            left_s = 0.0  # also if it is below the clock's resolution: no work would fit, and the loop would spin
        if self._is_overdue and self._revision >= 0 and (self._exhausted or left_s <= 0):
            return AssembleStep() if self.has_unassembled_changes else DoneStep()
        rescan = revision != self._revision and now_s >= min(self._scan_at_s, self._last_scan_s)
        if (rescan or not self._exhausted) and left_s > 0:
            stop_s = min(self.freeze_s, now_s + left_s)
            # One long transaction may run until the freeze, except in the last flashblock: validation needs that time.
            deadline_s = stop_s if self.last else self.freeze_s
            return FillStep(min(now_s + SLICE_S, stop_s), deadline_s, rescan)
        if self.has_unassembled_changes and now_s >= self._assembled_at_s + ASSEMBLE_EVERY_S:
            return AssembleStep()
        return SleepStep(min(self._next_scan_s(now_s, revision, left_s), self._next_assembly_s(), self.freeze_s))

    @property
    def _last_scan_s(self) -> float:
        """The time of the final scan, which picks up late arrivals and finishes just before the freeze."""
        return self.freeze_s - self._costs.pass_s

    def _next_scan_s(self, now_s: float, revision: int, left_s: float) -> float:
        if left_s <= 0:
            return self.freeze_s
        scan_s = self._scan_at_s if revision != self._revision else now_s + SCAN_PAUSE_S_MIN
        return min(scan_s, self._last_scan_s) if now_s < self._last_scan_s else scan_s

    def _next_assembly_s(self) -> float:
        return self._assembled_at_s + ASSEMBLE_EVERY_S if self.has_unassembled_changes else self.freeze_s

    def record_scan(self, began_s: float, ended_s: float, revision: int) -> None:
        """Record a pool scan at this revision. An expensive scan postpones the next one."""
        self._revision = revision
        self._pass_s = ended_s - began_s
        self._scan_at_s = ended_s + max(SCAN_PAUSE_S_MIN, SCAN_PAUSE_FACTOR * (ended_s - began_s))

    def record_fill(self, took_s: float, *, exhausted: bool, unassembled: bool) -> None:
        """Record a fill pass: whether it ran out of transactions, and whether the candidate is now outdated."""
        self.executed_s += took_s
        self._pass_s += took_s
        self._exhausted = exhausted
        if exhausted:
            self._costs.record_pass(self._pass_s)
        self.has_unassembled_changes = unassembled or not self.assembled_any

    def record_assembly(self, began_s: float, ended_s: float) -> None:
        """Record that a candidate was assembled."""
        self._costs.record_assembly(ended_s - began_s)
        self.assembling_s += ended_s - began_s
        self.assembled_any = True
        self.has_unassembled_changes = False
        self._assembled_at_s = ended_s
