"""rollup-boost submits only for the block that can still be sealed, across seals, rewinds and leader changes."""

import pytest
from msgspec.structs import replace

from flashblocks.rollup_boost import actions, events
from flashblocks.rollup_boost.block_registry import BLOCKS_KEPT_MAX
from flashblocks.rollup_boost.core import EARLY_FRAMES_MAX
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


def test_unrequested_and_unreadable_input_is_bounded_and_counted(harness):
    assert counted_reasons(harness.dispatch(events.MalformedMessageEvent("?"))) == [
        ("extend_payload_errors", "garbage")
    ]
    harness.open_block()
    flashblock = harness.samples.flashblock(0, identifier=b"unknown!")
    early = events.FlashblockReceivedEvent(harness.samples.frame(flashblock), flashblock)
    harness.dispatch(*[early] * EARLY_FRAMES_MAX)
    assert counted_reasons(harness.dispatch(early)) == [("current_payload_id_mismatch", "payload_id")]


def test_eviction_spares_the_current_block_and_its_ids(harness):
    evicted = harness.open_block(gas_limit=1)
    current = harness.open_block()
    aliases = {BUILDER: b"builders", EL: b"fallback"}
    harness.dispatch(*(events.PayloadIdReceivedEvent(target, current, alias) for target, alias in aliases.items()))
    for number in range(1, BLOCKS_KEPT_MAX + 1):
        harness.commit_other(number)
    harness.dispatch(events.PayloadIdReceivedEvent(EL, evicted, evicted))
    assert harness.core.block(evicted) is None
    assert [harness.core.block(alias).payload_id for alias in aliases.values()] == [current, current]


def test_committed_flashblock_without_hashes_is_neither_resumed_nor_returned(harness):
    harness.commit(0)
    harness.dispatch(events.FlashblockCommittedEvent(replace(harness.frame(1, epoch=1), block_hash=bytes(32))))
    own = harness.open_block(gas_limit=2)
    assert of_type(harness.actions, actions.ForwardForkchoiceAction)[-1].payload_id == own
    harness.dispatch(events.FlashblockCommittedEvent(replace(harness.frame(2, epoch=1), block_hash=bytes(32))))
    assert not of_type(harness.dispatch(events.GetPayloadEvent(9, own)), actions.ReturnEnvelopeAction)


@pytest.mark.parametrize("obstacle", [None, "builder is down", "builder fails", "not executed", "rewound"])
def test_block_on_demand_is_reported_as_sealed_only_if_no_client_needs_its_payload(harness, obstacle):
    identifier = harness.open_block(is_on_demand=True)
    frame = harness.samples.frame(harness.samples.flashblock(0, identifier=identifier), epoch=1)
    pending = harness.dispatch(events.FlashblockCommittedEvent(replace(frame, single_flashblock=True)))
    if obstacle != "not executed":
        pending = harness.respond(pending)
    if obstacle == "builder is down":
        harness.dispatch(events.ClientConnectionEvent(BUILDER, False))
    elif obstacle == "builder fails":
        harness.respond(pending, ApplyStatus.UNKNOWN_PARENT)
    elif obstacle == "rewound":
        harness.respond(pending)
        harness.dispatch(events.RewindEvent(2, 99, 1))
    (response,) = of_type(harness.dispatch(events.GetPayloadEvent(9, identifier)), actions.ReturnEnvelopeAction)
    assert response.envelope.is_sealed is (obstacle is None)


def test_builder_that_reconnects_resumes_the_newest_block(harness):
    harness.commit_other(99)
    identifier = harness.open_block()
    assert actions.ResumeBuilderAction(identifier) in harness.dispatch(events.ClientConnectionEvent(BUILDER, True))
