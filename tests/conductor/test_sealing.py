"""Tests of the commit path, through the conductor's core."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor import transcript
from flashblocks.conductor.actions import (
    CompleteCommitRequestAction,
    ProposeAction,
    PushBlockAction,
    QueryOpNodeAction,
    QueryRollupBoostAction,
    ScheduleTickAction,
    StartBuildAction,
    StartSequencerAction,
    TransferLeadershipAction,
    ValidatePayloadAction,
)
from flashblocks.conductor.control_table import Operation
from flashblocks.conductor.events import (
    BuilderState,
    BuilderStateEvent,
    CommitRequestedEvent,
    ConductorPausedEvent,
    EngineFailure,
    ExecutionModeEvent,
    FailureKind,
    FlashblockSubmittedEvent,
    LeadershipChangedEvent,
    OpNodeConnectionEvent,
    ProposalResultEvent,
    RollupBoostHealthEvent,
    StartBuildResultEvent,
    StateChangedEvent,
    TickEvent,
    ValidatePayloadResultEvent,
)
from flashblocks.conductor.proposals import NOT_LEADER, append_command, to_payload
from flashblocks.conductor.sealing import JOBS_MAX, SEALING_S, STREAM_WAIT_S_MAX, TOO_MANY_REQUESTS, WITHDRAWAL_REASON
from flashblocks.conductor.sealing_strategies import WAITING_FLASHBLOCKS_MAX
from flashblocks.conductor.upstream_health import HEALTH_CHECK_INTERVAL_S
from flashblocks.replicated_state.commands import (
    Append,
    Claim,
    Rejected,
    RejectionReason,
    Rewind,
    Seal,
    SealWithPayload,
    UnknownOutcome,
)
from flashblocks.wire.assembly import assemble
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.frames import build_frame
from tests.conductor.chain_builder import NODE, flashblock
from tests.conductor.sealing_harness import INVALID, Harness, with_transactions


def test_built_in_payload_is_sealed_by_reference_without_the_engine():
    harness = Harness(is_upstream=False)
    harness.commit_stream(2)
    harness.submit(harness.envelope(2))
    assert isinstance(harness.commit(), Seal) and harness.error is None
    harness.submit(harness.envelope(2))
    assert harness.actions == [CompleteCommitRequestAction(1, None)]


@pytest.mark.parametrize("change", [{"gas_used": 7}, {"block_hash": b"\x99" * 32}])
def test_built_in_payload_that_differs_is_rejected_and_not_replaced(change):
    harness = Harness(is_upstream=False)
    harness.commit_stream(2)
    envelope = harness.envelope(2)
    harness.submit(replace(envelope, payload=replace(envelope.payload, **change)))
    assert harness.actions == [
        CompleteCommitRequestAction(1, "prefix mismatch: block 2 must consist of flashblocks 0..1")
    ]


def test_built_in_payload_without_flashblocks_is_validated_and_stored_whole():
    harness = Harness(is_upstream=False)
    harness.submit(harness.envelope(1))
    harness.validate(INVALID)
    assert harness.error == "payload validation failed: invalid"
    harness.submit(harness.envelope(1))
    harness.validate()
    assert isinstance(harness.commit(), SealWithPayload)


def test_requests_are_limited_and_all_fail_when_leadership_is_lost():
    harness = Harness(is_upstream=False)
    for token in range(JOBS_MAX + 1):
        harness.submit(harness.envelope(1), token)
    assert harness.actions == [CompleteCommitRequestAction(JOBS_MAX, TOO_MANY_REQUESTS)]
    harness.elected = False
    responses = [each for each in harness.dispatch(LeadershipChangedEvent(False)) if hasattr(each, "token")]
    assert responses == [CompleteCommitRequestAction(token, NOT_LEADER) for token in range(JOBS_MAX)]


def test_seal_in_flight_is_not_reported_as_rejected_when_leadership_is_lost():
    harness = Harness(is_upstream=False)
    harness.commit_stream(1)
    harness.submit(harness.envelope(1))
    seal = harness.last_action(ProposeAction)
    harness.elected = False
    harness.dispatch(LeadershipChangedEvent(False))
    assert CompleteCommitRequestAction not in harness.action_types()
    harness.dispatch(ProposalResultEvent(seal, UnknownOutcome("leadership lost")))
    assert harness.error == "leadership lost while committing log"


def test_upstream_flashblocks_beyond_the_queue_limit_lose_no_transaction():
    harness = Harness(is_upstream=True)
    harness.stream(0)
    first = harness.last_action(ProposeAction)
    count = WAITING_FLASHBLOCKS_MAX + 10
    for index in range(1, count):
        harness.stream(index)
        assert ProposeAction not in harness.action_types()
    harness.commit(first)
    while ProposeAction in harness.action_types():
        harness.commit()
    entries = harness.state.open_block.entries
    assert len(entries) == 1 + WAITING_FLASHBLOCKS_MAX
    assert assemble([decode_body(entry.body) for entry in entries]) == harness.envelope(count)


def test_upstream_payload_waits_briefly_for_the_stream_and_its_rest_is_published_first():
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.submit(harness.envelope(3))
    assert harness.last_action(ScheduleTickAction).at_s == harness.now + STREAM_WAIT_S_MAX
    harness.wait(STREAM_WAIT_S_MAX)
    harness.validate()
    harness.confirm_results(harness.envelope(1))
    rest = harness.commit()
    assert isinstance(rest, Append) and len(decode_body(rest.body).diff.transactions) == 2
    assert isinstance(harness.commit(), Seal) and harness.error is None


def test_upstream_payload_without_the_published_transactions_is_replaced_and_pushed():
    harness = Harness(is_upstream=True)
    harness.commit_stream(2)
    harness.submit(with_transactions(harness.envelope(2), b"a", b"b"))
    harness.validate()
    assert harness.start_build(due_in_s=1.0).no_tx_pool
    harness.return_payload(harness.envelope(2))
    harness.validate()
    harness.commit()
    assert harness.error.startswith("prefix mismatch")
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), (1, harness.parent_hash), active=True)
    assert harness.last_action(PushBlockAction).block.number == 2


@pytest.mark.parametrize("kind", [FailureKind.INVALID, FailureKind.UNKNOWN])
def test_flashblocks_are_withdrawn_only_if_the_engine_refuses_them_twice(kind):
    harness = Harness(is_upstream=True)
    harness.commit_stream(2)
    harness.submit(harness.envelope(2))
    harness.validate(INVALID)
    for failure in (INVALID, EngineFailure(kind, "failed")):
        harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), failure))
    proposals = [each.command for each in harness.actions if isinstance(each, ProposeAction)]
    rewind = Rewind(harness.state.epoch + 1, harness.state.owner, 1, harness.parent_hash, WITHDRAWAL_REASON)
    assert proposals == ([rewind] if kind is FailureKind.INVALID else [])


def test_new_upstream_leader_seals_the_open_block_when_it_is_due_and_only_then_starts():
    harness = Harness(is_upstream=True, leads=False)
    harness.chain.add_flashblocks(2)
    harness.elect()
    harness.commit_claim()
    assert StartSequencerAction not in harness.action_types()
    assert not harness.start_build(due_in_s=0.5).no_tx_pool
    assert harness.last_action(ScheduleTickAction).at_s == pytest.approx(harness.now + 0.5 - SEALING_S)
    harness.wait(0.5)
    harness.return_payload(harness.envelope(2))
    harness.wait(STREAM_WAIT_S_MAX)
    harness.validate()
    harness.commit()
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction))
    assert harness.last_action(StartSequencerAction).block_hash == harness.envelope(2).payload.block_hash


def test_incident_transcript_shows_the_decisions():
    harness = Harness(is_upstream=True)
    harness.commit_stream(2)
    harness.submit(harness.envelope(2))
    event = ValidatePayloadResultEvent(harness.last_action(ValidatePayloadAction), INVALID)
    assert [transcript.describe(each) for each in (event, *harness.dispatch(event))] == [
        "ValidatePayloadResultEvent (ValidatePayloadAction (block 2)) (EngineFailure kind=invalid message=invalid)",
        "StartBuildAction block=block 2 no_tx_pool",
    ]
    story = b"".join(harness.core.story.encode_lines())
    assert to_payload(harness.envelope(2), None).body.hex().encode() not in story


@pytest.mark.parametrize("mode", ["dry_run", "disabled"])
def test_no_flashblock_is_proposed_unless_the_mode_is_enabled(mode):
    harness = Harness(is_upstream=True)
    harness.dispatch(ExecutionModeEvent(mode))
    harness.stream(0)
    assert ProposeAction not in harness.action_types()
    harness.dispatch(ExecutionModeEvent("enabled"))
    harness.stream(1)
    assert len(decode_body(harness.commit().body).diff.transactions) == 2


@pytest.mark.parametrize(("transaction", "status"), [(b"\x7e deposit", 200), (b"\2 from the pool", 206)])
def test_206_counts_against_a_leader_only_if_the_builder_missed_a_pool_transaction(transaction, status):
    harness = Harness(is_upstream=True)
    harness.submit(with_transactions(harness.envelope(1), transaction))
    harness.wait(STREAM_WAIT_S_MAX)
    assert harness.health_after(206) == status


def test_206_of_a_former_leader_is_excused_until_the_next_health_check():
    harness = Harness(is_upstream=True)
    assert harness.health_after(206) == 200
    harness.elected = False
    harness.dispatch(LeadershipChangedEvent(False))
    harness.now += HEALTH_CHECK_INTERVAL_S - 1
    assert harness.health_after(206) == 200
    harness.now += 2
    assert harness.health_after(206) == 206


@pytest.mark.parametrize("is_upstream", [True, False])
def test_503_counts_unless_upstreams_client_has_the_committed_head(is_upstream):
    harness = Harness(is_upstream=is_upstream, leads=False)
    harness.now += 10
    assert harness.health_after(206) == 206
    assert harness.health_after(503) == harness.health_after(503, engine_head_number=0) == 503
    assert harness.health_after(503, engine_head_number=1) == (200 if is_upstream else 503)


@pytest.mark.parametrize(("engine_head", "status"), [(0, 503), (1, 200), (2, 200)])
def test_503_ends_with_a_rewind_that_discards_the_blocks_which_the_client_lacked(engine_head, status):
    harness = Harness(is_upstream=True, leads=False)
    machine = harness.chain.state_machine
    target = machine.head
    harness.chain.add_blocks(2)
    harness.dispatch(TickEvent())
    harness.now += 10
    assert harness.health_after(503, engine_head_number=engine_head) == 503
    _, (change,) = machine.apply(Rewind(machine.state.epoch + 1, "sequencer-1", *target, "a test"))
    harness.dispatch(StateChangedEvent(change, False))
    assert harness.core.observed.rollup_boost_status == status


def test_upstream_flashblock_that_cannot_be_decoded_ends_the_stream_of_its_block():
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.dispatch(FlashblockSubmittedEvent(build_frame(flashblock(2, 1, harness.parent_hash), b"", b"")))
    harness.stream(2)
    assert ProposeAction not in harness.action_types()


def test_built_in_payload_is_not_sealed_once_another_flashblock_has_been_committed():
    harness = Harness(is_upstream=False)
    harness.commit_stream(1)
    payload = to_payload(harness.envelope(1), harness.state.open_block)
    harness.stream(1)
    harness.commit()
    harness.dispatch(CommitRequestedEvent(1, payload))
    assert harness.error.startswith("prefix mismatch")


def test_built_in_payload_is_validated_if_an_earlier_leader_opened_its_block():
    harness = Harness(is_upstream=False, leads=False)
    harness.chain.add_flashblocks(1)
    harness.become_leader()
    harness.stream(1)
    harness.commit()
    harness.submit(harness.envelope(1))
    assert harness.error.startswith("prefix mismatch")
    harness.submit(harness.envelope(2))
    assert harness.action_types() == {ValidatePayloadAction}


def test_open_block_without_hashes_is_rebuilt_and_validated_before_our_sequencer_starts():
    harness = Harness(is_upstream=False, leads=False)
    first = flashblock(2, 0, harness.parent_hash)
    first = replace(first, diff=replace(first.diff, block_hash=OMITTED_HASH))
    harness.chain.state_machine.apply(
        append_command(3, NODE, build_frame(first, encode_body(first), harness.parent_hash))
    )
    harness.elect()
    harness.commit_claim()
    assert harness.start_build().no_tx_pool
    harness.return_payload(harness.envelope(1))
    harness.validate()
    assert [type(harness.commit()) for _ in range(2)] == [Append, Seal]


@pytest.mark.parametrize("is_single_flashblock", [False, True])
def test_seal_records_the_finalized_block(is_single_flashblock):
    harness = Harness(is_upstream=False)
    harness.poll_op_node(finalized_number=1, active=True)
    if is_single_flashblock:
        harness.stream(0, single_flashblock=True)
    else:
        harness.commit_stream(1)
        harness.submit(harness.envelope(1))
    assert harness.commit().final == 1
    assert harness.state.head_number == 2


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        (Rejected(RejectionReason.PREFIX_MISMATCH, "why"), "prefix mismatch: why"),
        (Rejected(RejectionReason.FLASHBLOCKS_COMMITTED, "why"), "prefix mismatch: why"),
        (Rejected(RejectionReason.OTHER_PAYLOAD, "why"), "prefix mismatch: why"),
        (Rejected(RejectionReason.STALE_EPOCH, "why"), NOT_LEADER),
        (Rejected(RejectionReason.QUEUE_FULL, "why"), f"{RejectionReason.QUEUE_FULL.value}: why"),
        (UnknownOutcome("timeout"), "timed out enqueuing operation"),
    ],
)
def test_payload_is_not_sealed_unless_its_last_flashblock_is_committed(outcome, error):
    harness = Harness(is_upstream=True)
    harness.submit(harness.envelope(1))
    harness.wait(STREAM_WAIT_S_MAX)
    harness.validate()
    harness.dispatch(ProposalResultEvent(harness.last_action(ProposeAction), outcome))
    assert harness.error == error and ProposeAction not in harness.action_types()


def test_validation_from_an_earlier_epoch_counts_neither_for_its_payload_nor_for_the_next():
    harness = Harness(is_upstream=False)
    harness.submit(harness.envelope(1))
    validation = harness.last_action(ValidatePayloadAction)
    harness.commit(ProposeAction(Claim(5, NODE), 1.0))
    assert harness.error == NOT_LEADER
    harness.submit(harness.envelope(2), token=2)
    assert harness.dispatch(ValidatePayloadResultEvent(validation, None)) == []


def test_upstream_flashblocks_of_a_build_from_an_earlier_epoch_are_not_proposed():
    harness = Harness(is_upstream=True)
    harness.stream(0)
    first = harness.last_action(ProposeAction)
    harness.stream(1)
    harness.commit(ProposeAction(Claim(5, NODE), 1.0))
    harness.commit(first)
    assert ProposeAction not in harness.action_types()
    harness.stream(2)
    assert ProposeAction not in harness.action_types()


def test_upstream_build_that_starts_again_drops_its_waiting_flashblocks_and_repeats_none():
    harness = Harness(is_upstream=True)
    harness.stream(0)
    first = harness.last_action(ProposeAction)
    harness.stream(1)
    harness.stream(0)
    harness.commit(first)
    assert ProposeAction not in harness.action_types()


def test_upstream_payload_follows_the_flashblock_in_flight_and_then_closes_the_stream():
    harness = Harness(is_upstream=True)
    harness.stream(0)
    first = harness.last_action(ProposeAction)
    harness.submit(harness.envelope(2))
    harness.wait(STREAM_WAIT_S_MAX)
    harness.validate()
    assert ProposeAction not in harness.action_types()
    harness.commit(first)
    harness.confirm_results(harness.envelope(1))
    rest = harness.last_action(ProposeAction)
    harness.stream(1)
    harness.stream(2)
    harness.commit(rest)
    assert isinstance(harness.commit(), Seal) and harness.error is None


def test_invalid_payload_on_another_parent_leaves_the_open_block_alone():
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.submit(assemble([flashblock(2, 0, b"\x99" * 32)]))
    harness.wait(STREAM_WAIT_S_MAX)
    harness.validate(INVALID)
    assert harness.error == "payload validation failed: invalid"


@pytest.mark.parametrize("is_committed", [False, True])
def test_open_block_that_grows_while_the_engine_refuses_it_is_not_withdrawn(is_committed):
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.submit(harness.envelope(1))
    harness.validate(INVALID)
    harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), INVALID))
    build = harness.last_action(StartBuildAction)
    harness.stream(1)
    if is_committed:
        harness.commit()
    harness.dispatch(StartBuildResultEvent(build, INVALID))
    assert harness.error is not None and ProposeAction not in harness.action_types()


def test_published_flashblocks_are_sealed_when_an_operator_stops_upstreams_sequencer():
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.dispatch(ConductorPausedEvent())
    harness.stream(1)
    last = harness.last_action(ProposeAction)
    harness.stream(2)
    harness.poll_op_node(active=False)
    assert StartBuildAction not in harness.action_types()
    harness.commit(last)
    assert ProposeAction not in harness.action_types()
    assert harness.start_build().no_tx_pool
    harness.return_payload(harness.envelope(2))
    harness.validate()
    assert isinstance(harness.commit(), Seal)


@pytest.mark.parametrize(("status", "withholds"), [(200, True), (206, False)])
def test_flashblocks_are_withheld_once_upstream_passes_over_a_working_builder(status, withholds):
    harness = Harness(is_upstream=True)
    harness.commit_stream(2)
    harness.submit(with_transactions(harness.envelope(2), harness.envelope(1).payload.transactions[0], b"other"))
    harness.dispatch(RollupBoostHealthEvent(status, harness.last_action(QueryRollupBoostAction)))
    harness.stream(2)
    assert (ProposeAction not in harness.action_types()) is withholds


def test_open_block_is_not_withdrawn_under_an_override(monkeypatch):
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    monkeypatch.setattr(Harness, "raft_status", replace(harness.raft_status, overridden=True))
    harness.submit(harness.envelope(1))
    harness.validate(INVALID)
    for _ in range(2):
        harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), INVALID))
    assert harness.error is not None and ProposeAction not in harness.action_types()


def test_upstream_stream_leaves_room_for_the_flashblock_that_completes_the_block(monkeypatch):
    monkeypatch.setattr("flashblocks.conductor.sealing_strategies.STREAMED_FLASHBLOCKS_MAX", 2)
    harness = Harness(is_upstream=True)
    harness.commit_stream(2)
    harness.stream(2)
    assert ProposeAction not in harness.action_types()


def test_new_upstream_leader_syncs_an_engine_that_lacks_the_parent_and_builds_again():
    harness = Harness(is_upstream=True, leads=False)
    harness.chain.add_flashblocks(1)
    harness.elect()
    harness.commit_claim()
    syncing = EngineFailure(FailureKind.SYNCING, "syncing")
    harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), syncing))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction))
    assert StartBuildAction in harness.action_types()


@pytest.mark.parametrize(
    "status",
    [{"head": (1, b"\x66" * 32)}, {"head": (2, b"\x66" * 32), "safe_number": 2, "safe_hash": b"\x66" * 32}],
    ids=["replaced", "derived"],
)
def test_engine_is_not_moved_to_the_committed_head_while_upstreams_op_node_is_on_another_branch(status):
    harness = Harness(is_upstream=True, leads=False)
    harness.chain.add_flashblocks(1)
    harness.poll_op_node(is_upstream=True, **status)
    harness.elect()
    harness.commit_claim()
    assert harness.core.control.in_progress.operation is Operation.START
    assert StartBuildAction not in harness.action_types()


def test_late_result_for_the_open_block_does_not_end_the_transfer_that_replaced_the_start():
    harness = Harness(is_upstream=True, leads=False)
    harness.chain.add_flashblocks(1)
    harness.elect()
    harness.commit_claim()
    build = harness.last_action(StartBuildAction)
    harness.run(0)
    harness.dispatch(OpNodeConnectionEvent(False))
    assert TransferLeadershipAction in harness.action_types()
    harness.dispatch(StartBuildResultEvent(build, EngineFailure(FailureKind.SYNCING, "syncing")))
    assert harness.core.control.in_progress.operation is Operation.TRANSFER


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_queued_job_for_the_open_block_does_not_begin_once_it_is_abandoned(is_abandoned):
    harness = Harness(is_upstream=True)
    harness.commit_stream(1)
    harness.core.sealer.finish_open_block()
    if is_abandoned:
        harness.core.sealer.abandon_result()
    harness.wait(0)
    assert (StartBuildAction in harness.action_types()) is not is_abandoned


def test_followers_excuse_for_206_does_not_cover_503_and_ends_with_a_healthy_status():
    harness = Harness(is_upstream=True, leads=False)
    harness.dispatch(BuilderStateEvent(BuilderState.IN_SYNC))
    assert [harness.health_after(status) for status in (206, 206, 503, 200, 206)] == [200, 200, 503, 200, 206]
