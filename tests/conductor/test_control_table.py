"""Tests of the control table: each row, the loop around it, and failover transcripts."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.conductor.control_table import (
    RETRY_S_FIRST,
    RETRY_S_MAX,
    START_FAILURES_MAX,
    ControlFlags,
    ControlState,
    Operation,
    PlannedOperation,
    decide,
)
from flashblocks.conductor.faults import Fault, Sequencer, health_of
from flashblocks.conductor.health import Readiness
from tests.support.state_machines import state_machine_test

MINORITY_FAULTS = (Fault.WRONG_CLOCK, Fault.CLOCKS_DISAGREE, Fault.OTHER_FORKS)
F = False
T = True
ROWS = [
    # leader, healthy, active, other flags, expected operation
    (F, F, F, {}, Operation.NOTHING),
    (F, F, F, {"has_successor": T}, Operation.NOTHING),
    (F, F, T, {}, Operation.STOP),
    (F, T, F, {}, Operation.NOTHING),
    (F, T, T, {}, Operation.STOP),
    (T, F, F, {}, Operation.START),
    (T, F, F, {"claimed": F}, Operation.WAIT),
    (T, F, F, {"sequencer": Sequencer.WAITS}, Operation.WAIT),
    (T, F, F, {"sequencer": Sequencer.STOPS}, Operation.WAIT),
    *((T, F, F, {"sequencer": each, "has_successor": T}, Operation.TRANSFER) for each in Sequencer),
    (T, F, T, {}, Operation.WAIT),
    (T, F, T, {"sequencer": Sequencer.WAITS}, Operation.WAIT),
    (T, F, T, {"sequencer": Sequencer.STOPS}, Operation.STOP),
    *((T, F, T, {"sequencer": each, "has_successor": T}, Operation.STOP_AND_TRANSFER) for each in Sequencer),
    (T, T, F, {}, Operation.START),
    (T, T, F, {"has_successor": T}, Operation.START),
    (T, T, F, {"claimed": F}, Operation.WAIT),
    (T, T, T, {}, Operation.NOTHING),
    (T, T, T, {"has_successor": T}, Operation.NOTHING),
]


@pytest.mark.parametrize(("leader", "healthy", "active", "more", "action"), ROWS)
def test_every_row_of_the_table(leader, healthy, active, more, action) -> None:
    assert decide(ControlFlags(leader=leader, healthy=healthy, active=active, **more)) is action


def set_faults(control: ControlState, *faults: Fault) -> None:
    control.on_faults(dict.fromkeys(faults, 0.0), health_of(faults))


def leader(*faults: Fault, active: bool = True) -> ControlState:
    control = ControlState()
    set_faults(control, *faults)
    control.on_leadership(True)
    control.on_claimed()
    control.on_active(active)
    return control


def test_runs_one_operation_at_a_time() -> None:
    control = leader(active=False)
    assert control.next_operation(0.0, None) == PlannedOperation(Operation.START)
    control.on_leadership(False)
    assert control.next_operation(0.1, None) is None
    control.on_operation_finished(0.2, ok=True)
    assert control.next_operation(0.2, None) == PlannedOperation(Operation.STOP), (
        "the start succeeded after leadership was gone"
    )


def test_paused_conductor_does_nothing_and_reports_unable() -> None:
    control = ControlState(paused=True)
    set_faults(control)
    control.on_leadership(True)
    control.on_claimed()
    assert control.next_operation(0.0, None) is None
    assert control.readiness is Readiness.UNABLE
    control.paused = False
    assert control.readiness is Readiness.READY
    assert control.next_operation(0.0, None) == PlannedOperation(Operation.START)


def test_stopped_conductor_only_transfers_leadership() -> None:
    control = leader(active=False)
    control.stopped = True
    assert control.next_operation(0.0, None) is None
    assert control.next_operation(0.0, "b") == PlannedOperation(Operation.TRANSFER, "b")


def test_no_start_before_claim_is_committed() -> None:
    control = ControlState()
    set_faults(control)
    control.on_leadership(True)
    assert control.next_operation(0.0, None) is None
    control.on_claimed()
    assert control.next_operation(0.0, None) == PlannedOperation(Operation.START)


def test_new_leadership_needs_new_claim() -> None:
    control = leader(active=False)
    control.on_leadership(False)
    control.on_leadership(True)
    assert control.next_operation(0.0, None) is None


def test_second_failed_start_is_a_fault() -> None:
    control = leader(active=False)
    for attempt in range(START_FAILURES_MAX):
        assert not control.has_failed_to_start
        assert control.next_operation(attempt, None) == PlannedOperation(Operation.START)
        control.on_operation_finished(attempt, ok=False)
    assert control.has_failed_to_start


def test_timed_out_start_is_a_fault_until_a_start_succeeds() -> None:
    control = leader(active=False)
    control.next_operation(0.0, None)
    control.on_operation_finished(0.5, ok=False, timed_out=True)
    assert control.has_failed_to_start
    assert control.next_operation(0.5 + RETRY_S_FIRST, None) == PlannedOperation(Operation.START)
    control.on_operation_finished(0.6, ok=True)
    control.on_active(False)
    assert not control.has_failed_to_start


def test_keeps_leadership_regained_during_transfer() -> None:
    control = leader(Fault.OP_NODE_DOWN)
    assert control.next_operation(0.0, "b") == PlannedOperation(Operation.STOP_AND_TRANSFER, "b")
    control.on_leadership(False)
    control.on_leadership(True)
    control.on_operation_finished(0.1, ok=True)
    assert control.leader


def test_backoff_has_cap_and_jitter() -> None:
    control = leader(active=False)
    now = 0.0
    for _ in range(1100):  # more than the exponent of a float
        assert control.next_operation(now, None) is not None
        control.on_operation_finished(now, ok=False, jitter=1.0)
        assert control.next_operation(now + 0.01, None) is None
        now += RETRY_S_MAX
    assert control.next_operation(now, None) is not None
    control.on_operation_finished(now, ok=False, jitter=0.0)
    assert control.next_operation(now + RETRY_S_MAX / 2, None) is not None


def test_backoff_delays_neither_a_transfer_nor_the_start_after_a_recovery() -> None:
    control = leader(Fault.LAGGING, active=False)
    control.next_operation(0.0, None)
    control.on_operation_finished(0.0, ok=False)
    assert control.next_operation(0.001, "b") == PlannedOperation(Operation.TRANSFER, "b")
    control.on_operation_finished(0.001, ok=False)
    assert control.next_operation(0.002, None) is None
    set_faults(control)
    assert control.next_operation(0.002, None) == PlannedOperation(Operation.START)


@pytest.mark.parametrize(
    ("faults", "operation"),
    [
        ((Fault.CHAIN_STALLED,), Operation.START),
        ((Fault.STARTING,), Operation.WAIT),
        ((Fault.OP_NODE_DOWN, Fault.DISK_SLOW), Operation.WAIT),
        ((Fault.STARTING, Fault.NO_PROGRESS), Operation.START),
        *(((fault, Fault.NO_PROGRESS), Operation.WAIT) for fault in MINORITY_FAULTS),
    ],
)
def test_faults_decide_whether_a_leader_without_a_successor_starts(faults, operation) -> None:
    assert leader(*faults, active=False).prescribe(None).operation is operation


def test_unhealthy_leader_without_successor_keeps_sequencing() -> None:
    control = leader(Fault.BUILDER_DOWN)
    assert control.next_operation(0.0, None) is None
    assert control.active


TRANSCRIPTS = {
    "this node is elected after the leader's conductor dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        faults                    -
    """,
    "the op-node of the leader dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        faults OP_NODE_DOWN       stop sequencer and transfer leadership b
        active off                -
        done                      -
        leadership off            -
        faults                    -
    """,
    "the builder of the leader dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        faults BUILDER_DOWN       stop sequencer and transfer leadership b
        active off                -
        done                      -
        leadership off            -
    """,
    "leadership is transferred to a node that is not ready": """
        faults FALLBACK_EL_DOWN   -
        leadership on             transfer leadership b
        done                      -
        leadership off            -
    """,
    "a partition ends leadership while sequencing": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        leadership off            stop sequencer
        done                      -
    """,
    "the first stop fails": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        leadership off            stop sequencer
        failed                    -
        wait 3                    stop sequencer
        done                      -
    """,
    "the conductor restarts while its op-node keeps sequencing": """
        active on                 stop sequencer
        done                      -
    """,
    "the watchdog trips": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        faults NO_PROGRESS        stop sequencer and transfer leadership b
        leadership off            -
        done                      stop sequencer
        failed                    -
        wait 3                    stop sequencer
        done                      -
    """,
}


@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_failover_transcripts(name: str) -> None:
    control = ControlState()
    now = 0.0
    set_faults(control)
    replayed = []
    for line in TRANSCRIPTS[name].strip().splitlines():
        event = line.strip().split("  ")[0].strip()
        match event.split():
            case ["leadership", state]:
                control.on_leadership(state == "on")
            case ["active", state]:
                control.on_active(state == "on")
            case ["claimed"]:
                control.on_claimed()
            case ["done"]:
                control.on_operation_finished(now, ok=True)
            case ["failed"]:
                control.on_operation_finished(now, ok=False)
            case ["faults", *names]:
                set_faults(control, *(Fault[name] for name in names))
            case ["wait", seconds]:
                now += float(seconds)
        planned = control.next_operation(now, "b")
        shown = "-" if planned is None else " ".join(filter(None, (planned.operation.value, planned.target)))
        replayed.append(f"{event}|{shown}")
    expected = [
        "|".join(part.strip() for part in line.strip().split("  ", 1))
        for line in TRANSCRIPTS[name].strip().splitlines()
    ]
    assert replayed == expected


class ControlStateInAnyOrder(RuleBasedStateMachine):
    """For any event order: no start without leadership and a claim, no transfer without a target, no deadlock."""

    def __init__(self) -> None:
        super().__init__()
        self.control = ControlState()
        self.now = 0.0

    @rule(leading=st.booleans())
    def leadership(self, leading: bool) -> None:
        self.control.on_leadership(leading)

    @rule()
    def claimed(self) -> None:
        if self.control.leader:
            self.control.on_claimed()

    @rule(faults=st.sets(st.sampled_from(Fault), max_size=3))
    def faults(self, faults: set[Fault]) -> None:
        set_faults(self.control, *faults)

    @rule(active=st.booleans())
    def active(self, active: bool) -> None:
        self.control.on_active(active)

    @rule(seconds=st.sampled_from([0.0, 0.01, 0.3, 6.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @precondition(lambda self: self.control.in_progress is None)
    @rule(known=st.booleans())
    def step(self, known: bool) -> None:
        planned = self.control.next_operation(self.now, "b" if known else None)
        if planned is None:
            return
        if planned.operation is Operation.START:
            assert self.control.leader and self.control.claimed and not self.control.active
        elif planned.operation is Operation.STOP:
            assert self.control.active
            assert not self.control.leader or self.control.faults.keys() & MINORITY_FAULTS
        else:
            assert self.control.leader and planned.target == "b" and known

    @precondition(lambda self: self.control.in_progress is not None)
    @rule(ok=st.booleans())
    def finish_operation(self, ok: bool) -> None:
        self.control.on_operation_finished(self.now, ok)

    @invariant()
    def a_healthy_claimed_leader_starts_in_bounded_time(self) -> None:
        control = self.control
        if (
            control.in_progress is None
            and control.leader
            and control.claimed
            and not control.active
            and control.health.healthy
        ):
            assert control._not_before <= self.now + RETRY_S_MAX


test_control_state_in_any_order = state_machine_test(ControlStateInAnyOrder, examples=80, steps=40)


@pytest.mark.parametrize("faults", [(), (Fault.BUILDER_DOWN,), (Fault.WRONG_CLOCK,)])
@pytest.mark.parametrize("leader", [False, True])
@pytest.mark.parametrize("active", [False, True])
def test_steady_state_yields_no_operation(leader: bool, active: bool, faults: tuple[Fault, ...]) -> None:
    control = ControlState()
    control.on_leadership(leader)
    control.on_claimed()
    control.on_active(active)
    set_faults(control, *faults)
    assert control.is_steady == (control.next_operation(0.0, "b") is None)


def fail_starts(control: ControlState, count: int, now: float = 0.0) -> float:
    """Fail each start as soon as its doubling backoff allows, and return the time of the last one."""
    for attempt in range(count):
        if attempt:
            now += RETRY_S_FIRST * 2 ** (attempt - 1)
            assert control.next_operation(now - 0.001, None) is None
        assert control.next_operation(now, None) == PlannedOperation(Operation.START)
        control.on_operation_finished(now, False)
        set_faults(control)
        control.on_active(False)
    return now


@pytest.mark.parametrize("ending", ["success", "election", "forgetting"])
def test_failed_starts_are_counted_from_zero_again(ending) -> None:
    control = leader(active=False)
    now = fail_starts(control, 3)
    if ending == "success":
        now += RETRY_S_MAX
        control.next_operation(now, None)
        control.on_operation_finished(now, True)
        control.on_active(False)
    elif ending == "election":
        control.on_leadership(True)
        control.on_claimed()
    else:
        control.forget_failures()
    fail_starts(control, 1, now)
    assert not control.has_failed_to_start
    assert control.next_operation(now + RETRY_S_FIRST, None) is not None


def test_claim_and_a_sequencer_that_started_after_all_end_the_backoff() -> None:
    control = leader(active=False)
    fail_starts(control, 1)
    control.on_claimed()
    fail_starts(control, 1)
    control.on_active(True)
    assert not control.has_failed_to_start
    control.on_active(False)
    assert control.next_operation(0.0, None) is not None


def test_sequencer_does_not_start_after_a_failed_claim() -> None:
    control = leader(active=False)
    control.on_claim_failed()
    assert control.next_operation(0.0, None) is None


def test_failed_transfer_does_not_delay_the_start_and_both_outdate_a_poll() -> None:
    control = leader(Fault.DISK_SLOW, active=False)
    before = control.operation_count
    control.next_operation(0.0, "b")
    control.on_operation_finished(0.0, False)
    assert control.next_operation(0.0, None) == PlannedOperation(Operation.START)
    assert control.operation_count == before + 2


def test_earlier_fault_does_not_hide_one_that_stops_the_sequencer() -> None:
    assert leader(Fault.DISK_SLOW, Fault.OTHER_FORKS).prescribe(None).operation is Operation.STOP


def test_pause_during_a_start_leaves_only_that_leadership_to_the_operator() -> None:
    control = leader(Fault.PAUSED, active=False)
    control.next_operation(0.0, None)
    control.paused = True
    assert control.is_left_to_operator
    control.on_operation_finished(0.0, True)
    control.on_leadership(True)
    assert control.is_left_to_operator and control.is_steady, "its sequencer still runs"
    control.on_active(False)
    assert not control.is_left_to_operator


def test_stopped_conductor_is_unable_before_its_faults_are_updated() -> None:
    control = leader()
    control.stopped = True
    assert control.readiness is Readiness.UNABLE
