from typing import Any

import pytest

from flashblocks.rollup_boost.actions import (
    Action,
    ApplyFlashblockAction,
    BuildFallbackFlashblockAction,
    PublishFlashblockAction,
    ReturnEnvelopeAction,
    ScheduleTickAction,
    SetHealthAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.block_state import Producer
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.events import (
    ApplyStatus,
    BlockSealedEvent,
    BuilderBusyEvent,
    ClientConnectionEvent,
    ClientPayloadsEvent,
    EngineCallFinishedEvent,
    ExecutionModeSetEvent,
    FallbackBuildResultEvent,
    FlashblockReceivedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    LeadershipEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.fallback_building import BUILD_CUTOFF_S, FAILURES_MAX, RETRY_S, TAKEOVER_INTERVALS
from flashblocks.rollup_boost.selection import ExecutionMode, PayloadSummary
from tests.rollup_boost.core_harness import BUILDER, EL, T0, CoreHarness, counted_reasons, of_type

INTERVAL_S = 0.2
SILENCE_S = TAKEOVER_INTERVALS * INTERVAL_S
END_S = T0 + 2 - BUILD_CUTOFF_S  # the sample block's timestamp is T0 + 2


def start_block(harness: CoreHarness, *, builder: bool = True, **changes: Any) -> bytes:
    """Start a block as the leader, with the fallback EL's payload started and the builder optionally connected."""
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, builder))
    identifier = harness.open_block(**changes)
    harness.dispatch(PayloadIdReceivedEvent(EL, identifier, identifier))
    return identifier


def requested_indices(actions: list[Action]) -> list[int]:
    return [one.index for one in of_type(actions, BuildFallbackFlashblockAction)]


def deliver_fallback_flashblock(harness: CoreHarness, index: int, salt: str = "el") -> list[Action]:
    flashblock = harness.samples.flashblock(index, salt)
    return harness.dispatch(
        FallbackBuildResultEvent(harness.samples.payload_id, index, harness.samples.frame(flashblock), flashblock)
    )


def run_until_block_end(harness: CoreHarness, actions: list[Action]) -> list[float]:
    """Build and commit each requested fallback flashblock until the block ends. Return the request times."""
    times = []
    while True:
        wake = None
        for action in actions:
            if isinstance(action, BuildFallbackFlashblockAction):
                times.append(round(harness.now - T0, 3))
                actions = deliver_fallback_flashblock(harness, action.index) + harness.commit(action.index, "el")
                break
            if isinstance(action, ScheduleTickAction):
                wake = action.at_s
        else:
            if wake is None or wake > T0 + 2:
                return times
            actions = harness.dispatch(TickEvent(), after=wake - harness.now)


def test_fallback_builds_entire_block_at_normal_cadence_without_builder(harness: CoreHarness) -> None:
    start_block(harness, builder=False)
    assert requested_indices(harness.actions) == [0], "index 0 is requested immediately"
    times = run_until_block_end(harness, deliver_fallback_flashblock(harness, 0) + harness.commit(0, "el"))
    assert times == pytest.approx([0.09 + 0.2 * each for each in range(10)], abs=0.002)
    responses = of_type(harness.get_payload(), ReturnEnvelopeAction)
    assert [one.flashblocks for one in responses] == [11], "the payload is returned immediately from memory"
    assert [stream.frame.index for stream in of_type(harness.actions, PublishFlashblockAction)] == list(range(11))


def test_no_fallback_build_before_fallback_payload_is_started(harness: CoreHarness) -> None:
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, False))
    harness.open_block()
    assert requested_indices(harness.dispatch(TickEvent(), after=0.5)) == []


def test_fallback_continues_from_valid_prefix_after_invalid_flashblock(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0, 1)
    harness.receive(2)
    actions = harness.validate(2, ApplyStatus.INVALID, error="state root differs")
    assert of_type(actions, SetHealthAction)[0].health.status == 206
    assert requested_indices(actions) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == [2]
    actions = deliver_fallback_flashblock(harness, 2)
    assert of_type(actions, SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(2, "el"))], (
        "the fallback EL's own flashblock needs no validation"
    )
    assert of_type(actions, ApplyFlashblockAction) == []
    assert of_type(harness.commit(2, "el"), PublishFlashblockAction) == [
        PublishFlashblockAction(harness.frame(2, "el", epoch=1))
    ]
    assert of_type(harness.get_payload(), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("", "", "el"), 3)
    ]


def test_fallback_waits_for_validation_in_progress(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.receive(0, salt="other")  # equivocation excludes the builder from this block
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == []
    assert requested_indices(harness.validate(1)) == [2]


def test_fallback_replaces_hung_builder_after_timeout(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0, 1)
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S - 0.01)) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=0.011)) == [2]
    deliver_fallback_flashblock(harness, 2)
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == [3]
    assert harness.core.health.status == 200, "being late is not a violation"


@pytest.mark.parametrize(("news", "status"), [("none", 206), ("flashblock", 200), ("busy", 200), ("deposed", 200)])
def test_builder_that_stays_silent_is_reported_within_the_block(harness: CoreHarness, news, status) -> None:
    start_block(harness)
    harness.receive_validate_commit(0, 1)
    harness.dispatch(TickEvent(), after=SILENCE_S + 0.01)
    deliver_fallback_flashblock(harness, 2)
    harness.dispatch(TickEvent(), after=1.38 - SILENCE_S)
    assert harness.core.health.status == 200
    if news == "flashblock":
        harness.receive(2)
    elif news != "none":
        harness.dispatch(BuilderBusyEvent() if news == "busy" else LeadershipEvent(2, False))
    harness.dispatch(TickEvent(), after=0.02)
    assert harness.core.health.status == status


def test_recovered_builder_takes_over_from_fallback(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.dispatch(TickEvent(), after=SILENCE_S)
    deliver_fallback_flashblock(harness, 1)
    applying = harness.commit(1, "el")
    assert ("flashblocks_late", "superseded") in counted_reasons(harness.receive(1)), (
        "the builder has not yet received the fallback flashblock"
    )
    assert ("flashblocks_late", "superseded") in counted_reasons(harness.receive(2, salt="after its own"))
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == [], "the builder is back"
    harness.respond(applying)
    harness.receive_validate_commit(2)
    assert harness.core.block(harness.samples.payload_id).entries[2].from_local_builder
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S)) == [3]


def test_flashblock_after_a_superseded_one_may_be_invalid_once(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.dispatch(TickEvent(), after=SILENCE_S)
    deliver_fallback_flashblock(harness, 1)
    harness.respond(harness.commit(1, "el"))
    harness.receive(1)  # the stream is slower than the builder's response
    statuses = []
    for salt in ("after its own", "wrong"):
        harness.receive(2, salt=salt)
        harness.validate(2, ApplyStatus.INVALID, salt)
        statuses.append(harness.core.health.status)
    assert statuses == [200, 206]


def test_builder_may_continue_a_fallback_flashblock_before_it_has_confirmed_that(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.dispatch(TickEvent(), after=SILENCE_S)
    deliver_fallback_flashblock(harness, 1)
    harness.commit(1, "el")
    harness.receive(2)
    assert of_type(harness.validate(2), SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(2))]


@pytest.mark.parametrize(
    ("is_external", "silent_s", "takeover_s"),
    [(False, 0.1, 0.45), (False, 0.3, 0.25), (False, 30, 0.05), (True, 0.3, 0.6)],
)
def test_builders_silence_before_the_block_counts(harness: CoreHarness, is_external, silent_s, takeover_s) -> None:
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True, is_external))
    harness.dispatch(LeadershipEvent(1, True), after=-silent_s)
    harness.now += silent_s
    identifier = harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(EL, identifier, identifier))
    assert requested_indices(harness.dispatch(TickEvent(), after=takeover_s - 0.01)) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=0.02)) == [0]


def test_pool_transactions_follow_a_late_index_0_at_once(harness: CoreHarness) -> None:
    start_block(harness)
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S + 0.01)) == [0]
    times = run_until_block_end(harness, deliver_fallback_flashblock(harness, 0) + harness.commit(0, "el"))
    assert times[:3] == pytest.approx([0.56, 0.69, 0.89], abs=0.002)


def test_builder_flashblock_wins_over_fallback_build_in_flight(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S)) == [1]
    harness.receive(1)
    assert of_type(deliver_fallback_flashblock(harness, 1), SubmitFlashblockAction) == []
    assert of_type(harness.validate(1), SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(1))]


def test_fallback_waits_for_restarted_builder(harness: CoreHarness) -> None:
    start_block(harness, builder=False)
    deliver_fallback_flashblock(harness, 0)
    harness.commit(0, "el")
    harness.dispatch(ClientConnectionEvent(BUILDER, True))
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S)) == [1]


def test_fallback_fills_gap_and_records_builder_violation(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.receive(2)
    actions = harness.dispatch(TickEvent(), after=SILENCE_S)
    assert requested_indices(actions) == [1]
    assert ("extend_payload_errors", "missing_flashblock") in counted_reasons(actions)
    deliver_fallback_flashblock(harness, 1)
    block = harness.core.block(harness.samples.payload_id)
    assert block is not None
    assert (len(block.entries), block.out_of_order) == (2, {}), (
        "flashblocks buffered after the missing one are discarded"
    )


def test_builder_without_any_flashblock_is_reported_silent(harness: CoreHarness) -> None:
    start_block(harness)
    harness.dispatch(TickEvent(), after=SILENCE_S)
    deliver_fallback_flashblock(harness, 0)
    harness.commit(0, "el")
    assert ("extend_payload_errors", "silent") in counted_reasons(harness.get_payload(after=1.0))
    assert harness.core.health.status == 206


@pytest.mark.parametrize(
    "why", ["follower", "dry run", "no pool", "asked", "submission rejected", "no client", "no commits"]
)
def test_no_fallback_build_when_streaming_is_disallowed(harness: CoreHarness, why: str) -> None:
    if why == "no commits":
        harness.core.context.config = CoreConfig(commit_required=False)
    start_block(harness, no_tx_pool=why == "no pool") if why == "no pool" else start_block(harness)
    if why == "follower":
        harness.dispatch(LeadershipEvent(2, False))
    if why == "dry run":
        harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DRY_RUN))
    if why == "asked":
        harness.get_payload()
    if why == "no client":
        harness.dispatch(ClientConnectionEvent(EL, False))
    if why == "submission rejected":
        block = harness.core.block(harness.samples.payload_id)
        assert block is not None
        block.submissions_paused = True
    harness.actions.clear()
    for _ in range(10):
        harness.dispatch(TickEvent(), after=INTERVAL_S)
    assert requested_indices(harness.actions) == []


def test_no_fallback_build_for_overdue_block(harness: CoreHarness) -> None:
    harness.now = END_S + 0.05
    start_block(harness, builder=False)
    assert requested_indices(harness.actions) == []


def test_fallback_retries_are_bounded_and_prefix_is_returned(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    harness.dispatch(ClientConnectionEvent(BUILDER, False))
    tried = 0
    for _ in range(40):
        if requested_indices(harness.dispatch(TickEvent(), after=RETRY_S / 2)):
            tried += 1
            actions = harness.dispatch(FallbackBuildResultEvent(harness.samples.payload_id, 1, error="404"))
            assert ("stand_in_failures", "") in counted_reasons(actions)
    assert tried == FAILURES_MAX + 1
    assert [one.flashblocks for one in of_type(harness.get_payload(), ReturnEnvelopeAction)] == [1]


def test_unrequested_fallback_result_is_ignored(harness: CoreHarness) -> None:
    start_block(harness)
    harness.receive_validate_commit(0)
    deliver_fallback_flashblock(harness, 1)
    block = harness.core.block(harness.samples.payload_id)
    assert block is not None
    assert len(block.entries) == 1
    harness.dispatch(FallbackBuildResultEvent(b"\x09" * 8, 1))


def test_fallback_continues_previous_leaders_flashblocks(harness: CoreHarness) -> None:
    """The new leader's builder is dead, so its fallback EL, which has followed the block, continues it."""
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, False))
    for index in (0, 1):
        harness.commit(index, epoch=1)
        harness.validate(index, ApplyStatus.VALID)
    harness.dispatch(LeadershipEvent(2, True))
    attributes = harness.samples.attributes()
    identifier = harness.samples.payload_id
    harness.dispatch(
        ForkchoiceUpdatedEvent(1, harness.samples.head, attributes, identifier),
        PayloadIdReceivedEvent(EL, identifier, identifier),
    )
    assert requested_indices(harness.dispatch(TickEvent(), after=INTERVAL_S)) == [2]
    deliver_fallback_flashblock(harness, 2)
    block = harness.core.block(identifier)
    assert block is not None
    assert [entry.producer for entry in block.entries] == [
        Producer.OTHER_GROUP,
        Producer.OTHER_GROUP,
        Producer.FALLBACK_EL,
    ]


def test_late_fallback_flashblock_is_dropped_but_fallback_payload_is_used(harness: CoreHarness) -> None:
    start_block(harness, builder=False)
    harness.get_payload()
    assert of_type(deliver_fallback_flashblock(harness, 0), SubmitFlashblockAction) == []
    flashblock = harness.samples.flashblock(0, "l2")
    own = ((harness.samples.frame(flashblock), flashblock),)
    assert of_type(
        harness.dispatch(ClientPayloadsEvent(9, harness.samples.payload_id, PayloadSummary(5), None, own)),
        SubmitFlashblockAction,
    ) == [SubmitFlashblockAction(harness.frame(0, "l2"))]


def test_healthy_builder_never_triggers_fallback(harness: CoreHarness) -> None:
    start_block(harness)
    for index in range(10):
        flashblock = harness.samples.flashblock(index)
        harness.dispatch(
            FlashblockReceivedEvent(harness.samples.frame(flashblock), flashblock),
            after=0 if index == 0 else INTERVAL_S,
        )
        harness.validate(index)
        harness.commit(index)
    harness.dispatch(EngineCallFinishedEvent(EL), after=0.01)
    assert requested_indices(harness.actions) == []


@pytest.mark.parametrize("obstacle", ["payload returned", "sealed", "other parent"])
def test_fallback_flashblock_that_no_longer_fits_is_dropped(harness: CoreHarness, obstacle: str) -> None:
    identifier = start_block(harness)
    harness.receive_validate_commit(0)
    assert requested_indices(harness.dispatch(TickEvent(), TickEvent(), after=1.0)) == [1]
    ends = {"payload returned": GetPayloadEvent(9, identifier), "sealed": BlockSealedEvent(100)}
    flashblock = harness.samples.flashblock(1, "el")
    frame = harness.samples.frame(flashblock, parent=harness.samples.head if obstacle in ends else bytes(32))
    harness.dispatch(ends.get(obstacle, TickEvent()), FallbackBuildResultEvent(identifier, 1, frame, flashblock))
    assert len(harness.core.block(identifier).entries) == 1


@pytest.mark.parametrize("add", [CoreHarness.receive, CoreHarness.commit])
def test_fallback_el_builds_only_after_it_has_executed_every_flashblock(harness: CoreHarness, add: Any) -> None:
    start_block(harness)
    add(harness, 0)
    assert requested_indices(harness.dispatch(TickEvent(), after=1.0)) == []
    assert requested_indices(harness.validate(0, ApplyStatus.UNKNOWN_PARENT)) == []
    assert requested_indices(harness.respond(harness.dispatch(TickEvent(), after=0.1))) == [1]


@pytest.mark.parametrize("changes", [{}, {"no_tx_pool": True}, {"required_tx": bytes(32)}])
def test_fallback_el_is_asked_once_and_only_for_an_ordinary_block(harness: CoreHarness, changes: Any) -> None:
    start_block(harness, builder=False, **changes)
    harness.dispatch(TickEvent(), after=1.0)
    assert requested_indices(harness.actions) == ([] if changes else [0])


@pytest.mark.parametrize("add", [CoreHarness.receive, CoreHarness.commit])
def test_flashblock_from_another_producer_restarts_the_builders_timeout(harness: CoreHarness, add: Any) -> None:
    start_block(harness)
    harness.dispatch(TickEvent(), after=SILENCE_S + 0.01)
    deliver_fallback_flashblock(harness, 0)
    harness.commit(0, "el")
    harness.now += 0.04
    add(harness, 1)
    harness.validate(1)
    deliver_fallback_flashblock(harness, 1)  # too late
    assert requested_indices(harness.dispatch(TickEvent(), after=SILENCE_S - 0.01)) == []
    assert requested_indices(harness.dispatch(TickEvent(), after=0.02)) == [2]


def test_builders_buffered_flashblock_does_not_follow_one_of_the_fallback_el(harness: CoreHarness) -> None:
    identifier = start_block(harness)
    harness.dispatch(TickEvent(), after=1.0)
    harness.receive(2)
    deliver_fallback_flashblock(harness, 0)
    harness.receive(1, salt="rebuilt")
    assert len(harness.core.block(identifier).entries) == 2
