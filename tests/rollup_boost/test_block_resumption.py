"""Tests that the open block is resumed when op-node is unaware of it and sees a different L1 head."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from flashblocks.rollup_boost.actions import ForwardForkchoiceAction, ResumeBuilderAction, ReturnEnvelopeAction
from flashblocks.rollup_boost.events import (
    BlockSealedEvent,
    ConductorDisconnectedEvent,
    FlashblockCommittedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    LeadershipEvent,
    PayloadIdReceivedEvent,
    RewindEvent,
)
from flashblocks.wire.payload_id import payload_id
from tests.rollup_boost.core_harness import BUILDER, EL, CoreHarness, counted_reasons, of_type

NEWER_L1 = {"prev_randao": b"\x77" * 32}
CLIENT_PAYLOAD_ID = b"\x03" * 8


@pytest.fixture
def harness(samples: SimpleNamespace) -> CoreHarness:
    return CoreHarness(samples)


def start_build(harness: CoreHarness, **changes: object) -> ForwardForkchoiceAction:
    attributes = harness.samples.attributes(**changes)
    identifier = payload_id(harness.samples.head, attributes)
    (forward,) = of_type(
        harness.dispatch(ForkchoiceUpdatedEvent(1, harness.samples.head, attributes, identifier)),
        ForwardForkchoiceAction,
    )
    harness.dispatch(PayloadIdReceivedEvent(EL, forward.payload_id, CLIENT_PAYLOAD_ID))
    return forward


def test_open_block_attributes_replace_those_of_op_node(harness: CoreHarness) -> None:
    harness.commit(0)
    harness.commit(1)
    harness.dispatch(LeadershipEvent(2, True))
    forward = start_build(harness, **NEWER_L1)
    assert (forward.attributes, forward.payload_id) == (harness.samples.attributes(), harness.samples.payload_id)
    harness.receive_validate_commit(2)
    (response,) = of_type(harness.dispatch(GetPayloadEvent(9, CLIENT_PAYLOAD_ID)), ReturnEnvelopeAction)
    assert response.envelope == harness.envelope("", "", "")


def test_build_started_before_commit_is_superseded(harness: CoreHarness) -> None:
    harness.dispatch(LeadershipEvent(2, True))
    assert start_build(harness, **NEWER_L1).payload_id != harness.samples.payload_id
    harness.commit(0)
    (response,) = of_type(harness.dispatch(GetPayloadEvent(9, CLIENT_PAYLOAD_ID)), ReturnEnvelopeAction)
    assert response.envelope == harness.envelope("")


def test_build_that_is_committed_while_op_node_replaces_it_is_resumed(harness: CoreHarness) -> None:
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    replacement = start_build(harness, **NEWER_L1).payload_id
    assert of_type(harness.commit(0), ResumeBuilderAction) == [ResumeBuilderAction(harness.samples.payload_id)]
    assert counted_reasons(harness.receive(0, salt="other", identifier=replacement)) == [("flashblocks_late", "late")]
    harness.receive_validate_commit(1)
    (response,) = of_type(harness.dispatch(GetPayloadEvent(9, CLIENT_PAYLOAD_ID)), ReturnEnvelopeAction)
    assert response.envelope == harness.envelope("", "")


def test_derived_attributes_are_not_replaced(harness: CoreHarness) -> None:
    harness.commit(0)
    derived = {"no_tx_pool": True, "transactions": (b"\x7e\x01", b"\x02\x01")}
    assert start_build(harness, **derived).payload_id != harness.samples.payload_id


def test_sealed_block_is_not_resumed(harness: CoreHarness) -> None:
    harness.commit(0)
    harness.dispatch(BlockSealedEvent(harness.frame(0).number))
    assert start_build(harness, **NEWER_L1).payload_id != harness.samples.payload_id


@pytest.mark.parametrize("replayed", ["flashblock", "seal"])
@pytest.mark.parametrize("was_committed", [True, False], ids=["committed", "only started"])
def test_open_block_survives_a_conductor_that_replays_the_log_from_before_a_rewind(
    harness: CoreHarness, replayed: str, was_committed: bool
) -> None:
    discarded = harness.frame(0, epoch=1)
    rewind = RewindEvent(2, discarded.number - 1, era=1)
    harness.dispatch(rewind, LeadershipEvent(2, False))
    identifier = harness.open_block(leading=False, era=1)
    first = harness.samples.frame(replace(harness.samples.flashblock(0), payload_id=identifier), 2)
    if was_committed:
        harness.dispatch(FlashblockCommittedEvent(first))

    harness.dispatch(ConductorDisconnectedEvent(), LeadershipEvent(1, False))
    harness.dispatch(
        FlashblockCommittedEvent(discarded) if replayed == "flashblock" else BlockSealedEvent(first.number, 1)
    )
    harness.dispatch(LeadershipEvent(2, False))  # its state has caught up before it reports the rewind
    harness.dispatch(rewind, LeadershipEvent(2, False), FlashblockCommittedEvent(first), LeadershipEvent(3, True))

    assert start_build(harness, **NEWER_L1).payload_id == identifier
    assert not harness.core.block(CLIENT_PAYLOAD_ID).done


@pytest.mark.parametrize(("is_same_parent", "era", "resumes"), [(True, 0, True), (False, 0, False), (True, 1, False)])
def test_open_block_is_resumed_only_on_its_parent_and_in_its_era(
    harness, samples, is_same_parent, era, resumes
) -> None:
    harness.commit_other(99)
    harness.commit(0)
    head = samples.head if is_same_parent else bytes(32)
    attributes = samples.attributes(gas_limit=1, era=era, due_ms=5)
    update = ForkchoiceUpdatedEvent(1, head, attributes, payload_id(head, attributes))
    (forwarded,) = of_type(harness.dispatch(update), ForwardForkchoiceAction)
    assert forwarded.attributes == (samples.attributes(due_ms=5) if resumes else attributes)
    assert forwarded.payload_id == (samples.payload_id if resumes else update.payload_id)


def test_committed_block_is_still_resumed_after_a_build_on_another_parent(harness, samples) -> None:
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(ForkchoiceUpdatedEvent(2, bytes(32), samples.attributes(), bytes(8)))
    harness.open_block(gas_limit=1)
    assert of_type(harness.actions, ForwardForkchoiceAction)[-1].payload_id == samples.payload_id


@pytest.mark.parametrize(("requested", "forwarded"), [(0, 1), (2, 2)])
def test_update_without_an_era_gets_that_of_the_last_rewind(harness, samples, requested, forwarded) -> None:
    harness.dispatch(RewindEvent(1, 99, 1))
    harness.open_block(era=requested)
    (update,) = of_type(harness.actions, ForwardForkchoiceAction)
    assert update.payload_id == payload_id(samples.head, samples.attributes(era=forwarded))


def test_every_id_of_a_superseded_build_returns_the_committed_block(harness) -> None:
    own = harness.open_block(gas_limit=1)
    harness.dispatch(PayloadIdReceivedEvent(BUILDER, own, b"builders"), PayloadIdReceivedEvent(EL, own, b"fallback"))
    harness.commit(0)
    for identifier in (own, b"builders", b"fallback"):
        assert ReturnEnvelopeAction(9, harness.envelope(""), 1) in harness.dispatch(GetPayloadEvent(9, identifier))
