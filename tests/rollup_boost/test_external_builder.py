"""An external builder that takes over inside a block may only add to the committed transactions."""

import pytest
from msgspec.structs import replace

from flashblocks.rollup_boost import actions, events
from flashblocks.wire.flashblock import decode_body
from tests.rollup_boost.core_harness import BUILDER, EL, counted_reasons, of_type

BUILD = b"external"
NEW = (b"\x02first", b"\x02second")


@pytest.fixture
def committed(harness):
    """The transactions of three flashblocks of an earlier leader, with which the builder is asked to begin."""
    harness.dispatch(
        events.ClientConnectionEvent(BUILDER, True, is_external=True), events.ClientConnectionEvent(EL, True)
    )
    for index in range(3):
        harness.commit(index)
        harness.validate(index)
    harness.dispatch(events.PayloadIdReceivedEvent(BUILDER, harness.open_block(), BUILD))
    return harness.envelope("", "", "").payload.transactions


def stream(harness, index, transactions, identifier=BUILD, **diff):
    """Stream a flashblock, and return the index and the transactions of each that is submitted as a result."""
    sample = harness.samples.flashblock(index, "external", identifier=identifier)
    built = replace(sample, diff=replace(sample.diff, transactions=tuple(transactions), **diff))
    validation = harness.dispatch(events.FlashblockReceivedEvent(harness.samples.frame(built), built))
    frames = [each.frame for each in of_type(harness.respond(validation), actions.SubmitFlashblockAction)]
    assert all(frame.payload_id == harness.samples.payload_id for frame in frames)
    return [(frame.index, decode_body(frame.body).diff.transactions) for frame in frames]


def test_committed_transactions_are_forced_and_only_new_ones_are_submitted(harness, committed):
    (update,) = of_type(harness.actions, actions.ForwardForkchoiceAction)
    assert update.builder_attributes == harness.samples.attributes(transactions=committed)
    assert stream(harness, 0, committed) == []
    assert stream(harness, 1, NEW) == [(3, NEW)]
    assert stream(harness, 2, ()) == [(4, ())]


def test_first_flashblock_of_the_build_may_already_add_transactions(harness, committed):
    assert stream(harness, 0, committed + NEW) == [(3, NEW)]


@pytest.mark.parametrize("order", [(0,), (0, 1), (0, 2, 1), (1, 0, 2)])
def test_build_that_omits_or_reorders_a_committed_transaction_is_ignored(harness, committed, order):
    assert stream(harness, 0, [committed[position] for position in order]) == []
    assert stream(harness, 1, NEW) == []


def test_flashblock_after_a_missing_one_or_of_another_build_is_ignored(harness, committed):
    stream(harness, 0, committed)
    assert stream(harness, 2, NEW) == []
    assert stream(harness, 1, NEW, identifier=harness.samples.payload_id) == []
    assert stream(harness, 1, NEW) == [(3, NEW)]


def test_flashblock_without_a_state_root_is_a_violation(harness, committed):
    assert stream(harness, 0, committed + NEW, state_root=bytes(32)) == []
    assert ("extend_payload_errors", "no_state_root") in counted_reasons(harness.actions)


def test_builder_that_restarts_inside_its_own_block_resumes_it(harness, samples):
    connected = events.ClientConnectionEvent(BUILDER, True, is_external=True)
    harness.dispatch(connected)
    identifier = harness.open_block()
    harness.dispatch(events.PayloadIdReceivedEvent(BUILDER, identifier, BUILD))
    built = (samples.deposit, NEW[0])
    assert stream(harness, 0, built) == [(0, built)]
    harness.dispatch(events.FlashblockCommittedEvent(of_type(harness.actions, actions.SubmitFlashblockAction)[0].frame))
    resume = actions.ResumeBuilderAction(identifier, samples.attributes(transactions=built))
    assert resume in harness.respond(harness.dispatch(connected))
    assert stream(harness, 0, (*built, NEW[1])) == [(1, NEW[1:])]


def test_build_is_compared_with_another_leaders_flashblock_that_was_committed_meanwhile(harness):
    harness.dispatch(events.ClientConnectionEvent(BUILDER, True, is_external=True))
    harness.dispatch(events.PayloadIdReceivedEvent(BUILDER, harness.open_block(), BUILD))
    stream(harness, 0, [harness.samples.deposit])
    harness.commit(0, "external")
    harness.respond(harness.commit(1))
    assert stream(harness, 1, NEW[:1]) == stream(harness, 2, NEW[1:]) == []
