import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from flashblocks.builder.actions import (
    Action,
    BuildBaseFlashblockAction,
    BuildFlashblockAction,
    CancelJobAction,
    CancelReason,
    PublishAction,
    ScheduleTickAction,
)
from flashblocks.builder.core import EXTRA_DEADLINE_S_DEFAULT, BuilderCore, JobPhase
from flashblocks.builder.events import (
    BuildFailedEvent,
    CandidateBuiltEvent,
    FlashblockCommittedEvent,
    FlushEvent,
    GetPayloadEvent,
    PayloadAttributesEvent,
    TickEvent,
)
from flashblocks.builder.schedule import FlashblockTiming
from tests.support.state_machines import state_machine_test

A = b"\x04" * 8
B = b"\x05" * 8
T0 = 1_700_000_000


def drive(core: BuilderCore, actions: list[Action], now: float, until: float) -> list[Action]:
    """Act as the I/O layer: report candidates immediately and tick on request. Return all actions."""
    log = []
    pending = list(actions)
    wake = None
    while True:
        while pending:
            action = pending.pop(0)
            log.append(action)
            if isinstance(action, BuildBaseFlashblockAction):
                pending += core.step(CandidateBuiltEvent(action.payload_id, 0), now)
            elif isinstance(action, BuildFlashblockAction):
                pending += core.step(CandidateBuiltEvent(action.payload_id, action.index), now)
            elif isinstance(action, ScheduleTickAction):
                wake = action.at_s
            core.check_invariants()
        if wake is None or wake > until:
            return log
        now = max(now, wake)
        wake = None
        pending = core.step(TickEvent(), now)


def published_indices(log: list[Action]) -> list[int]:
    return [action.index for action in log if isinstance(action, PublishAction)]


def test_on_time_block_publishes_base_and_ten_flashblocks_at_their_triggers() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 2)
    assert published_indices(log) == list(range(11))
    assert all(action.late_s < 1e-6 for action in log if isinstance(action, PublishAction))
    builds = [action for action in log if isinstance(action, BuildFlashblockAction)]
    assert [(build.share, build.shares) for build in builds] == [(k, 10) for k in range(1, 11)]
    assert [build.last for build in builds] == [False] * 9 + [True]
    assert [round((build.due_s - T0) * 1000) for build in builds] == list(range(90, 2000, 200))
    assert core.phase is JobPhase.COMPLETE


def build_block(core: BuilderCore, began: int, late_s: float = 0.0, execution_s: float = 0.0, lag_s: int = 0) -> list:
    """Return when each flashblock was due, in ms, if it is published `late_s` after that."""
    name = began.to_bytes(8)
    core.step(PayloadAttributesEvent(name, T0 + began + 2 - lag_s), T0 + began)
    core.step(CandidateBuiltEvent(name, 0), T0 + began)
    due_ms = []
    while core.phase is JobPhase.BUILDING:
        due_s = core.triggers[core.used_triggers]
        due_ms.append(round((due_s - T0 - began) * 1000))
        core.step(CandidateBuiltEvent(name, core.index, execution_s), due_s + late_s)
        core.check_invariants()
    return due_ms


def test_starved_builder_builds_every_second_flashblock_until_the_stalls_end() -> None:
    core = BuilderCore(FlashblockTiming())
    assert build_block(core, 0, late_s=0.06) == [90, 290, 490, 890, 1290, 1690]
    assert build_block(core, 2) == list(range(90, 2000, 400))
    assert build_block(core, 8) == list(range(90, 2000, 200))


def test_large_flashblock_ends_the_starvation() -> None:
    core = BuilderCore(FlashblockTiming())
    build_block(core, 0, late_s=0.06)
    assert len(build_block(core, 2, late_s=0.06, execution_s=0.03)) == 10


@pytest.mark.parametrize(("late_s", "execution_s", "lag_s"), [(0.04, 0.0, 0), (0.15, 0.06, 0), (0.15, 0.0, 2)])
def test_jitter_execution_and_catching_up_are_not_starvation(late_s, execution_s, lag_s) -> None:
    core = BuilderCore(FlashblockTiming())
    for began in 0, 2, 4:
        build_block(core, began, late_s, execution_s, lag_s)
    assert len(build_block(core, 6)) == 10


def test_a_late_update_gets_fewer_and_larger_flashblocks() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0 + 1.2), T0 + 1.2, T0 + 2)
    builds = [action for action in log if isinstance(action, BuildFlashblockAction)]
    assert [(build.index, build.share, build.shares) for build in builds] == [(k, k, 4) for k in range(1, 5)]


def test_no_tx_pool_builds_the_base_flashblock_and_publishes_nothing() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0 + 2, no_tx_pool=True), T0), T0, T0 + 2)
    assert log == [BuildBaseFlashblockAction(A), ScheduleTickAction(T0 + 2 + EXTRA_DEADLINE_S_DEFAULT)]
    assert core.phase is JobPhase.COMPLETE


def test_unrequested_payload_is_cancelled_at_its_deadline() -> None:
    core = BuilderCore(FlashblockTiming(), extra_deadline_s=5)
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 2)
    assert core.step(TickEvent(), T0 + 6.9) == []
    assert core.step(TickEvent(), T0 + 7) == [CancelJobAction(A, CancelReason.DEADLINE, unpublished=False)]
    assert core.step(PayloadAttributesEvent(A, T0 + 2, followed_index=10), T0 + 8) == [], "the job does not restart"


def test_the_same_update_again_changes_nothing() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.5)
    before = (core.phase, core.index, core.triggers, core.used_triggers)
    assert core.step(PayloadAttributesEvent(A, T0 + 2), T0 + 0.5) == []
    assert (core.phase, core.index, core.triggers, core.used_triggers) == before


def test_a_new_update_cancels_the_running_job() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.5)
    actions = core.step(PayloadAttributesEvent(B, T0 + 2), T0 + 0.5)
    assert actions == [CancelJobAction(A, CancelReason.NEW_FCU, unpublished=True), BuildBaseFlashblockAction(B)]


def test_get_payload_stops_the_stream_for_good() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.5)
    assert core.step(GetPayloadEvent(B), T0 + 0.5) == []
    assert core.step(GetPayloadEvent(A), T0 + 0.5) == [CancelJobAction(A, CancelReason.RESOLVED, unpublished=True)]
    assert core.step(TickEvent(), T0 + 0.7) == []
    assert core.step(CandidateBuiltEvent(A, 3), T0 + 0.7) == []
    assert core.step(PayloadAttributesEvent(A, T0 + 2), T0 + 0.7) == []


def test_next_flashblock_starts_at_publication_and_is_published_at_its_trigger() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.07)
    assert (core.phase, core.index, core.has_candidate) == (JobPhase.BUILDING, 1, True)
    due = core.triggers[0]
    published, build, wake = core.step(TickEvent(), due + 0.001)
    assert isinstance(published, PublishAction)
    assert (published.index, round(published.late_s, 6), published.waited) == (1, 0.001, False)
    assert build == BuildFlashblockAction(A, 2, 2, 10, core.triggers[1], may_be_late=True)
    assert wake == ScheduleTickAction(core.triggers[1])


def test_better_candidates_change_nothing_until_the_trigger() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.01)
    for _ in range(3):
        assert core.step(CandidateBuiltEvent(A, 1), T0 + 0.05) == [ScheduleTickAction(core.triggers[0])]


def test_a_candidate_not_yet_due_is_suppressed_by_get_payload() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.07)
    assert core.step(GetPayloadEvent(A), T0 + 0.08) == [CancelJobAction(A, CancelReason.RESOLVED, unpublished=True)]


def test_new_leader_continues_after_the_followed_index() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0 + 2, followed_index=4), T0 + 1.0), T0 + 1.0, T0 + 2)
    builds = [action for action in log if isinstance(action, BuildFlashblockAction)]
    assert [build.index for build in builds] == [5, 6, 7, 8, 9, 10]
    assert [(build.share, build.shares) for build in builds] == [(share, 10) for share in range(5, 11)]
    assert published_indices(log) == [5, 6, 7, 8, 9, 10]


def test_foreign_commit_discards_the_candidate_and_advances_the_index() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.28)
    assert (core.has_candidate, core.index) == (True, 2)
    actions = core.step(FlashblockCommittedEvent(A, 5, foreign=True), T0 + 0.28)
    assert (core.has_candidate, core.index) == (False, 6)
    log = drive(core, actions, T0 + 0.28, T0 + 0.6)
    assert published_indices(log) == [6, 7]


def test_own_commit_changes_nothing() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2), T0), T0, T0 + 0.1)
    assert core.step(FlashblockCommittedEvent(A, 1, foreign=False), T0 + 0.11) == []
    assert core.step(FlashblockCommittedEvent(B, 1, foreign=True), T0 + 0.11) == []
    assert core.index == 2


def test_late_candidate_is_published_immediately_and_skipped_shares_carry_over() -> None:
    core = BuilderCore(FlashblockTiming())
    core.step(PayloadAttributesEvent(A, T0 + 2), T0)
    core.step(CandidateBuiltEvent(A, 0), T0 + 0.07)
    assert core.step(TickEvent(), T0 + 0.09) == []
    published, following, _ = core.step(CandidateBuiltEvent(A, 1), T0 + 0.6)
    assert isinstance(published, PublishAction)
    assert (round(published.late_s, 3), published.waited) == (0.51, True)
    # 290 and 490 ms are past; the next flashblock is due at 690 ms and has the share of the skipped two as well.
    assert isinstance(following, BuildFlashblockAction)
    assert (following.index, following.share, round(following.due_s - T0, 3)) == (2, 4, 0.69)


def test_failed_base_flashblock_ends_the_job_and_later_failure_skips_one_trigger() -> None:
    core = BuilderCore(FlashblockTiming())
    core.step(PayloadAttributesEvent(A, T0 + 2), T0)
    assert core.step(BuildFailedEvent(A, 0), T0 + 0.01) == [CancelJobAction(A, CancelReason.ERROR, unpublished=True)]
    core.step(PayloadAttributesEvent(B, T0 + 2), T0)
    core.step(CandidateBuiltEvent(B, 0), T0 + 0.07)
    assert core.step(BuildFailedEvent(B, 1), T0 + 0.08) == [ScheduleTickAction(core.triggers[0])]
    again, wake = core.step(TickEvent(), T0 + 0.091)
    assert again == BuildFlashblockAction(B, 1, 2, 10, core.triggers[1], may_be_late=True)
    assert wake == ScheduleTickAction(core.triggers[1])


class RandomEventsMachine(RuleBasedStateMachine):
    """Under any order of events, a payload's indices are published once each and without gaps."""

    def __init__(self) -> None:
        super().__init__()
        self.core = BuilderCore(FlashblockTiming())
        self.now = float(T0)
        self.next: dict[bytes, int] = {}
        self.stopped: set[bytes] = set()

    def check_actions(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, PublishAction):
                assert action.payload_id not in self.stopped
                assert action.index == self.next.get(action.payload_id, 0)
                self.next[action.payload_id] = action.index + 1
            if isinstance(action, CancelJobAction) and action.reason is CancelReason.RESOLVED:
                self.stopped.add(action.payload_id)

    @rule(which=st.sampled_from([A, B]), late=st.floats(0, 2.5), no_tx_pool=st.booleans())
    def update(self, which: bytes, late: float, no_tx_pool: bool) -> None:
        followed = self.next.get(which)
        last = None if not followed else followed - 1
        self.check_actions(
            self.core.step(PayloadAttributesEvent(which, int(self.now + 2 - late), no_tx_pool, last), self.now)
        )

    @rule(took=st.floats(0, 0.6))
    def built(self, took: float) -> None:
        self.now += took
        self.check_actions(self.core.step(CandidateBuiltEvent(self.core.payload_id, self.core.index), self.now))

    @rule()
    def failed(self) -> None:
        self.check_actions(self.core.step(BuildFailedEvent(self.core.payload_id, self.core.index), self.now))

    @rule(wait=st.floats(0, 0.5))
    def tick(self, wait: float) -> None:
        self.now += wait
        self.check_actions(self.core.step(TickEvent(), self.now))

    @rule(ahead=st.integers(0, 3))
    def foreign(self, ahead: int) -> None:
        if self.core.payload_id:
            index = self.next.get(self.core.payload_id, 0) + ahead
            self.next[self.core.payload_id] = index + 1
            self.check_actions(
                self.core.step(FlashblockCommittedEvent(self.core.payload_id, index, foreign=True), self.now)
            )

    @rule()
    def get_payload(self) -> None:
        self.check_actions(self.core.step(GetPayloadEvent(self.core.payload_id), self.now))

    @invariant()
    def invariants_hold(self) -> None:
        self.core.check_invariants()


test_random_events = state_machine_test(RandomEventsMachine, examples=60, steps=40)


def test_single_flashblock_block_is_published_once() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(
        core, core.step(PayloadAttributesEvent(A, T0 + 0.4, single_flashblock=True), T0 + 0.2), T0 + 0.2, T0 + 1
    )
    assert published_indices(log) == [0]
    builds = [action for action in log if isinstance(action, BuildFlashblockAction)]
    assert [(build.index, build.share, build.shares, build.last) for build in builds] == [(0, 1, 1, True)]
    assert round((builds[0].due_s - T0) * 1000) == 290
    assert core.phase is JobPhase.COMPLETE


def test_late_single_flashblock_block_is_built_immediately() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0 + 0.4, single_flashblock=True), T0 + 3), T0 + 3, T0 + 3)
    assert published_indices(log) == [0]


def test_foreign_single_flashblock_block_completes_the_job() -> None:
    for event in (
        PayloadAttributesEvent(A, T0 + 0.4, followed_index=0, single_flashblock=True),
        PayloadAttributesEvent(A, T0 + 0.4, single_flashblock=True),
    ):
        core = BuilderCore(FlashblockTiming())
        core.step(event, T0 + 0.2)
        if event.followed_index is None:
            core.step(CandidateBuiltEvent(A, 0), T0 + 0.2)
            core.step(FlashblockCommittedEvent(A, 0, foreign=True), T0 + 0.25)
        assert core.phase is JobPhase.COMPLETE
        core.check_invariants()


@pytest.mark.parametrize(("followed", "due_s"), [(3, 98.85), (4, 98.97)])
def test_takeover_publishes_missed_flashblock_immediately_or_keeps_the_cadence(followed, due_s) -> None:
    core = BuilderCore(FlashblockTiming(send_offset_ms=-30))
    build, _ = core.step(PayloadAttributesEvent(b"payload!", 100.0, False, followed, False), 98.85)
    assert (build.index, build.due_s, build.shares) == (followed + 1, pytest.approx(due_s), 10)


def test_flush_publishes_one_flashblock_early_with_the_whole_budget() -> None:
    core = BuilderCore(FlashblockTiming())
    drive(core, core.step(PayloadAttributesEvent(A, T0 + 2, False, None, False), T0), T0, T0)
    log = drive(core, core.step(FlushEvent(), T0 + 0.01), T0 + 0.01, T0 + 0.01)
    assert (log[0].index, log[0].share) == (1, log[0].shares)
    assert [action.index for action in log if isinstance(action, PublishAction)] == [1]
    assert core.step(FlushEvent(), T0 + 0.02) == [], "repeated flushes would leave the rest of the block silent"


def test_block_on_demand_is_published_at_once_as_one_flashblock_with_the_whole_budget() -> None:
    core = BuilderCore(FlashblockTiming())
    log = drive(core, core.step(PayloadAttributesEvent(A, T0, single_flashblock=True, on_demand=True), T0), T0, T0)
    assert [(each.share, each.last) for each in log if isinstance(each, BuildFlashblockAction)] == [(1, False)]
    assert [action.index for action in log if isinstance(action, PublishAction)] == [0]
    assert core.phase is JobPhase.COMPLETE
