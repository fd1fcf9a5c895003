"""Tests of the control table: each row, the loop around it, and failover transcripts."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.conductor.control_table import (
    HAND_BACK_S_MIN,
    RECOVERY_WAIT_S_MAX,
    RETRY_S_FIRST,
    RETRY_S_MAX,
    START_FAILURES_MAX,
    TRANSFER_COOLDOWN_S,
    ControlFlags,
    ControlState,
    Operation,
    PlannedOperation,
    decide,
)
from flashblocks.conductor.health import READINESS_BY_REASON, Health, Readiness, UnhealthyReason
from flashblocks.conductor.successors import Successor

F = False
T = True
ROWS = [
    # leader, healthy, active, other flags, expected operation
    (F, F, F, {}, Operation.NOTHING),
    (F, F, F, {"has_successor": T}, Operation.NOTHING),
    (F, F, T, {}, Operation.STOP),
    (F, T, F, {}, Operation.NOTHING),
    (F, T, T, {}, Operation.STOP),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED}, Operation.START),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.ROLLUP_BOOST_PARTIAL}, Operation.START),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.ROLLUP_BOOST_PARTIAL, "has_successor": T}, Operation.TRANSFER),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.CONNECTION_DOWN}, Operation.WAIT),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.CONNECTION_DOWN, "has_successor": T}, Operation.TRANSFER),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.STARTING}, Operation.WAIT),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.STARTING, "has_successor": T}, Operation.TRANSFER),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.OTHER_FORKS}, Operation.WAIT),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED, "claimed": F}, Operation.WAIT),
    (T, F, F, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED, "start_failed": T}, Operation.START),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED, "recovering": T}, Operation.WAIT),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED, "recovering": T, "has_successor": T}, Operation.WAIT),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.CHAIN_STALLED, "has_successor": T}, Operation.STOP_AND_TRANSFER),
    (
        T,
        F,
        T,
        {"unhealthy_reason": UnhealthyReason.CONNECTION_DOWN, "recovering": T, "has_successor": T},
        Operation.STOP_AND_TRANSFER,
    ),
    (
        T,
        F,
        T,
        {"unhealthy_reason": UnhealthyReason.ROLLUP_BOOST_PARTIAL, "recovering": T, "has_successor": T},
        Operation.STOP_AND_TRANSFER,
    ),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.ROLLUP_BOOST_UNHEALTHY}, Operation.WAIT),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.NO_PROGRESS, "has_successor": T}, Operation.STOP_AND_TRANSFER),
    (T, F, T, {"unhealthy_reason": UnhealthyReason.OTHER_FORKS}, Operation.STOP),
    (T, T, F, {}, Operation.START),
    (T, T, F, {"has_successor": T}, Operation.START),
    (T, T, F, {"claimed": F}, Operation.WAIT),
    (T, T, F, {"start_failed": T}, Operation.START),
    (T, T, F, {"start_failed": T, "has_successor": T}, Operation.TRANSFER),
    (T, T, T, {}, Operation.NOTHING),
    (T, T, T, {"has_successor": T}, Operation.NOTHING),
]


@pytest.mark.parametrize(("leader", "healthy", "active", "more", "action"), ROWS)
def test_every_row_of_the_table(leader, healthy, active, more, action) -> None:
    assert decide(ControlFlags(leader=leader, healthy=healthy, active=active, **more)) is action


def health(reason: UnhealthyReason = UnhealthyReason.NONE) -> Health:
    return Health(reason, READINESS_BY_REASON[reason])


READY = Successor("b", Readiness.READY, 10, 0)
NO_BUILDER = Successor("b", Readiness.WITHOUT_BUILDER, 10, 0)
UNREPORTED = Successor("b", Readiness.UNKNOWN, -1, 0)


def leader(reason: UnhealthyReason = UnhealthyReason.NONE, active: bool = True) -> ControlState:
    control = ControlState()
    control.on_health(health(reason))
    control.on_leadership(True)
    control.on_claimed()
    control.on_active(active)
    return control


def test_runs_one_operation_at_a_time() -> None:
    control = leader(active=False)
    assert control.next_operation(0.0, []) == PlannedOperation(Operation.START)
    control.on_leadership(False)
    assert control.next_operation(0.1, []) is None
    control.on_operation_finished(0.2, ok=True)
    assert control.next_operation(0.2, []) == PlannedOperation(Operation.STOP), (
        "the start succeeded after leadership was gone"
    )


def test_paused_conductor_does_nothing_and_reports_unable() -> None:
    control = ControlState(paused=True)
    control.on_health(health())
    control.on_leadership(True)
    control.on_claimed()
    assert control.next_operation(0.0, []) is None
    assert control.readiness is Readiness.UNABLE
    control.paused = False
    assert control.readiness is Readiness.READY
    assert control.next_operation(0.0, []) == PlannedOperation(Operation.START)


def test_paused_conductor_transfers_leadership_it_receives() -> None:
    control = ControlState(paused=True)
    control.on_health(health())
    control.on_leadership(True)
    assert control.next_operation(0.0, [Successor("b", Readiness.UNABLE, 10, 0)]) is None, "the successor is paused too"
    assert control.next_operation(0.1, [READY]) == PlannedOperation(Operation.TRANSFER, "b")
    control.on_operation_finished(0.2, ok=True)
    assert control.next_operation(0.3, [READY]) is None


def test_leader_paused_after_start_keeps_leadership() -> None:
    control = leader(active=False)
    assert control.next_operation(0.0, [READY]) == PlannedOperation(Operation.START)
    control.on_operation_finished(0.1, ok=True)
    control.paused = True
    control.on_active(False)  # stopped by the operator
    assert control.next_operation(1.0, [READY]) is None


def test_stopped_conductor_only_transfers_leadership() -> None:
    control = leader(active=False)
    control.stopped = True
    assert control.next_operation(0.0, []) is None
    assert control.next_operation(0.0, [READY]) == PlannedOperation(Operation.TRANSFER, "b")


def test_no_start_before_claim_is_committed() -> None:
    control = ControlState()
    control.on_health(health())
    control.on_leadership(True)
    assert control.next_operation(0.0, []) is None
    control.on_claimed()
    assert control.next_operation(0.0, []) == PlannedOperation(Operation.START)


def test_new_leadership_needs_new_claim() -> None:
    control = leader(active=False)
    control.on_leadership(False)
    control.on_leadership(True)
    assert control.next_operation(0.0, []) is None


def test_failed_starts_back_off_then_transfer_leadership() -> None:
    control = leader(active=False)
    now = 0.0
    for _ in range(START_FAILURES_MAX):
        assert control.next_operation(now, [UNREPORTED]) == PlannedOperation(Operation.START)
        control.on_operation_finished(now, ok=False)
        assert control.next_operation(now + 0.01, [UNREPORTED]) is None
        now += RETRY_S_MAX
    assert control.next_operation(now, [UNREPORTED]) == PlannedOperation(Operation.TRANSFER, "b")


def test_timed_out_start_transfers_leadership_if_a_successor_exists() -> None:
    control = leader(active=False)
    assert control.next_operation(0.0, [UNREPORTED]) == PlannedOperation(Operation.START)
    control.on_operation_finished(0.5, ok=False, timed_out=True)
    assert control.next_operation(0.5 + RETRY_S_FIRST, [UNREPORTED]) == PlannedOperation(Operation.TRANSFER, "b")
    without_peers = leader(active=False)
    without_peers.next_operation(0.0, [])
    without_peers.on_operation_finished(0.5, ok=False, timed_out=True)
    assert without_peers.next_operation(0.5 + RETRY_S_FIRST, []) == PlannedOperation(Operation.START)


def test_keeps_leadership_regained_during_transfer() -> None:
    control = leader(UnhealthyReason.CONNECTION_DOWN)
    assert control.next_operation(0.0, [READY]) == PlannedOperation(Operation.STOP_AND_TRANSFER, "b")
    control.on_leadership(False)
    control.on_leadership(True)
    control.on_operation_finished(0.1, ok=True)
    assert control.leader


def test_backoff_has_cap_and_jitter() -> None:
    control = leader(active=False)
    now = 0.0
    for _ in range(12):
        assert control.next_operation(now, []) is not None
        control.on_operation_finished(now, ok=False, jitter=1.0)
        assert control.next_operation(now + 0.01, []) is None
        now += RETRY_S_MAX
    assert control.next_operation(now, []) is not None
    control.on_operation_finished(now, ok=False, jitter=0.0)
    assert control.next_operation(now + RETRY_S_MAX / 2, []) is not None


def test_health_change_cancels_backoff() -> None:
    control = leader(active=False)
    control.next_operation(0.0, [])
    control.on_operation_finished(0.0, ok=False)
    assert control.next_operation(0.001, []) is None
    control.on_health(health(UnhealthyReason.ROLLUP_BOOST_PARTIAL))
    assert control.next_operation(0.001, [READY]) == PlannedOperation(Operation.TRANSFER, "b")


@pytest.mark.parametrize(
    ("reason", "successor", "transfers"),
    [
        (UnhealthyReason.ROLLUP_BOOST_PARTIAL, READY, True),
        (UnhealthyReason.ROLLUP_BOOST_PARTIAL, NO_BUILDER, False),
        (UnhealthyReason.ROLLUP_BOOST_PARTIAL, UNREPORTED, False),
        (UnhealthyReason.ROLLUP_BOOST_UNHEALTHY, NO_BUILDER, True),
        (UnhealthyReason.ROLLUP_BOOST_UNHEALTHY, UNREPORTED, True),
        (UnhealthyReason.CONNECTION_DOWN, UNREPORTED, True),
        (UnhealthyReason.LAGGING, UNREPORTED, True),
        (UnhealthyReason.NONE, READY, False),
    ],
)
def test_transfers_only_to_readier_voter(reason, successor, transfers) -> None:
    planned = leader(reason).next_operation(0.0, [successor])
    assert (planned == PlannedOperation(Operation.STOP_AND_TRANSFER, "b")) is transfers


def test_cooldown_prevents_leadership_flapping_on_stale_reports() -> None:
    control = leader(UnhealthyReason.ROLLUP_BOOST_PARTIAL)
    assert control.next_operation(0.0, [READY]) == PlannedOperation(Operation.STOP_AND_TRANSFER, "b")
    control.on_active(False)
    control.on_operation_finished(0.01, ok=True)
    control.on_leadership(False)
    control.on_leadership(True)
    control.on_claimed()
    assert control.next_operation(0.02, [READY]) == PlannedOperation(Operation.START)
    control.on_operation_finished(0.03, ok=True)
    assert control.next_operation(TRANSFER_COOLDOWN_S - 0.1, [READY]) is None
    assert control.next_operation(TRANSFER_COOLDOWN_S + 0.1, [READY]) == PlannedOperation(
        Operation.STOP_AND_TRANSFER, "b"
    )


def test_leader_that_can_build_does_not_hand_back_to_a_predecessor_that_has_just_claimed() -> None:
    able, unable = leader(UnhealthyReason.ROLLUP_BOOST_PARTIAL), leader(UnhealthyReason.CONNECTION_DOWN)
    for control in (able, unable):
        control.on_other_claim(0.0, "b")
        control.on_commit()
    hand_back = PlannedOperation(Operation.STOP_AND_TRANSFER, "b")
    assert (able.next_operation(0.1, [READY]), unable.next_operation(0.1, [READY])) == (None, hand_back)
    assert able.next_operation(HAND_BACK_S_MIN, [READY]) == hand_back


def test_failed_transfer_target_is_skipped_during_cooldown() -> None:
    control = leader(UnhealthyReason.CONNECTION_DOWN)
    other = Successor("c", Readiness.UNKNOWN, 3, 0)
    assert control.next_operation(0.0, [READY, other]) == PlannedOperation(Operation.STOP_AND_TRANSFER, "b")
    control.on_operation_finished(0.1, ok=False)
    assert control.next_operation(0.5, [READY, other]) == PlannedOperation(Operation.STOP_AND_TRANSFER, "c")


def test_stalled_chain_gets_bounded_recovery_time() -> None:
    control = leader(UnhealthyReason.CHAIN_STALLED, active=False)
    assert control.next_operation(0.0, [READY]) == PlannedOperation(Operation.START), (
        "a leader must start even on a stalled chain"
    )
    control.on_operation_finished(0.1, ok=True)
    assert control.next_operation(RECOVERY_WAIT_S_MAX, [READY]) is None
    assert control.next_operation(RECOVERY_WAIT_S_MAX + 0.2, [READY]) == PlannedOperation(
        Operation.STOP_AND_TRANSFER, "b"
    )


def test_unhealthy_leader_without_successor_keeps_sequencing() -> None:
    control = leader(UnhealthyReason.ROLLUP_BOOST_PARTIAL)
    assert control.next_operation(0.0, []) is None
    assert control.active


TRANSCRIPTS = {
    "this node is elected after the leader's conductor dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        health NONE               -
    """,
    "the op-node of the leader dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        health CONNECTION_DOWN    stop sequencer and transfer leadership b
        active off                -
        done                      -
        leadership off            -
        health NONE               -
    """,
    "the builder of the leader dies": """
        leadership on             -
        claimed                   start sequencer
        done                      -
        health ROLLUP_BOOST_PARTIAL   stop sequencer and transfer leadership b
        active off                -
        done                      -
        leadership off            -
    """,
    "leadership is transferred to a node that is not ready": """
        health ROLLUP_BOOST_UNHEALTHY  -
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
        health NO_PROGRESS        stop sequencer and transfer leadership b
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
    control.on_health(health())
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
            case ["health", reason]:
                control.on_health(health(UnhealthyReason[reason]))
            case ["wait", seconds]:
                now += float(seconds)
        planned = control.next_operation(now, [READY])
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

    @rule(reason=st.sampled_from(UnhealthyReason))
    def health(self, reason: UnhealthyReason) -> None:
        self.control.on_health(health(reason))

    @rule(active=st.booleans())
    def active(self, active: bool) -> None:
        self.control.on_active(active)

    @rule(seconds=st.sampled_from([0.0, 0.01, 0.3, 6.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @precondition(lambda self: self.control.in_progress is None)
    @rule(readiness=st.sampled_from(Readiness), known=st.booleans())
    def step(self, readiness: Readiness, known: bool) -> None:
        planned = self.control.next_operation(self.now, [Successor("b", readiness, 1, 0)] if known else [])
        if planned is None:
            return
        if planned.operation is Operation.START:
            assert self.control.leader and self.control.claimed and not self.control.active
        elif planned.operation is Operation.STOP:
            assert self.control.active
            assert not self.control.leader or self.control.health.unhealthy_reason is UnhealthyReason.OTHER_FORKS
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


ControlStateInAnyOrder.TestCase.settings = settings(max_examples=80, stateful_step_count=40, deadline=None)
TestControlStateInAnyOrder = ControlStateInAnyOrder.TestCase


@pytest.mark.parametrize("paused", [False, True])
@pytest.mark.parametrize("reason", UnhealthyReason)
@pytest.mark.parametrize("leader", [False, True])
@pytest.mark.parametrize("active", [False, True])
def test_steady_state_yields_no_operation(leader: bool, active: bool, reason: UnhealthyReason, paused: bool) -> None:
    control = ControlState(paused)
    control.on_leadership(leader)
    control.on_active(active)
    control.on_health(Health(reason, Readiness.UNKNOWN))
    assert not control.is_steady or control.next_operation(0.0, [Successor("b", Readiness.READY, 1, 0)]) is None
