from types import SimpleNamespace

import pytest

from flashblocks.rollup_boost.actions import (
    FetchClientPayloadsAction,
    PublishFlashblockAction,
    ReturnClientPayloadAction,
    ReturnEnvelopeAction,
    ScheduleTickAction,
    SetHealthAction,
    StopBuilderJobAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.events import (
    ClientPayloadsEvent,
    ConductorDisconnectedEvent,
    Event,
    ExecutionModeSetEvent,
    FlashblockRejectedEvent,
    GetPayloadEvent,
    LeadershipEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.get_payload import COMMIT_WAIT_S_MAX, CONDUCTOR_ABSENCE_S_MAX, CONDUCTOR_WAIT_S_MAX
from flashblocks.rollup_boost.selection import BlockSelectionPolicy, ExecutionMode, PayloadSource, PayloadSummary
from tests.rollup_boost.core_harness import BUILDER, CoreHarness, counted_reasons, of_type


def test_get_payload_waits_for_pending_submission(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1)
    requested = harness.get_payload()
    assert of_type(requested, ReturnEnvelopeAction) == []
    assert of_type(requested, ScheduleTickAction) == [ScheduleTickAction(harness.now + COMMIT_WAIT_S_MAX)]
    assert of_type(harness.commit(1), ReturnEnvelopeAction) == [ReturnEnvelopeAction(9, harness.envelope("", ""), 2)]


def test_get_payload_returns_committed_prefix_after_timeout(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1)
    harness.get_payload()
    assert of_type(harness.dispatch(TickEvent(), after=COMMIT_WAIT_S_MAX), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope(""), 1)
    ]
    # The commit succeeded after all. The conductor rejects the shorter block, and the second call returns the longer.
    harness.commit(1)
    assert of_type(harness.get_payload(10), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(10, harness.envelope("", ""), 2)
    ]


def test_rejected_submission_ends_the_wait(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.validate(1)
    harness.get_payload()
    assert (
        len(
            of_type(
                harness.dispatch(FlashblockRejectedEvent(harness.samples.payload_id, 1, "stale epoch")),
                ReturnEnvelopeAction,
            )
        )
        == 1
    )


def test_nothing_is_submitted_after_get_payload(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    harness.get_payload()
    assert of_type(harness.validate(1), SubmitFlashblockAction) == []
    assert counted_reasons(harness.receive(2)) == [("flashblocks_late", "tail")]
    assert of_type(harness.dispatch(LeadershipEvent(2, True)), SubmitFlashblockAction) == []


def test_returns_fallback_payload_when_nothing_is_committed(harness: CoreHarness) -> None:
    harness.open_block()
    assert of_type(harness.get_payload(), FetchClientPayloadsAction) == [
        FetchClientPayloadsAction(9, harness.samples.payload_id, None, flashblocks=True)
    ]
    assert of_type(
        harness.dispatch(ClientPayloadsEvent(9, harness.samples.payload_id, PayloadSummary(5), None)),
        ReturnClientPayloadAction,
    ) == [ReturnClientPayloadAction(9, PayloadSource.L2)]


# The fallback EL's payload, committed as flashblocks


def fallback_payload_event(harness: CoreHarness, *indices: int) -> ClientPayloadsEvent:
    built = [harness.samples.flashblock(index, "l2") for index in indices]
    flashblocks = tuple((harness.samples.frame(one), one) for one in built)
    return ClientPayloadsEvent(9, harness.samples.payload_id, PayloadSummary(5), None, flashblocks)


def test_fallback_payload_is_committed_as_flashblocks_before_it_is_returned(harness: CoreHarness) -> None:
    harness.open_block()
    harness.get_payload()
    submitted = harness.dispatch(fallback_payload_event(harness, 0, 1))
    assert of_type(submitted, SubmitFlashblockAction) == [
        SubmitFlashblockAction(harness.frame(0, "l2")),
        SubmitFlashblockAction(harness.frame(1, "l2")),
    ]
    assert of_type(submitted, ReturnClientPayloadAction) == []
    assert of_type(harness.commit(0, "l2"), ReturnEnvelopeAction) == []
    committed = harness.commit(1, "l2")
    assert of_type(committed, ReturnEnvelopeAction) == [ReturnEnvelopeAction(9, harness.envelope("l2", "l2"), 2)]
    assert of_type(committed, PublishFlashblockAction) == [PublishFlashblockAction(harness.frame(1, "l2", epoch=1))]


def test_fallback_payload_replaces_unvalidated_builder_flashblocks(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.get_payload()
    harness.dispatch(fallback_payload_event(harness, 0))
    assert counted_reasons(harness.receive(1)) == [("flashblocks_late", "tail")]
    assert of_type(harness.commit(0, "l2"), ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(9, harness.envelope("l2"), 1)
    ]


@pytest.mark.parametrize("end", [FlashblockRejectedEvent(b"", 0, "stale_epoch"), TickEvent()])
def test_uncommitted_fallback_payload_is_returned_directly(harness: CoreHarness, end: Event) -> None:
    identifier = harness.open_block()
    harness.get_payload()
    harness.dispatch(fallback_payload_event(harness, 0))
    if isinstance(end, FlashblockRejectedEvent):
        end = FlashblockRejectedEvent(identifier, 0, end.reason)
    actions = harness.dispatch(end, after=COMMIT_WAIT_S_MAX)
    assert of_type(actions, FetchClientPayloadsAction) == [
        FetchClientPayloadsAction(9, identifier, None, flashblocks=False)
    ]
    assert of_type(harness.dispatch(fallback_payload_event(harness, 0)), ReturnClientPayloadAction) == [
        ReturnClientPayloadAction(9, PayloadSource.L2)
    ]


@pytest.mark.parametrize("reason", ["follower", "dry run", "no pool", "no commits"])
def test_fallback_payload_is_not_streamed_when_streaming_is_disallowed(harness: CoreHarness, reason: str) -> None:
    if reason == "no commits":
        harness.core.context.config = CoreConfig(commit_required=False)
    if reason == "follower":
        harness.dispatch(LeadershipEvent(1, False))
    if reason == "dry run":
        harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DRY_RUN))
    identifier = harness.open_block(leading=reason != "follower", no_tx_pool=reason == "no pool")
    requested = of_type(harness.dispatch(GetPayloadEvent(9, identifier)), FetchClientPayloadsAction)
    assert [one.flashblocks for one in requested] == [False]


def test_get_payload_waits_for_connecting_conductor(harness: CoreHarness) -> None:
    identifier = harness.open_block(leading=False)
    assert of_type(harness.get_payload(), FetchClientPayloadsAction) == []
    actions = harness.dispatch(LeadershipEvent(3, True), after=0.05)
    assert of_type(actions, FetchClientPayloadsAction) == [
        FetchClientPayloadsAction(9, identifier, None, flashblocks=True)
    ]
    submitted = harness.dispatch(fallback_payload_event(harness, 0))
    assert of_type(submitted, SubmitFlashblockAction) == [SubmitFlashblockAction(harness.frame(0, "l2"))]


@pytest.mark.parametrize("lost", [False, True])
def test_wait_for_conductor_is_bounded(harness: CoreHarness, lost: bool) -> None:
    identifier = harness.open_block(leading=lost)
    if lost:
        harness.dispatch(ConductorDisconnectedEvent())
    assert of_type(harness.get_payload(), ScheduleTickAction) == [
        ScheduleTickAction(harness.now + CONDUCTOR_WAIT_S_MAX)
    ]
    actions = harness.dispatch(TickEvent(), after=CONDUCTOR_WAIT_S_MAX)
    assert of_type(actions, FetchClientPayloadsAction) == [
        FetchClientPayloadsAction(9, identifier, None, flashblocks=False)
    ]


@pytest.mark.parametrize("lost", [False, True])
def test_get_payload_does_not_wait_for_long_absent_conductor(harness: CoreHarness, lost: bool) -> None:
    harness.open_block(leading=lost)
    if lost:
        harness.dispatch(ConductorDisconnectedEvent(), after=60)
    assert len(of_type(harness.get_payload(after=CONDUCTOR_ABSENCE_S_MAX + 1), FetchClientPayloadsAction)) == 1


def test_committed_prefix_is_returned_without_conductor(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(ConductorDisconnectedEvent())
    assert len(of_type(harness.get_payload(), ReturnEnvelopeAction)) == 1


def test_commit_during_client_fetch_takes_precedence(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    harness.get_payload()
    assert len(of_type(harness.dispatch(TickEvent(), after=COMMIT_WAIT_S_MAX), FetchClientPayloadsAction)) == 1
    harness.commit(0)
    responses = harness.dispatch(ClientPayloadsEvent(9, harness.samples.payload_id, PayloadSummary(5), None))
    assert of_type(responses, ReturnEnvelopeAction) == [ReturnEnvelopeAction(9, harness.envelope(""), 1)]


def test_missing_fallback_payload_fails_the_call_and_reports_503(harness: CoreHarness) -> None:
    harness.open_block()
    harness.get_payload()
    actions = harness.dispatch(ClientPayloadsEvent(9, harness.samples.payload_id, None, None))
    assert of_type(actions, ReturnClientPayloadAction) == [ReturnClientPayloadAction(9, None)]
    assert of_type(actions, SetHealthAction)[0].health.status == 503


def test_unknown_payload_id_is_delegated_to_fallback_el(harness: CoreHarness) -> None:
    assert harness.dispatch(GetPayloadEvent(3, b"\x09" * 8)) == [FetchClientPayloadsAction(3, b"\x09" * 8, None)]


def test_validated_flashblock_is_published_when_commit_is_not_required(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples, commit_required=False)
    harness.open_block(leading=False)
    harness.receive(0)
    assert harness.validate(0) == [PublishFlashblockAction(harness.frame(0))]
    assert of_type(harness.get_payload(), ReturnEnvelopeAction)[0].flashblocks == 1


def test_builder_payload_may_be_selected_without_flashblocks(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples, commit_required=False, policy=BlockSelectionPolicy.GAS_USED)
    identifier = harness.open_block(leading=False)
    harness.dispatch(PayloadIdReceivedEvent(BUILDER, identifier, b"\x03" * 8))
    assert of_type(harness.get_payload(), FetchClientPayloadsAction) == [
        FetchClientPayloadsAction(9, identifier, b"\x03" * 8)
    ]
    assert of_type(harness.actions, StopBuilderJobAction) == []
    actions = harness.dispatch(ClientPayloadsEvent(9, identifier, PayloadSummary(100), PayloadSummary(50)))
    assert of_type(actions, ReturnClientPayloadAction) == [ReturnClientPayloadAction(9, PayloadSource.BUILDER)]
    harness.get_payload(10)
    actions = harness.dispatch(
        ClientPayloadsEvent(10, identifier, PayloadSummary(100), PayloadSummary(50, valid=False))
    )
    assert of_type(actions, ReturnClientPayloadAction) == [ReturnClientPayloadAction(10, PayloadSource.L2)]
    assert harness.core.health.status == 206


def test_every_request_waits_for_every_submitted_flashblock(harness: CoreHarness) -> None:
    harness.open_block()
    for index in range(3):
        harness.respond(harness.receive(index))
    harness.get_payload(1)
    harness.get_payload(2)
    harness.dispatch(TickEvent(), after=COMMIT_WAIT_S_MAX - 0.01)
    for index in range(3):
        harness.commit(index)
    envelope = harness.envelope("", "", "")
    assert of_type(harness.actions, ReturnEnvelopeAction) == [
        ReturnEnvelopeAction(each, envelope, 3) for each in (1, 2)
    ]


def test_builders_own_payload_is_never_fetched_while_commits_are_required(harness: CoreHarness) -> None:
    identifier = harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(BUILDER, identifier, b"builders"))
    assert FetchClientPayloadsAction(9, identifier, None, True) in harness.get_payload()


def test_block_that_began_in_a_dry_run_stays_the_fallback_els(harness: CoreHarness) -> None:
    harness.dispatch(ExecutionModeSetEvent(ExecutionMode.DRY_RUN))
    identifier = harness.open_block()
    harness.dispatch(ExecutionModeSetEvent(ExecutionMode.ENABLED))
    assert not of_type(harness.respond(harness.receive(0)), SubmitFlashblockAction)
    payloads = ClientPayloadsEvent(9, identifier, PayloadSummary(1), PayloadSummary(1))
    assert ReturnClientPayloadAction(9, PayloadSource.L2) in harness.dispatch(payloads)


def test_unknown_payload_is_served_by_the_fallback_el(harness: CoreHarness) -> None:
    payloads = ClientPayloadsEvent(9, b"unknown!", PayloadSummary(1), None)
    assert harness.dispatch(payloads) == [ReturnClientPayloadAction(9, PayloadSource.L2)]


def test_block_without_its_required_transaction_is_not_returned(harness: CoreHarness) -> None:
    identifier = harness.open_block(required_tx=bytes(32))
    assert ReturnClientPayloadAction(9, None) in harness.dispatch(GetPayloadEvent(9, identifier))
