import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.builder.pacing import (
    ALLOWANCE_S_MIN,
    FILL_S_MIN,
    FIRST_SCAN_DELAY_S,
    MARGIN_S,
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
BACKLOG = [0.0] * 1_000


class FakeBuildLoop:
    """A simulated build loop with fixed costs for a transaction, a pool scan and a sealing.

    The costs are CPU times, and the loop gets `share` of a core.
    """

    def __init__(
        self,
        pacer: BuildPacer,
        transaction_s: float = 0.0005,
        assembly_s: float = 0.004,
        look_s: float = 0.0001,
        share: float = 1.0,
        announced: bool = True,
    ) -> None:
        self.pacer = pacer
        self.transaction_s = transaction_s
        self.assembly_s = assembly_s
        self.scan_s = look_s
        self.share = share
        self.announced = announced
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
                    self.now += self.assembly_s / self.share
                    self.sealed = self.included
                    self.pacer.record_assembly(began, self.now)
                case SleepStep(until, wakes_on_arrival):
                    assert until > self.now, "the pacer must not busy-loop"
                    self.now = min([until, *arrivals[:1]]) if wakes_on_arrival else until
                case DoneStep():
                    return self.now

    def fill(self, work: FillStep) -> None:
        began = self.now
        if work.rescan:
            self.scanned = self.arrived
            self.now += self.scan_s / self.share
            self.pacer.record_scan(began, self.scan_s, self.arrived)
        before = self.now
        while self.included < self.scanned and self.now < work.until_s:
            self.included += 1
            self.now += self.transaction_s / self.share
        exhausted = self.included == self.scanned
        took_s = self.now - before
        unassembled = self.included != self.sealed or AssembleStep() not in self.log
        self.pacer.record_fill(
            took_s, took_s * self.share, exhausted=exhausted, unassembled=unassembled, announced=self.announced
        )


def new_pacer(due_s: float = DUE, costs: CostEstimates | None = None, **position: bool) -> BuildPacer:
    return BuildPacer(0.0, due_s, ExecutionAllowance(FlashblockTiming()), costs or CostEstimates(), **position)


def test_arrivals_are_included_and_sealed_just_before_the_trigger() -> None:
    loop = FakeBuildLoop(new_pacer())
    ended = loop.run([0.01 * each for each in range(18)])
    assert loop.sealed == loop.included == 18
    assert DUE - 0.010 < ended < DUE


def test_without_transactions_there_is_one_candidate_and_hardly_any_work() -> None:
    loop = FakeBuildLoop(new_pacer())
    loop.run([])
    assert sum(isinstance(work, AssembleStep) for work in loop.log) == 1
    assert sum(isinstance(work, SleepStep) for work in loop.log) == 2


@pytest.mark.parametrize(("early", "assemblies"), [(10, 1), (120, 2)])
def test_only_a_large_flashblock_is_also_assembled_in_between(early: int, assemblies: int) -> None:
    loop = FakeBuildLoop(new_pacer())
    loop.run([0.0] * early + [0.15])
    assert loop.log.count(AssembleStep()) == assemblies
    assert loop.sealed == loop.included


def test_overdue_block_takes_queued_transactions_and_seals_immediately() -> None:
    loop = FakeBuildLoop(new_pacer(due_s=-1.0))
    ended = loop.run([0.0] * 6)
    assert loop.sealed == 6 and ended < FILL_S_MIN
    busy = FakeBuildLoop(new_pacer(due_s=-1.0))
    ended = busy.run([0.0] * 1_000)
    assert busy.sealed > 60 and ended < ALLOWANCE + 0.01


def test_first_scan_is_delayed_to_leave_cpu_for_validation() -> None:
    work = new_pacer().next_step(0.0, 1)
    assert isinstance(work, SleepStep)
    assert work.until_s == pytest.approx(FIRST_SCAN_DELAY_S)


def test_fills_in_slices_and_pauses_between_scans() -> None:
    pacer = new_pacer()
    work = pacer.next_step(0.05, 1)
    assert work == FillStep(0.05 + SLICE_S, pacer.freeze_s, rescan=True)
    pacer.record_scan(0.05, 0.001, 1)
    pacer.record_fill(0.003, 0.003, exhausted=True, unassembled=True, announced=True)
    step = pacer.next_step(0.055, 2)
    assert isinstance(step, SleepStep)
    assert step.until_s == pytest.approx(0.051 + SCAN_PAUSE_S_MIN)


def test_allowance_below_clock_resolution_counts_as_exhausted() -> None:
    pacer = new_pacer(last=True)
    pacer.record_scan(0.07, 0.0, 1)
    pacer.record_fill(0.04, 0.039999999999999994, exhausted=False, unassembled=False, announced=False)
    pacer.record_assembly(0.07, 0.071)
    assert pacer.next_step(0.0763, 1) == DoneStep()


def test_expensive_scan_is_repeated_less_often() -> None:
    pacer = new_pacer(due_s=2.0)
    pacer.record_scan(0.05, 0.02, 1)
    pacer.record_fill(0.0, 0.0, exhausted=True, unassembled=False, announced=True)
    step = pacer.next_step(0.08, 2)
    assert isinstance(step, SleepStep)
    assert step.until_s == pytest.approx(0.07 + 4 * 0.02)


def test_on_a_shared_core_execution_stays_within_the_allowance_and_the_candidate_is_on_time() -> None:
    loop = FakeBuildLoop(new_pacer(), share=0.8)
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
def test_candidate_is_at_most_one_minimal_pass_late_for_any_costs(
    arrivals: list[float], transaction_s: float, assembly_s: float, look_s: float, last: bool
) -> None:
    loop = FakeBuildLoop(new_pacer(last=last), transaction_s, assembly_s, look_s, announced=False)
    ended = loop.run(sorted(arrivals))
    assert loop.sealed == loop.included
    assert ended <= DUE + look_s + FILL_S_MIN + transaction_s + 2 * assembly_s
    assert loop.pacer.executed_s <= (0.04 if last else DUE) + SLICE_S + transaction_s
    assert len(loop.log) < 400, "the pacer must not busy-loop"


def test_executed_transactions_are_assembled_although_that_is_late() -> None:
    pacer = new_pacer()
    pacer.record_scan(0.08, 0.0, 0)
    pacer.record_assembly(0.08, 0.084)
    pacer.record_scan(0.15, 0.0, 1)
    pacer.record_fill(0.001, 0.001, exhausted=True, unassembled=True, announced=True)
    assert pacer.next_step(DUE + 0.1, 1) == AssembleStep()


@pytest.mark.parametrize("last", [False, True])
def test_builder_with_its_own_core_executes_for_nearly_the_whole_interval(last: bool) -> None:
    costs = CostEstimates()
    for _ in range(2):
        loop = FakeBuildLoop(new_pacer(costs=costs, last=last))
        assert loop.run(BACKLOG) < DUE
    assert loop.pacer.executed_s > 0.95 * DUE


def test_last_flashblock_stays_small_unless_it_is_validated_meanwhile() -> None:
    loop = FakeBuildLoop(new_pacer(last=True), announced=False)
    loop.run(BACKLOG)
    assert loop.pacer.executed_s == pytest.approx(0.04, abs=0.001)


def test_builder_with_its_own_core_slows_down_for_validation() -> None:
    allowance = ExecutionAllowance(FlashblockTiming())
    allowance.on_block_sealed(missing=2)
    loop = FakeBuildLoop(BuildPacer(0.0, DUE, allowance, CostEstimates()))
    loop.run(BACKLOG)
    assert loop.pacer.executed_s == pytest.approx(DUE / 2, abs=0.001)


@pytest.mark.parametrize("share", [1.0, 0.01])
def test_block_that_is_catching_up_gets_its_whole_allowance(share: float) -> None:
    loop = FakeBuildLoop(new_pacer(due_s=0.0, first=True, last=True), share=share)
    loop.run(BACKLOG)
    assert loop.pacer.executed_s == pytest.approx(0.04, abs=0.001)


def test_stall_during_an_assembly_leaves_time_for_the_next_flashblock() -> None:
    costs = CostEstimates()
    costs.record_assembly(2.0)
    assert new_pacer(costs=costs).freeze_s > DUE / 2


@pytest.mark.parametrize("due_s", [-0.05, 0.0, 0.005])
def test_late_start_gives_non_empty_block_with_little_extra_delay(due_s: float) -> None:
    loop = FakeBuildLoop(new_pacer(due_s=due_s))
    ended = loop.run([0.0] * 100)
    assert loop.sealed == loop.included > 8
    assert ended < FILL_S_MIN + 0.006


@pytest.mark.parametrize(("woke_s", "share"), [(DUE + 1.0, 1.0), (0.0, 0.01), (DUE, 0.001)])
def test_waiting_for_a_cpu_does_not_take_the_minimum_from_a_flashblock(woke_s: float, share: float) -> None:
    loop = FakeBuildLoop(new_pacer(), share=share)
    loop.now = woke_s
    loop.run(BACKLOG)
    assert loop.sealed == pytest.approx(FILL_S_MIN / loop.transaction_s, abs=1)


def test_seal_cost_estimate_advances_the_freeze_and_decays() -> None:
    costs = CostEstimates()
    costs.record_assembly(0.030)
    assert new_pacer(costs=costs).freeze_s == pytest.approx(DUE - 0.030 - MARGIN_S)
    costs.record_assembly(0.001)
    assert new_pacer(costs=costs).freeze_s == pytest.approx(DUE - 0.027 - MARGIN_S)


def test_a_long_transaction_may_run_until_the_freeze_but_not_in_the_last_flashblock() -> None:
    pacer = new_pacer()
    work = pacer.next_step(0.05, 1)
    assert isinstance(work, FillStep)
    assert work.deadline_s == pacer.freeze_s
    work = new_pacer(last=True).next_step(0.05, 1)
    assert isinstance(work, FillStep)
    assert work.deadline_s == pytest.approx(0.09)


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
