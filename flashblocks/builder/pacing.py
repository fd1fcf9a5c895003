"""Pace the work between two triggers, so that a candidate is ready at the next one. Times are seconds.

Building at the trigger, or once and timed to end there, would make the flashblock late whenever that one build is slow.
Instead the candidate grows in short passes from the previous publication on. It is assembled just before the trigger,
and a large one also in between, so that the final assembly is short.

The wall clock says when a flashblock is due, and CPU time says how much work it has had. A builder that waited for a
CPU therefore publishes late rather than without the pool's transactions: an empty flashblock costs nearly as much.

The execution time per flashblock is bounded, because the validator must re-execute it before it can be committed. If a
sealed block lacks published flashblocks (validation or Raft did not keep up), the bound is halved; with every complete
block it grows again. The last flashblock has far less time to be committed than the others, so if only that one is
missing, only its own bound is halved.

A block's last flashblock has a budget of 40 ms, unless the builder has a core to itself and still announces its
transactions. That budget also applies to a 200 ms block, and to a block that starts after its timestamp.
"""

import math

import msgspec

from flashblocks.builder.schedule import FlashblockTiming

SLICE_S = 0.004  # of uninterrupted work before yielding to the event loop
FIRST_SCAN_DELAY_S = 0.020  # the flashblock just published is being validated, perhaps on the same processor
FILL_S_MIN = 0.010
"""The CPU time that no deadline takes from a flashblock, or from a transaction that has started."""
CATCH_UP_LAG_S = 0.100
"""A flashblock this late is catching up. It gets its whole allowance, because transactions have queued."""
SCAN_PAUSE_S_MIN = 0.050  # between two scans of a pool that keeps changing; each pass starts on cold caches
SCAN_PAUSE_FACTOR = 4  # pause this many times a scan's duration before the next scan
ASSEMBLE_EVERY_S = 0.050  # of execution
MARGIN_S = 0.002
INITIAL_ASSEMBLY_COST_S = 0.005
INITIAL_PASS_COST_S = 0.003
ASSEMBLY_COST_S_MAX = 0.080
PASS_COST_S_MAX = 0.020
COST_DECAY = 0.9

EXECUTION_TIME_DIVISOR = 2  # on a shared core, execution may take half of the flashblock interval
OWN_CORE_SHARE_MIN = 0.9  # of the wall time spent executing; a builder that gets less CPU time shares its core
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
    """Sleep until ``until_s``, or with ``wakes_on_arrival`` until there is a new transaction to execute."""

    until_s: float
    wakes_on_arrival: bool = False


class DoneStep(msgspec.Struct, frozen=True):
    """Stop: the candidate is final."""


PacerStep = FillStep | AssembleStep | SleepStep | DoneStep


class CostEstimates:
    """Estimated durations of assembling and of a fill pass, as slowly decaying maxima."""

    def __init__(self) -> None:
        self.assembly_s = INITIAL_ASSEMBLY_COST_S
        self.pass_s = INITIAL_PASS_COST_S
        self.is_bottleneck = False
        """Whether the latest pass left transactions waiting although the builder had a core to itself."""

    def record_assembly(self, took_s: float) -> None:
        """Record the duration of one assembly."""
        self.assembly_s = min(ASSEMBLY_COST_S_MAX, max(took_s, COST_DECAY * self.assembly_s))

    def record_pass(self, took_s: float) -> None:
        """Record the duration of one pool scan plus the execution that followed it."""
        self.pass_s = min(PASS_COST_S_MAX, max(took_s, COST_DECAY * self.pass_s))


class ExecutionAllowance:
    """The adaptive limit on the CPU time spent executing one flashblock's transactions."""

    def __init__(self, timing: FlashblockTiming) -> None:
        self._max_s = timing.flashblock_time_ms / 1000 / EXECUTION_TIME_DIVISOR
        # The last flashblock must be validated and committed before getPayload is called.
        rest_s = (timing.end_buffer_ms - timing.send_offset_ms) / 1000 - GET_PAYLOAD_LEAD_S - COMMIT_LATENCY_S
        self._last_share = min(1.0, max(ALLOWANCE_S_MIN, rest_s) / self._max_s)
        self._current_s = self._last_s = self._max_s

    def seconds(self, *, last: bool) -> float:
        """Return the execution time allowed for a regular flashblock, or for the last one of a block."""
        return max(ALLOWANCE_S_MIN, self._last_s * self._last_share if last else self._current_s)

    def own_core_seconds(self, *, last: bool) -> float:
        """Like ``seconds``, for execution that takes no time from validation: up to the whole interval."""
        return EXECUTION_TIME_DIVISOR * (self._last_s if last else self._current_s)

    def on_block_sealed(self, *, missing: int) -> None:
        """Adapt the limits to a sealed block. ``missing`` counts the published flashblocks not committed in time."""
        self._current_s = self._adapted(self._current_s, in_time=missing <= 1)
        self._last_s = self._adapted(self._last_s, in_time=not missing)

    def _adapted(self, bound_s: float, *, in_time: bool) -> float:
        return min(self._max_s, max(ALLOWANCE_S_MIN, bound_s * ALLOWANCE_GROWTH if in_time else bound_s / 2))


class BuildPacer:
    """Schedules the scanning, filling and assembling of one flashblock until its trigger at ``due_s``.

    Args:
        last: Whether it is the block's last flashblock.
        first: Whether it is index 1. If that is the last one too and is overdue, the whole block is catching up.
    """

    def __init__(
        self,
        began_s: float,
        due_s: float,
        allowance: ExecutionAllowance,
        costs: CostEstimates,
        *,
        last: bool = False,
        first: bool = False,
    ) -> None:
        self._due_s = due_s
        self._allowance_s = self._shared_core_s = allowance.seconds(last=last)
        self._own_core_s = allowance.own_core_seconds(last=last)
        is_catching_up = due_s <= began_s - (0.0 if first and last else CATCH_UP_LAG_S)
        self._fill_s_min = self._allowance_s if is_catching_up else FILL_S_MIN
        self._costs = costs
        self._last = last
        self._revision = -1
        self._exhausted = True
        is_urgent = costs.is_bottleneck or due_s - began_s <= 2 * FIRST_SCAN_DELAY_S
        self._scan_at_s = began_s + (0.0 if is_urgent else FIRST_SCAN_DELAY_S)
        self._scanned_at_s = -math.inf
        self._has_unassembled_changes = True  # the candidate may be empty, but there must be one
        self._pass_s = self._filling_s = self._unassembled_s = 0.0
        self.executed_s = self.assembling_s = 0.0

    @property
    def freeze_s(self) -> float:
        """The time at which the final assembly must start."""
        return self._due_s - self._costs.assembly_s - MARGIN_S

    def next_step(self, now_s: float, revision: int) -> PacerStep:
        """Return the next step. ``revision`` is the pool's change counter."""
        deadline_s = max(self.freeze_s, now_s + (self._fill_s_min - self.executed_s))
        stop_s = min(deadline_s, now_s + (self._allowance_s - self.executed_s))
        last_scan_s = self.freeze_s - self._costs.pass_s  # picks up late arrivals, and finishes just before the freeze
        is_outdated = revision != self._revision and self._scanned_at_s < last_scan_s
        scan_s = min(self._scan_at_s, last_scan_s) if is_outdated else last_scan_s
        rescan = is_outdated and now_s >= scan_s
        if now_s < stop_s and (rescan or not self._exhausted):
            # One long transaction may exceed the allowance, except in the last flashblock: validation needs that time.
            last_deadline_s = min(stop_s, now_s + self._shared_core_s)
            return FillStep(min(now_s + SLICE_S, stop_s), last_deadline_s if self._last else deadline_s, rescan)
        is_final = now_s >= min(stop_s, last_scan_s)
        if self._has_unassembled_changes and (is_final or self._unassembled_s >= ASSEMBLE_EVERY_S):
            return AssembleStep()
        return DoneStep() if is_final else SleepStep(scan_s, wakes_on_arrival=not is_outdated)

    def record_scan(self, began_s: float, cpu_s: float, revision: int) -> None:
        """Record a pool scan at this revision. An expensive scan postpones the next one."""
        self._revision = revision
        self._scanned_at_s = began_s
        self._pass_s = cpu_s
        self._scan_at_s = began_s + cpu_s + max(SCAN_PAUSE_S_MIN, SCAN_PAUSE_FACTOR * cpu_s)

    def record_fill(self, took_s: float, cpu_s: float, *, exhausted: bool, unassembled: bool, announced: bool) -> None:
        """Record a fill pass.

        Args:
            exhausted: Whether it ran out of transactions.
            unassembled: Whether the candidate is now missing or outdated.
            announced: Whether the fallback EL is told of the transactions, and so validates them meanwhile.
        """
        self.executed_s += cpu_s
        self._unassembled_s += cpu_s
        self._filling_s += took_s
        self._pass_s += cpu_s
        self._exhausted = exhausted
        if exhausted:
            self._costs.record_pass(self._pass_s)
        self._has_unassembled_changes = unassembled
        has_own_core = self.executed_s >= OWN_CORE_SHARE_MIN * self._filling_s
        self._costs.is_bottleneck = has_own_core and not exhausted
        validation_overlaps = announced or not self._last  # with this flashblock, or with the next one
        self._allowance_s = self._own_core_s if has_own_core and validation_overlaps else self._shared_core_s

    def record_assembly(self, began_s: float, ended_s: float) -> None:
        """Record that a candidate was assembled."""
        self._costs.record_assembly(ended_s - began_s)
        self.assembling_s += ended_s - began_s
        self._has_unassembled_changes = False
        self._unassembled_s = 0.0
