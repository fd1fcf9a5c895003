"""rollup-boost submits only for the block that can still be sealed, across seals, rewinds and leader changes."""

import pytest

from flashblocks.rollup_boost import actions, events
from flashblocks.rollup_boost.events import ApplyStatus
from tests.rollup_boost.core_harness import BUILDER, EL, counted_reasons, of_type, positions


def test_each_position_is_published_once_unless_a_rewind_has_discarded_it(harness):
    rewind = events.RewindEvent(2, 98, 1)
    for number in (98, 99, 100, 100):
        harness.commit_other(number)
    for _ in range(2):  # a conductor that reconnects repeats everything
        harness.dispatch(rewind)
        harness.commit_other(98, epoch=2)
        harness.commit_other(99, epoch=2, era=1)
    assert positions(harness.actions, actions.PublishFlashblockAction) == [(98, 0), (99, 0), (100, 0), (99, 0)]


@pytest.mark.parametrize(
    "end",
    [
        lambda harness: harness.dispatch(events.BlockSealedEvent(100, 1)),
        lambda harness: harness.dispatch(events.RewindEvent(2, 99, 1)),
        lambda harness: harness.dispatch(
            events.ForkchoiceUpdatedEvent(2, bytes(32), harness.samples.attributes(), bytes(8))
        ),
        lambda harness: harness.commit_other(101),
        lambda harness: harness.get_payload(),
    ],
    ids=["sealed", "rewound", "other build", "later commit", "payload returned"],
)
def test_nothing_is_submitted_or_accepted_for_a_block_that_has_ended(harness, end):
    harness.commit_other(99)
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.receive(1)
    end(harness)
    assert not of_type(harness.validate(1), actions.SubmitFlashblockAction)
    assert [metric for metric, _ in counted_reasons(harness.receive(2))] == ["flashblocks_late"]


@pytest.mark.parametrize(
    "repeat",
    [
        lambda harness: harness.dispatch(events.BlockSealedEvent(99, 1)),
        lambda harness: harness.commit_other(99),
        lambda harness: harness.open_block(),
    ],
    ids=["parent's seal", "parent's commit", "forkchoice update"],
)
def test_late_or_repeated_message_does_not_end_the_open_block(harness, repeat):
    harness.open_block()
    harness.receive(0)
    repeat(harness)
    assert positions(harness.validate(0), actions.SubmitFlashblockAction) == [(100, 0)]


def test_block_that_op_node_starts_before_the_rewind_is_reported_outlasts_the_old_chain(harness):
    identifier = harness.open_block(era=1)
    validation = harness.receive(0, identifier=identifier)
    harness.commit(0, "old chain")
    harness.dispatch(events.BlockSealedEvent(100, 1), events.RewindEvent(2, 99, 1), events.LeadershipEvent(2, True))
    harness.dispatch(events.BlockSealedEvent(100, 1))
    assert positions(harness.respond(validation), actions.SubmitFlashblockAction) == [(100, 0)]


@pytest.mark.parametrize("leadership", [events.LeadershipEvent(1, False), events.LeadershipEvent(3, True)])
def test_commit_from_before_a_rewind_is_ignored_after_a_leader_change(harness, leadership):
    harness.dispatch(events.RewindEvent(2, 99, 1), leadership)
    assert harness.commit(0, epoch=1) == []


def test_republished_flashblock_does_not_reopen_a_sealed_block(harness):
    harness.open_block()
    harness.receive_validate_commit(0)
    harness.dispatch(events.BlockSealedEvent(100, 1))
    harness.commit(0, epoch=2)
    assert counted_reasons(harness.receive(1)) == [("flashblocks_late", "late")]


@pytest.mark.parametrize(
    ("resume", "indices"),
    [
        (lambda harness: harness.dispatch(events.LeadershipEvent(2, True)), [0, 1, 2]),
        (lambda harness: harness.commit(0), [1, 2]),
    ],
    ids=["new epoch", "commit"],
)
def test_all_rejected_submissions_are_repeated(harness, resume, indices):
    harness.commit_other(99)
    identifier = harness.open_block()
    for index in range(3):
        harness.receive(index)
        harness.validate(index)
    harness.dispatch(events.FlashblockRejectedEvent(identifier, 1, "transferring"))
    assert positions(resume(harness), actions.SubmitFlashblockAction) == [(100, index) for index in indices]


def test_all_flashblocks_that_overtake_the_builders_own_payload_id_are_kept(harness):
    identifier = harness.open_block()
    for index in (1, 0):
        harness.receive(index, identifier=b"builders")
    harness.receive(2, identifier=b"unknown!")
    confirmed = harness.dispatch(events.PayloadIdReceivedEvent(BUILDER, identifier, b"builders"))
    assert counted_reasons(confirmed) == [("pending_flashblocks_dropped", "payload_id")]
    assert len(harness.core.block(identifier).entries) == 2


def test_block_counts_as_executed_only_by_its_hash_and_between_its_commit_and_a_rewind(harness):
    block_hash = harness.frame(0).block_hash
    harness.open_block()
    harness.receive(0)
    harness.validate(0)
    assert harness.core.has_executed(EL, block_hash) is None
    harness.commit(0)
    harness.commit_other(101)
    assert (harness.core.has_executed(EL, block_hash), harness.core.has_executed(EL, bytes(32))) == (True, None)
    harness.dispatch(events.RewindEvent(2, 99, 1))
    assert harness.core.has_executed(EL, block_hash) is None


def test_clients_finish_a_sealed_parent_before_they_get_its_child(harness):
    pending = [action for number in (98, 99, 100) for action in harness.commit_other(number)]
    assert positions(pending, actions.ApplyFlashblockAction) == [(98, 0)]
    while pending:
        pending = harness.respond(pending)
    requests = of_type(harness.actions, actions.ApplyFlashblockAction)
    for target in (EL, BUILDER):
        assert [each.frame.number for each in requests if each.target is target] == [98, 99, 100]


@pytest.mark.parametrize("end", [events.BlockSealedEvent(100, 1), events.RewindEvent(2, 99, 1)])
def test_clients_get_no_flashblock_that_a_seal_or_a_rewind_has_left_out(harness, end):
    harness.open_block()
    validation = harness.receive(0)
    harness.receive(1)
    harness.commit(0)
    if isinstance(end, events.RewindEvent):
        harness.commit(1)
    harness.dispatch(end)
    assert not of_type(harness.respond(validation), actions.ApplyFlashblockAction)


def test_result_for_a_flashblock_that_a_commit_has_removed_is_ignored(harness):
    harness.open_block()
    harness.respond(harness.receive(0))
    validation = harness.receive(1)
    harness.commit(0, "other leader")
    (request,) = of_type(harness.respond(validation), actions.ApplyFlashblockAction)
    assert request.frame == harness.frame(0, "other leader", epoch=1)


def test_client_that_rejects_a_committed_flashblock_gets_it_again_only_after_it_reconnects(harness):
    harness.dispatch(events.ClientConnectionEvent(BUILDER, False))
    harness.respond(harness.commit_other(99))
    assert not of_type(harness.respond(harness.commit(0), ApplyStatus.INVALID), actions.ApplyFlashblockAction)
    assert (100, 0) in positions(
        harness.dispatch(events.ClientConnectionEvent(EL, True)), actions.ApplyFlashblockAction
    )
