"""Tests for 200 ms blocks, which consist of one flashblock that getPayload waits for."""

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from flashblocks.rollup_boost.actions import (
    ApplyFlashblockAction,
    BuildFallbackFlashblockAction,
    FetchClientPayloadsAction,
    ForwardForkchoiceAction,
    ReturnEnvelopeAction,
    ScheduleTickAction,
    SetHealthAction,
    StopBuilderJobAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    ClientConnectionEvent,
    FlashblockCommittedEvent,
    FlashblockReceivedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.fallback_building import BUILD_CUTOFF_S
from flashblocks.rollup_boost.get_payload import BUILDER_LATE_S_MAX, BUILDER_SILENCE_TIMEOUT_S
from flashblocks.wire.base_time import encode_base_time
from flashblocks.wire.payload_id import payload_id
from tests.rollup_boost.core_harness import BUILDER, EL, T0, CoreHarness, counted_reasons, of_type


@pytest.fixture
def denim_harness(samples: SimpleNamespace) -> CoreHarness:
    """A leading core that has started a block due in 200 ms."""
    forced = (samples.deposit, encode_base_time(100, 200))
    attributes = samples.attributes(timestamp=int(T0), transactions=forced)
    identifier = payload_id(samples.head, attributes)

    def flashblock(index: int, salt: str = "", **more: Any) -> Any:
        sample = samples.flashblock(index, salt, identifier=identifier, base={"timestamp": int(T0)}, **more)
        transactions = (*forced, b"\x02" + salt.encode())
        return msgspec.structs.replace(sample, diff=msgspec.structs.replace(sample.diff, transactions=transactions))

    changed = {"flashblock": flashblock, "payload_id": identifier, "attributes": lambda: attributes}
    harness = CoreHarness(SimpleNamespace(**{**vars(samples), **changed}))
    harness.dispatch(ClientConnectionEvent(BUILDER, True))
    harness.open_block()
    harness.dispatch(PayloadIdReceivedEvent(EL, identifier, identifier))
    return harness


def test_single_flashblock_is_returned_as_the_block(denim_harness: CoreHarness) -> None:
    denim_harness.receive(0)
    assert [
        submission.frame.single_flashblock for submission in of_type(denim_harness.validate(0), SubmitFlashblockAction)
    ] == [True]
    denim_harness.commit(0)
    responses = denim_harness.get_payload()
    assert of_type(responses, ReturnEnvelopeAction) == [ReturnEnvelopeAction(9, denim_harness.envelope(""), 1)]
    assert not of_type(responses, StopBuilderJobAction), "the builder knows that nothing follows"


def test_builder_gets_its_own_block_only_with_the_next_attributes(denim_harness: CoreHarness) -> None:
    denim_harness.receive(0)
    denim_harness.validate(0)
    committed = denim_harness.frame(0, epoch=1)
    denim_harness.dispatch(FlashblockCommittedEvent(committed))
    assert denim_harness.core.has_executed(BUILDER, committed.block_hash) is True
    actions = denim_harness.dispatch(ForkchoiceUpdatedEvent(2, committed.block_hash, None, b""))
    assert of_type(actions, ForwardForkchoiceAction) == [ForwardForkchoiceAction(2, to_builder=False)]


def test_get_payload_waits_for_flashblock_in_flight(denim_harness: CoreHarness) -> None:
    assert of_type(denim_harness.get_payload(), ScheduleTickAction) == [
        ScheduleTickAction(denim_harness.now + BUILDER_LATE_S_MAX)
    ]
    denim_harness.receive(0)
    assert len(of_type(denim_harness.validate(0), SubmitFlashblockAction)) == 1
    assert len(of_type(denim_harness.commit(0), ReturnEnvelopeAction)) == 1


def test_wait_for_late_builder_is_bounded(denim_harness: CoreHarness) -> None:
    denim_harness.get_payload()
    late = denim_harness.dispatch(TickEvent(), after=BUILDER_LATE_S_MAX)
    assert [fetch.flashblocks for fetch in of_type(late, FetchClientPayloadsAction)] == [True]
    assert not of_type(late, SetHealthAction)
    silent = denim_harness.dispatch(
        GetPayloadEvent(10, denim_harness.samples.payload_id), after=BUILDER_SILENCE_TIMEOUT_S
    )
    assert len(of_type(silent, FetchClientPayloadsAction)) == 1


def test_fallback_builds_at_end_of_slot_without_builder(denim_harness: CoreHarness) -> None:
    (gone,) = of_type(denim_harness.dispatch(ClientConnectionEvent(BUILDER, False)), ScheduleTickAction)
    assert gone.at_s == pytest.approx(T0 + 0.2 - BUILD_CUTOFF_S, abs=0.001)
    assert of_type(
        denim_harness.dispatch(TickEvent(), after=0.201 - BUILD_CUTOFF_S), BuildFallbackFlashblockAction
    ) == [BuildFallbackFlashblockAction(denim_harness.samples.payload_id, 0)]


def test_follower_applies_burst_of_blocks_in_order(samples: SimpleNamespace) -> None:
    harness = CoreHarness(samples)
    harness.dispatch(ClientConnectionEvent(BUILDER, True), ClientConnectionEvent(EL, True))
    frames = []
    parent = samples.head
    for number in range(3):
        sample = samples.flashblock(0, "", 100 + number, bytes((4, *bytes(6), number)))
        frames.append(samples.frame(sample, 1, parent))
        parent = frames[-1].block_hash
    applies = of_type(harness.dispatch(*map(FlashblockCommittedEvent, frames)), ApplyFlashblockAction)
    executed = []
    while applies:
        assert len({each.target for each in applies}) == len(applies), "at most one flashblock is in flight per client"
        executed += [(each.target, each.frame.number) for each in applies]
        results = [
            ApplyResultEvent(one.target, one.payload_id, 0, one.frame.digest, ApplyStatus.VALID) for one in applies
        ]
        applies = of_type(harness.dispatch(*results), ApplyFlashblockAction)
    numbers = [frame.number for frame in frames]
    assert [number for target, number in executed if target is EL] == numbers
    assert [number for target, number in executed if target is BUILDER] == numbers


def test_rejects_frame_whose_single_flashblock_flag_differs_from_body(denim_harness: CoreHarness) -> None:
    sample = denim_harness.samples.flashblock(0)
    frame = msgspec.structs.replace(denim_harness.samples.frame(sample), single_flashblock=False)
    assert counted_reasons(denim_harness.dispatch(FlashblockReceivedEvent(frame, sample))) == [
        ("extend_payload_errors", "frame_mismatch")
    ]
