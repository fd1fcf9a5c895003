import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.op_node.actions import (
    CancelStepAction,
    CheckLeaderAction,
    CommitPayloadAction,
    FetchPayloadAction,
    ImportPayloadAction,
    InsertPayloadAction,
    LogUncommittedAction,
    LookUpBlockHashAction,
    PollHeadAction,
    QueryOpenBlockAction,
    ReadRewindTargetAction,
    RefreshHeadAction,
    RespondAction,
    RewindAction,
    ScheduleTickAction,
    SealBlockAction,
    StartBuildAction,
)
from flashblocks.op_node.core import HEAD_REFRESH_RETRY_S, STOP_S_MAX, OpNodeCore
from flashblocks.op_node.driver import NoOpenBlock
from flashblocks.op_node.events import (
    DepositsDroppedEvent,
    DepositsForcedEvent,
    HeadInvalidatedEvent,
    LeaderOverriddenEvent,
    PayloadReceivedEvent,
    RequestFailedEvent,
    RequestSucceededEvent,
    RewindEvent,
    StartRequestedEvent,
    StopRequestedEvent,
    TickEvent,
)
from flashblocks.op_node.payload_queue import PayloadDisposition
from flashblocks.op_node.references import block_ref_from_payload
from flashblocks.op_node.rewinds import RESEND_AFTER_S, REWIND_S_MAX
from flashblocks.wire.payload_id import payload_id
from tests.op_node.chain import CONFIG, GENESIS, L1, deposit, envelope
from tests.op_node.core_harness import NOW, CoreHarness, blocks, following_harness, payload_on
from tests.support.state_machines import state_machine_test


def sequencing_harness():
    """Return a harness whose sequencer has started, and its open-block query."""
    harness = following_harness()
    (leader_check,) = harness.dispatch(StartRequestedEvent(1, GENESIS.hash))
    result, query = harness.dispatch(RequestSucceededEvent(leader_check, True))
    assert result == RespondAction(1) and isinstance(query, QueryOpenBlockAction)
    return harness, query


def committing_harness():
    """Return a harness that is about to commit its first payload, and the commit action."""
    harness, query = sequencing_harness()
    (build,) = harness.dispatch(RequestSucceededEvent(query))
    assert harness.dispatch(RequestSucceededEvent(build, b"\4" * 8)) == []
    (seal,) = harness.wait()
    (commit,) = harness.dispatch(RequestSucceededEvent(seal, envelope(build.head, build.attributes)))
    assert isinstance(commit, CommitPayloadAction)
    return harness, commit


def test_head_refresh_is_retried_until_head_is_known():
    harness = CoreHarness()
    (refresh,) = harness.dispatch(HeadInvalidatedEvent())
    assert harness.dispatch(PayloadReceivedEvent(blocks(1)[0], 7)) == [], (
        "the payload waits for the head refresh in flight"
    )
    rejected, refresh = harness.dispatch(RequestFailedEvent(refresh, "connection refused"))
    assert rejected == RespondAction(7, "the engine's head is not known yet") and refresh == RefreshHeadAction()
    assert harness.dispatch(RequestFailedEvent(refresh, "connection refused")) == []
    assert harness.wake_at == harness.now + HEAD_REFRESH_RETRY_S
    (refresh,) = harness.wait()
    assert (
        harness.dispatch(RequestSucceededEvent(refresh, (GENESIS, None, None))) == [] and harness.core.head == GENESIS
    )


def test_payloads_are_imported_in_order_and_gaps_are_fetched():
    harness, (one, two, three) = following_harness(), blocks(3)
    ahead, fetch = harness.dispatch(PayloadReceivedEvent(three, 3))
    assert ahead == RespondAction(3, disposition=PayloadDisposition.QUEUED) and fetch == FetchPayloadAction(1)
    (first,) = harness.dispatch(PayloadReceivedEvent(one, 1))
    assert harness.dispatch(RequestSucceededEvent(fetch, one)) == [], "one import at a time"
    result, fetch = harness.complete_insert(first)
    assert result == RespondAction(1, disposition=PayloadDisposition.NEXT) and fetch == FetchPayloadAction(2)
    (second,) = harness.dispatch(RequestSucceededEvent(fetch, two))
    (third,) = harness.complete_insert(second)
    assert third.received.envelope == three
    assert harness.complete_insert(third) == [] and harness.core.head.number == 3


def test_failed_fetch_is_retried_only_on_new_payload():
    harness, (_, two, three) = following_harness(), blocks(3)
    _, fetch = harness.dispatch(PayloadReceivedEvent(three, 1))
    assert harness.dispatch(RequestFailedEvent(fetch, "no peer has the block")) == [] and harness.wake_at is None
    assert harness.dispatch(PayloadReceivedEvent(two, 2))[1:] == [FetchPayloadAction(1)]


def test_failed_import_is_reported_and_head_is_refreshed():
    harness = following_harness()
    (first,) = harness.dispatch(PayloadReceivedEvent(blocks(1)[0], 1))
    assert harness.dispatch(RequestFailedEvent(first, "newPayload: INVALID")) == [
        RespondAction(1, "newPayload: INVALID"),
        RefreshHeadAction(),
    ]


@pytest.mark.parametrize("is_canonical", [True, False])
def test_payload_below_restored_head_is_looked_up(is_canonical):
    harness, (one, two) = CoreHarness(), blocks(2)
    (refresh,) = harness.dispatch(HeadInvalidatedEvent())
    harness.dispatch(RequestSucceededEvent(refresh, (block_ref_from_payload(two.payload), None, None)))
    (look_up,) = harness.dispatch(PayloadReceivedEvent(one, 1))
    assert isinstance(look_up, LookUpBlockHashAction)
    (then,) = harness.dispatch(RequestSucceededEvent(look_up, one.payload.block_hash if is_canonical else b"\7" * 32))
    assert then == (
        RespondAction(1, disposition=PayloadDisposition.KNOWN)
        if is_canonical
        else ImportPayloadAction(look_up.received, PayloadDisposition.REPLACES)
    )


def test_build_waits_for_import_in_flight_and_builds_on_it():
    harness, query = sequencing_harness()
    one = blocks(1)[0]
    (first,) = harness.dispatch(PayloadReceivedEvent(one, 2))
    assert harness.dispatch(RequestSucceededEvent(query)) == []
    _, query = harness.complete_insert(first)
    assert isinstance(query, QueryOpenBlockAction), "the block restarts because the head changed"
    harness.now += 5
    (build,) = harness.dispatch(RequestSucceededEvent(query))
    assert build.head.hash == one.payload.block_hash


def test_syncing_engine_triggers_head_refresh_before_retry():
    harness, query = sequencing_harness()
    (build,) = harness.dispatch(RequestSucceededEvent(query))
    assert harness.dispatch(RequestFailedEvent(build, "SYNCING", rejected=True, syncing=True)) == [RefreshHeadAction()]


@pytest.mark.parametrize(("is_leader", "text"), [(False, "not the leader"), (None, "leader check failed: timeout")])
def test_start_is_rejected_when_not_leader(is_leader, text):
    harness = following_harness()
    (leader_check,) = harness.dispatch(StartRequestedEvent(1, GENESIS.hash))
    assert isinstance(leader_check, CheckLeaderAction)
    (response,) = harness.dispatch(
        RequestFailedEvent(leader_check, "timeout")
        if is_leader is None
        else RequestSucceededEvent(leader_check, is_leader)
    )
    assert text in response.error and not harness.core.driver.active


def test_stop_waits_for_insert_in_flight():
    harness, commit = committing_harness()
    assert harness.dispatch(StopRequestedEvent(2)) == [] and harness.dispatch(StopRequestedEvent(3)) == []
    (insert,) = harness.dispatch(RequestSucceededEvent(commit))
    assert harness.complete_insert(insert) == [RespondAction(2), RespondAction(3)] and harness.core.head.number == 1
    assert harness.dispatch(StopRequestedEvent(4)) == [RespondAction(4, "sequencer not running")]


def test_stop_abandons_hung_commit():
    harness, commit = committing_harness()
    harness.dispatch(StopRequestedEvent(2))
    assert harness.wake_at == harness.now + STOP_S_MAX
    assert harness.wait() == [CancelStepAction(), RespondAction(2)]
    assert harness.dispatch(RequestSucceededEvent(commit)) == [], "a late result is ignored"


def test_leader_override_ignores_conductor_except_for_prefix_mismatch():
    harness = following_harness()
    harness.dispatch(LeaderOverriddenEvent())
    result, query = harness.dispatch(StartRequestedEvent(1, GENESIS.hash))
    assert result == RespondAction(1)
    (build,) = harness.dispatch(RequestFailedEvent(query, "connection refused"))
    harness.dispatch(RequestSucceededEvent(build, b"\4" * 8))
    (seal,) = harness.wait()
    built = envelope(build.head, build.attributes)
    (commit,) = harness.dispatch(RequestSucceededEvent(seal, built))
    (seal,) = harness.dispatch(RequestFailedEvent(commit, "prefix mismatch: x", rejected=True))
    (commit,) = harness.dispatch(RequestSucceededEvent(seal, built))
    note, insert = harness.dispatch(RequestFailedEvent(commit, "timeout"))
    assert note == LogUncommittedAction(1, "timeout") and isinstance(insert, InsertPayloadAction)


def test_sequencer_starts_automatically_without_conductor():
    harness = CoreHarness(auto_start=True)
    (refresh,) = harness.dispatch(HeadInvalidatedEvent())
    (query,) = harness.dispatch(RequestSucceededEvent(refresh, (GENESIS, None, None)))
    assert isinstance(query, QueryOpenBlockAction)


class OpNodeMachine(RuleBasedStateMachine):
    """Random calls and outcomes.

    At most one engine request and one step are in flight; each caller gets one response.
    """

    CHAIN = blocks(6)
    FORK = blocks(3, b"x")

    def __init__(self):
        super().__init__()
        self.core = OpNodeCore(CONFIG, L1)
        self.now = NOW
        self.tokens = 0
        self.in_flight = []
        self.waiting = set()
        self.wake_at = None
        self.dispatch(HeadInvalidatedEvent())

    def dispatch(self, event):
        self.wake_at = None
        for action in self.core.step(event, self.now):
            if isinstance(action, ScheduleTickAction):
                assert action.at_s > self.now, "a tick that is due immediately would loop forever"
                self.wake_at = action.at_s
            elif isinstance(action, RespondAction):
                self.waiting.remove(action.token)
            elif isinstance(action, CancelStepAction):
                (step,) = (one for one in self.in_flight if hasattr(one, "job"))
                self.in_flight.remove(step)
            elif not isinstance(action, LogUncommittedAction):
                self.in_flight.append(action)

    def call(self, kind, *arguments):
        self.tokens += 1
        self.waiting.add(self.tokens)
        self.dispatch(kind(*arguments, self.tokens) if kind is PayloadReceivedEvent else kind(self.tokens, *arguments))

    @rule(one=st.sampled_from([*CHAIN, *FORK]))
    def payload(self, one):
        self.call(PayloadReceivedEvent, one)

    @precondition(lambda self: self.core.head is not None)
    @rule()
    def start(self):
        self.call(StartRequestedEvent, self.core.head.hash)

    @rule()
    def stop(self):
        self.call(StopRequestedEvent)

    @rule()
    def rewind(self):
        self.call(RewindEvent, 0, GENESIS.hash)

    @rule()
    def invalidate_head(self):
        self.dispatch(HeadInvalidatedEvent())

    @precondition(lambda self: self.wake_at is not None)
    @rule()
    def wake(self):
        self.now = self.wake_at
        self.dispatch(TickEvent())

    @precondition(lambda self: self.in_flight)
    @rule(which=st.integers(0, 9), done=st.sampled_from([True, True, True, False]), rejected=st.booleans())
    def finish_request(self, which, done, rejected):
        request = self.in_flight.pop(which % len(self.in_flight))
        self.now += 0.01
        self.dispatch(
            RequestSucceededEvent(request, self._result_for(request))
            if done
            else RequestFailedEvent(request, "x", rejected, syncing=rejected)
        )

    def _result_for(self, request):
        match request:
            case CheckLeaderAction():
                return True
            case StartBuildAction(_, head, attributes):
                self.building = request
                return payload_id(head.hash, attributes)
            case SealBlockAction():
                return envelope(self.building.head, self.building.attributes)
            case InsertPayloadAction(_, built) | ImportPayloadAction(PayloadReceivedEvent(built)):
                return block_ref_from_payload(built.payload)
            case ReadRewindTargetAction() | RewindAction() | PollHeadAction():
                return GENESIS
            case RefreshHeadAction():
                return self.core.head or GENESIS, None, None
            case FetchPayloadAction(number):
                return self.CHAIN[number - 1] if number <= len(self.CHAIN) else payload_on(self.core.head)
        return None

    @invariant()
    def invariants_hold(self):
        self.core.check()
        engine_requests = [
            one
            for one in self.in_flight
            if isinstance(
                one,
                RefreshHeadAction
                | ReadRewindTargetAction
                | RewindAction
                | PollHeadAction
                | LookUpBlockHashAction
                | ImportPayloadAction
                | StartBuildAction
                | InsertPayloadAction,
            )
        ]
        assert len(engine_requests) <= 1
        assert sum(hasattr(one, "job") for one in self.in_flight) <= 1

    def teardown(self):
        """Check that every caller gets a response once all requests have finished."""
        for _ in range(200):
            if not self.waiting:
                return
            if self.in_flight:
                self.finish_request(0, True, False)
            else:
                self.wake()
        raise AssertionError(f"callers without a response: {self.waiting}")


test_op_node_machine = state_machine_test(OpNodeMachine, examples=50, steps=50)


def test_build_restarts_in_conductors_era_after_rewind():
    harness, commit = committing_harness()
    first = block_ref_from_payload(commit.envelope.payload)
    (insert,) = harness.dispatch(RequestSucceededEvent(commit))
    assert harness.dispatch(RewindEvent(9, 0, GENESIS.hash)) == [], "only one engine request is in flight at a time"
    rewind = harness.read_target(harness.complete_insert(insert))
    assert rewind == RewindAction(GENESIS)
    assert harness.core.head == first
    result, query = harness.dispatch(RequestSucceededEvent(rewind, GENESIS))
    assert result == RespondAction(9) and harness.core.head == GENESIS
    (build,) = harness.dispatch(RequestSucceededEvent(query, NoOpenBlock(3)))
    assert (build.head, build.attributes.era) == (GENESIS, 3)


def test_rewind_cancels_step_in_flight_even_if_head_is_unchanged():
    harness, commit = committing_harness()
    rewind = harness.read_target(harness.dispatch(RewindEvent(9, 0, GENESIS.hash)))
    dropped, result, query = harness.dispatch(RequestSucceededEvent(rewind, GENESIS))
    assert (dropped, result) == (CancelStepAction(), RespondAction(9)) and isinstance(query, QueryOpenBlockAction)
    assert harness.dispatch(RequestSucceededEvent(commit)) == [], "the result of the cancelled step is ignored"


def test_rewind_fails_if_engine_has_different_block():
    harness = following_harness()
    (read,) = harness.dispatch(RewindEvent(9, 0, b"\5" * 32))
    error = "the engine has a different block at height 0"
    assert harness.dispatch(RequestSucceededEvent(read, GENESIS)) == [RespondAction(9, error)]


def test_rewind_fails_if_engine_rejects_it():
    harness = following_harness()
    rewind = harness.read_target(harness.dispatch(RewindEvent(9, 0, GENESIS.hash)))
    assert harness.dispatch(RequestFailedEvent(rewind, "INVALID", rejected=True)) == [RespondAction(9, "INVALID")]


def test_timeout_before_the_rewind_is_sent_is_not_waited_out():
    harness = following_harness()
    (read,) = harness.dispatch(RewindEvent(9, 0, GENESIS.hash))
    harness.now += 1.0
    assert harness.dispatch(RequestFailedEvent(read, "no response (13)", rejected=True)) == []
    assert harness.read_target(harness.wait()) == RewindAction(GENESIS)


def test_forced_deposits_are_dropped_on_request_and_by_a_rewind():
    harness = following_harness()
    forced = harness.core.driver.forced
    harness.dispatch(DepositsForcedEvent(1, (deposit(1),)))
    harness.dispatch(DepositsDroppedEvent(()))
    harness.dispatch(DepositsForcedEvent(2, (deposit(2),)))
    assert forced.for_next_block() == (deposit(2),)
    rewind = harness.read_target(harness.dispatch(RewindEvent(9, 0, GENESIS.hash)))
    harness.dispatch(RequestSucceededEvent(rewind, GENESIS))
    assert forced.for_next_block() == ()


def slow_rewind_harness():
    """Return a sequencing harness at block 1 whose rewind to genesis has timed out in rollup-boost, and its poll."""
    harness, commit = committing_harness()
    (insert,) = harness.dispatch(RequestSucceededEvent(commit))
    harness.dispatch(RewindEvent(9, 0, GENESIS.hash))
    rewind = harness.read_target(harness.complete_insert(insert))
    harness.now += 1.0
    assert harness.dispatch(RequestFailedEvent(rewind, "no response (13)", rejected=True)) == []
    (poll,) = harness.wait()
    assert poll == PollHeadAction()
    return harness, poll


def test_slow_rewind_is_polled_and_joined_while_nothing_is_built():
    harness, poll = slow_rewind_harness()
    assert harness.dispatch(RewindEvent(10, 0, GENESIS.hash)) == []
    harness.now += 1.0
    assert harness.dispatch(RequestFailedEvent(poll, "timed out")) == []
    for _ in range(50):
        (poll,) = harness.wait()
        assert poll == PollHeadAction()
        assert harness.dispatch(RequestSucceededEvent(poll, harness.core.head)) == []
    (poll,) = harness.wait()
    *responses, query = harness.dispatch(RequestSucceededEvent(poll, GENESIS))
    assert responses == [RespondAction(9), RespondAction(10)]
    assert isinstance(query, QueryOpenBlockAction) and harness.core.head == GENESIS


@pytest.mark.parametrize("loss", ["engine reconnects", "poll fails at once", "head stays"])
def test_rewind_is_sent_again_if_the_call_may_be_lost(loss):
    harness, poll = slow_rewind_harness()
    if loss == "engine reconnects":
        harness.dispatch(HeadInvalidatedEvent())
    elif loss == "head stays":
        harness.now += RESEND_AFTER_S
    failed = loss == "poll fails at once"
    harness.dispatch(RequestFailedEvent(poll, "refused") if failed else RequestSucceededEvent(poll, harness.core.head))
    assert harness.wait() == [RewindAction(GENESIS)]


def test_rewind_is_given_up_at_its_limit():
    harness, poll = slow_rewind_harness()
    harness.now += REWIND_S_MAX
    response, *_ = harness.dispatch(RequestSucceededEvent(poll, harness.core.head))
    assert response == RespondAction(9, "the engine's head is still block 1")


def test_payloads_of_the_discarded_chain_are_not_imported_after_a_rewind():
    harness = following_harness()
    first, _, third = blocks(3)
    _, fetch = harness.dispatch(PayloadReceivedEvent(third, 1))
    harness.dispatch(RequestFailedEvent(fetch, "no peer has it"))
    rewind = harness.read_target(harness.dispatch(RewindEvent(9, 0, GENESIS.hash)))
    assert harness.dispatch(PayloadReceivedEvent(first, 2)) == []
    actions = harness.dispatch(RequestSucceededEvent(rewind, GENESIS))
    assert actions == [RespondAction(2, "the chain was rewound"), RespondAction(9)]
    assert len(harness.core.queue) == 0
