import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.builder.pacing import (
    ALLOWANCE_S_MIN,
    ASSEMBLE_EVERY_S,
    CATCH_UP_FILL_S,
    FILL_S_MIN,
    FIRST_SCAN_DELAY_S,
    MARGIN_S,
    REASSEMBLY_DELAY_S_MAX,
    SCAN_PAUSE_S_MIN,
    SLICE_S,
    AssembleStep,
    BuildPacer,
    CostEstimates,
    DoneStep,
    ExecutionAllowance,
    FillStep,
    PacerStep,
    SleepStep,
)
from flashblocks.builder.schedule import FlashblockTiming

DUE = 0.2
ALLOWANCE = 0.1


class FakeBuildLoop:
    """A simulated build loop with fixed costs for a transaction, a pool scan and a sealing."""

    def __init__(
        self, pacer: BuildPacer, transaction_s: float = 0.0005, assembly_s: float = 0.004, look_s: float = 0.0001
    ) -> None:
        self.pacer = pacer
        self.transaction_s = transaction_s
        self.assembly_s = assembly_s
        self.scan_s = look_s
        self.now = 0.0
        self.arrived = self.included = self.sealed = 0
        self.scanned = 0
        self.log: list[PacerStep] = []

    def run(self, arrivals: list[float]) -> float:
        """Run until `DoneStep` and return that time."""
        arrivals = list(arrivals)
        while True:
            while arrivals and arrivals[0] <= self.now:
                arrivals.pop(0)
                self.arrived += 1
            work = self.pacer.next_step(self.now, self.arrived)
            self.log.append(work)
            match work:
                case FillStep():
                    self.fill(work)
                case AssembleStep():
                    began = self.now
                    self.now += self.assembly_s
                    self.sealed = self.included
                    self.pacer.record_assembly(began, self.now)
                case SleepStep(until):
                    assert until > self.now, "the pacer must not busy-loop"
                    self.now = until
                case DoneStep():
                    return self.now

    def fill(self, work: FillStep) -> None:
        began = self.now
        if work.rescan:
            self.scanned = self.arrived
            self.now += self.scan_s
            self.pacer.record_scan(began, self.now, self.arrived)
        before = self.now
        while self.included < self.scanned and self.now < work.until_s:
            self.included += 1
            self.now += self.transaction_s
        exhausted = self.included == self.scanned
        self.pacer.record_fill(self.now - before, exhausted=exhausted, unassembled=self.included != self.sealed)


def new_pacer(due_s: float = DUE, allowance_s: float = ALLOWANCE, last: bool = False) -> BuildPacer:
    return BuildPacer(0.0, due_s, allowance_s, CostEstimates(), last=last)


def test_arrivals_are_included_and_sealed_just_before_the_trigger() -> None:
    loop = FakeBuildLoop(new_pacer())
    ended = loop.run([0.01 * each for each in range(18)])
    assert loop.sealed == loop.included == 18
    assert DUE - 0.008 < ended < DUE


def test_without_transactions_there_is_one_candidate_and_hardly_any_work() -> None:
    loop = FakeBuildLoop(new_pacer())
    loop.run([])
    assert sum(isinstance(work, AssembleStep) for work in loop.log) == 1
    assert len(loop.log) < 20


def test_there_is_a_candidate_long_before_the_trigger() -> None:
    loop = FakeBuildLoop(new_pacer())
    loop.run([0.0])
    first = next(at for at, work in enumerate(loop.log) if isinstance(work, AssembleStep))
    assert first < len(loop.log) - 1
    assert loop.pacer.assembled_any


def test_overdue_block_takes_queued_transactions_and_seals_immediately() -> None:
    loop = FakeBuildLoop(new_pacer(due_s=-1.0))
    ended = loop.run([0.0] * 6)
    assert loop.sealed == 6 and ended < FILL_S_MIN
    busy = FakeBuildLoop(new_pacer(due_s=-1.0))
    ended = busy.run([0.0] * 1_000)
    assert busy.sealed > 60 and ended < CATCH_UP_FILL_S + 0.01


def test_first_scan_is_delayed_to_leave_cpu_for_validation() -> None:
    work = new_pacer().next_step(0.0, 1)
    assert isinstance(work, SleepStep)
    assert work.until_s == pytest.approx(FIRST_SCAN_DELAY_S)


def test_fills_in_slices_and_pauses_between_scans() -> None:
    pacer = new_pacer()
    work = pacer.next_step(0.05, 1)
    assert work == FillStep(0.05 + SLICE_S, pacer.freeze_s, rescan=True)
    pacer.record_scan(0.05, 0.051, 1)
    pacer.record_fill(0.003, exhausted=True, unassembled=True)
    step = pacer.next_step(0.055, 2)
    assert isinstance(step, SleepStep)
    assert step.until_s == pytest.approx(0.051 + SCAN_PAUSE_S_MIN)


def test_allowance_below_clock_resolution_counts_as_exhausted() -> None:
    pacer = new_pacer(allowance_s=0.04)
    pacer.record_scan(0.07, 0.07, 1)
    pacer.record_fill(0.039999999999999994, exhausted=False, unassembled=False)
    pacer.record_assembly(0.07, 0.071)
    assert pacer.next_step(0.0763, 1) == SleepStep(pacer.freeze_s)


def test_expensive_scan_is_repeated_less_often() -> None:
    pacer = new_pacer(due_s=2.0)
    pacer.record_scan(0.05, 0.07, 1)
    pacer.record_fill(0.0, exhausted=True, unassembled=False)
    step = pacer.next_step(0.08, 2)
    assert isinstance(step, SleepStep)
    assert step.until_s == pytest.approx(min(0.07 + 4 * 0.02, ASSEMBLE_EVERY_S))


def test_under_any_load_execution_stays_within_the_allowance_and_the_candidate_is_on_time() -> None:
    loop = FakeBuildLoop(new_pacer())
    ended = loop.run([0.0] * 5000)
    assert loop.pacer.executed_s <= ALLOWANCE + SLICE_S
    assert loop.sealed == loop.included == pytest.approx(ALLOWANCE / 0.0005, rel=0.05)
    assert ended < DUE


@pytest.mark.extended
@given(
    arrivals=st.lists(st.floats(0, DUE), max_size=60),
    transaction_s=st.floats(0.0001, 0.02),
    assembly_s=st.floats(0.0005, 0.03),
    look_s=st.floats(0.00005, 0.01),
    last=st.booleans(),
)
@settings(max_examples=200, deadline=None)
def test_candidate_is_at_most_one_step_late_for_any_costs(
    arrivals: list[float], transaction_s: float, assembly_s: float, look_s: float, last: bool
) -> None:
    loop = FakeBuildLoop(
        new_pacer(allowance_s=0.04 if last else ALLOWANCE, last=last), transaction_s, assembly_s, look_s
    )
    ended = loop.run(sorted(arrivals))
    assert loop.pacer.assembled_any
    assert ended <= DUE + max(assembly_s, look_s + transaction_s) + REASSEMBLY_DELAY_S_MAX
    assert loop.pacer.executed_s <= (0.04 if last else ALLOWANCE) + SLICE_S + transaction_s
    assert len(loop.log) < 400, "the pacer must not busy-loop"


def test_keeps_older_candidate_when_reassembling_would_be_late() -> None:
    pacer = new_pacer()
    pacer.record_scan(0.08, 0.08, 0)
    assert pacer.next_step(ASSEMBLE_EVERY_S, 0) == AssembleStep()
    pacer.record_assembly(ASSEMBLE_EVERY_S, ASSEMBLE_EVERY_S + 0.004)
    pacer.record_scan(0.15, 0.15, 1)
    pacer.record_fill(0.001, exhausted=True, unassembled=True)
    assert pacer.next_step(DUE - 0.006, 1) == AssembleStep()
    assert pacer.next_step(DUE + 0.001, 1) == DoneStep()


@pytest.mark.parametrize("due_s", [-0.05, 0.0, 0.005])
def test_late_start_gives_non_empty_block_with_little_extra_delay(due_s: float) -> None:
    loop = FakeBuildLoop(new_pacer(due_s=due_s))
    ended = loop.run([0.0] * 100)
    assert loop.sealed == loop.included > 8
    assert ended < FILL_S_MIN + 0.006


def test_first_candidate_is_sealed_however_late() -> None:
    assert new_pacer().next_step(DUE + 1.0, 0) == AssembleStep()


def test_seal_cost_estimate_advances_the_freeze_and_decays() -> None:
    costs = CostEstimates()
    costs.record_assembly(0.030)
    assert BuildPacer(0.0, DUE, ALLOWANCE, costs).freeze_s == pytest.approx(DUE - 0.030 - MARGIN_S)
    costs.record_assembly(0.001)
    assert BuildPacer(0.0, DUE, ALLOWANCE, costs).freeze_s == pytest.approx(DUE - 0.027 - MARGIN_S)


def test_a_long_transaction_may_run_until_the_freeze_but_not_in_the_last_flashblock() -> None:
    pacer = new_pacer(allowance_s=0.05)
    work = pacer.next_step(0.05, 1)
    assert isinstance(work, FillStep)
    assert work.deadline_s == pacer.freeze_s
    work = new_pacer(allowance_s=0.05, last=True).next_step(0.05, 1)
    assert isinstance(work, FillStep)
    assert work.deadline_s == pytest.approx(0.1)


def test_allowance_halves_after_missing_flashblocks_and_recovers() -> None:
    allowance = ExecutionAllowance(FlashblockTiming())
    assert allowance.seconds(last=False) == pytest.approx(0.1)
    assert allowance.seconds(last=True) == pytest.approx(0.04), "60 ms until getPayload, minus 20 ms for the commit"
    allowance.on_block_sealed(missing=2)
    assert allowance.seconds(last=False) == pytest.approx(0.05)
    for _ in range(10):
        allowance.on_block_sealed(missing=2)
    assert allowance.seconds(last=False) == allowance.seconds(last=True) == ALLOWANCE_S_MIN
    for _ in range(20):
        allowance.on_block_sealed(missing=0)
    assert allowance.seconds(last=False) == pytest.approx(0.1)


def test_last_allowance_is_minimal_without_send_offset() -> None:
    assert ExecutionAllowance(FlashblockTiming(send_offset_ms=0)).seconds(last=True) == pytest.approx(ALLOWANCE_S_MIN)


def test_a_last_flashblock_that_comes_too_late_does_not_starve_the_others() -> None:
    allowance = ExecutionAllowance(FlashblockTiming())
    usual_s = allowance.seconds(last=False)
    last_s = allowance.seconds(last=True)
    for _ in range(10):
        allowance.on_block_sealed(missing=1)
    assert allowance.seconds(last=False) == usual_s
    assert allowance.seconds(last=True) < last_s / 2
