"""Tests that getPayload and fallback building both wait for a slow flashblock."""

from types import SimpleNamespace

import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    BuildFallbackFlashblockAction,
    ReturnEnvelopeAction,
    ScheduleTickAction,
    SetHealthAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.events import (
    ApplyStatus,
    BuilderBusyEvent,
    ClientConnectionEvent,
    FallbackBuildResultEvent,
    LeadershipEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.slow_flashblocks import (
    FIRST_POOL_FLASHBLOCK_WAIT_S_MAX,
    HEARTBEAT_GAP_S_MAX,
    SLOW_FLASHBLOCK_S_MAX,
    WORKING_BUILDER_WAIT_S_MAX,
)
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, of_type


@pytest.fixture
def harness(samples: SimpleNamespace) -> CoreHarness:
    """A leading core with both clients connected and flashblock 0 committed."""
    harness = CoreHarness(samples)
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True))
    identifier = harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(EL, identifier, identifier))
    harness.receive_validate_commit(0)
    return harness


def test_get_payload_waits_for_slow_builder_and_validator_without_fallback(harness: CoreHarness) -> None:
    actions = harness.dispatch(BuilderBusyEvent())
    assert [health.health.stream_idle for health in of_type(actions, SetHealthAction)] == [True], (
        "the conductor is notified that the stream is idle"
    )
    for _ in range(10):
        actions = harness.dispatch(TickEvent(), BuilderBusyEvent(), after=0.5)
        assert not of_type(actions, BuildFallbackFlashblockAction)
        assert of_type(actions, SetHealthAction), "every heartbeat is passed on to the conductor"
    assert not of_type(harness.get_payload(), ReturnEnvelopeAction)
    assert len(of_type(harness.receive(1), ApplyFlashblockAction)) == 1
    for _ in range(10):
        harness.now += 0.4
        assert len(of_type(harness.validate(1, ApplyStatus.WORKING), ApplyFlashblockAction)) == 1, (
            "the validation request is repeated"
        )
    assert len(of_type(harness.validate(1), SubmitFlashblockAction)) == 1
    responses = of_type(harness.commit(1), ReturnEnvelopeAction)
    assert [response.flashblocks for response in responses] == [2]
    assert not harness.core.health.stream_idle


def test_wait_ends_when_heartbeats_stop(harness: CoreHarness) -> None:
    harness.dispatch(BuilderBusyEvent())
    harness.get_payload()
    assert not of_type(harness.dispatch(TickEvent(), after=HEARTBEAT_GAP_S_MAX - 0.01), ReturnEnvelopeAction)
    assert [
        response.flashblocks for response in of_type(harness.dispatch(TickEvent(), after=0.02), ReturnEnvelopeAction)
    ] == [1]


def test_wait_ends_when_builder_disconnects(harness: CoreHarness) -> None:
    harness.dispatch(BuilderBusyEvent())
    harness.get_payload()
    assert [
        response.flashblocks
        for response in of_type(harness.dispatch(ClientConnectionEvent(BUILDER, False)), ReturnEnvelopeAction)
    ] == [1]


def test_wait_is_bounded_despite_heartbeats(harness: CoreHarness) -> None:
    harness.dispatch(BuilderBusyEvent())
    harness.get_payload()
    harness.now += SLOW_FLASHBLOCK_S_MAX
    assert of_type(harness.dispatch(BuilderBusyEvent()), ReturnEnvelopeAction)


def test_get_payload_waits_for_slow_fallback_build(harness: CoreHarness) -> None:
    requests = of_type(
        harness.dispatch(ClientConnectionEvent(BUILDER, False), TickEvent(), after=0.3), BuildFallbackFlashblockAction
    )
    assert [one.index for one in requests] == [1]
    for _ in range(8):
        again = of_type(
            harness.dispatch(FallbackBuildResultEvent(requests[0].payload_id, 1, in_progress=True), after=0.4),
            BuildFallbackFlashblockAction,
        )
        assert [one.index for one in again] == [1]
    assert not of_type(harness.get_payload(), ReturnEnvelopeAction)
    flashblock = harness.samples.flashblock(1, "el")
    harness.dispatch(FallbackBuildResultEvent(requests[0].payload_id, 1, harness.samples.frame(flashblock), flashblock))
    assert [response.flashblocks for response in of_type(harness.commit(1, "el"), ReturnEnvelopeAction)] == [2]


def test_catch_up_block_waits_for_pool_transactions(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples)
    harness.now += 5  # the sample block's timestamp is long past
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True))
    harness.open_block()
    harness.receive_validate_commit(0)
    assert not of_type(harness.get_payload(), ReturnEnvelopeAction)
    for slow_step in (harness.receive, harness.validate):
        assert not of_type(harness.dispatch(TickEvent(), after=0.5), ReturnEnvelopeAction)
        slow_step(1)
    assert [response.flashblocks for response in of_type(harness.commit(1), ReturnEnvelopeAction)] == [2]


def test_block_that_started_in_time_waits_for_its_first_pool_transactions_only(harness: CoreHarness) -> None:
    harness.now = harness.core.blocks.current_block.attributes.due_s - 0.05
    harness.receive(1)
    harness.receive(2)
    assert not of_type(harness.get_payload(), ReturnEnvelopeAction)
    harness.validate(1)
    assert [response.flashblocks for response in of_type(harness.commit(1), ReturnEnvelopeAction)] == [2]


def test_catch_up_block_waits_only_briefly_for_a_silent_builder(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples)
    harness.now += 5
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True))
    harness.open_block()
    assert harness.get_payload() == [ScheduleTickAction(harness.now + FIRST_POOL_FLASHBLOCK_WAIT_S_MAX)]


def test_catch_up_block_wait_is_bounded(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples)
    harness.now += 5
    harness.dispatch(ClientConnectionEvent(EL, True), ClientConnectionEvent(BUILDER, True))
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.get_payload()
    assert [
        response.flashblocks
        for response in of_type(harness.dispatch(TickEvent(), after=WORKING_BUILDER_WAIT_S_MAX), ReturnEnvelopeAction)
    ] == [1]


@pytest.mark.parametrize("loss", [ClientConnectionEvent(EL, False), LeadershipEvent(2, False)])
def test_all_requests_wait_for_a_slow_validation_only_while_it_can_lead_to_a_commit(harness: CoreHarness, loss) -> None:
    harness.receive(1)
    harness.validate(1, ApplyStatus.WORKING)
    for token in (1, 2):
        assert harness.get_payload(token) == [ScheduleTickAction(harness.now + SLOW_FLASHBLOCK_S_MAX)]
    assert [each.token for each in of_type(harness.dispatch(loss), ReturnEnvelopeAction)] == [1, 2]


@pytest.mark.parametrize(("hangs", "flashblocks"), [(False, 3), (True, 2)])
def test_get_payload_waits_for_the_validation_in_progress(harness: CoreHarness, hangs, flashblocks) -> None:
    harness.receive_validate_commit(0, 1)
    harness.now += 1.89
    harness.receive(2)
    harness.receive(3)
    assert of_type(harness.get_payload(after=0.06), ReturnEnvelopeAction) == []
    if hangs:
        actions = harness.dispatch(TickEvent(), after=WORKING_BUILDER_WAIT_S_MAX)
    else:
        actions = harness.validate(2) + harness.commit(2)
    assert [each.flashblocks for each in of_type(actions, ReturnEnvelopeAction)] == [flashblocks]


def test_heartbeat_without_an_open_block_changes_nothing(samples: SimpleNamespace) -> None:
    assert CoreHarness(samples).dispatch(BuilderBusyEvent()) == []


@pytest.mark.parametrize("no_tx_pool", [False, True])
def test_stream_is_reported_idle_only_for_a_block_without_the_pool(samples: SimpleNamespace, no_tx_pool: bool) -> None:
    harness = CoreHarness(samples)
    harness.open_block(no_tx_pool=no_tx_pool)
    assert harness.core.health.stream_idle is no_tx_pool
