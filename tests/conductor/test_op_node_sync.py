"""An op-node reaches the committed head from any position, and nothing that it had before a rewind is adopted."""

import pytest

from flashblocks.conductor import actions, events
from flashblocks.conductor.catch_up import CATCH_UP_BATCH_BLOCKS
from flashblocks.conductor.op_node_sync import IMPORT_POLL_S_MIN, STALL_S_MAX, SYNC_RETRY_S_FIRST
from flashblocks.conductor.reorgs import ORPHANED_ORIGIN_REASON
from flashblocks.replicated_state.commands import Rewind, SnapshotRestored
from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS, envelope_to_bytes
from tests.conductor.chain_builder import ChainBuilder
from tests.conductor.core_harness import OTHER, CoreHarness, rewind

UNCOMMITTED = b"\x99" * 32


def block(harness, number):
    return number, harness.chain.state_machine.state.hash_at(number)


def respond(harness, head=None, **status):
    harness.report_op_node_status(harness.last_action(actions.QueryOpNodeAction), head, **status)


def start_pass(harness, head, **status):
    harness.dispatch(events.StateChangedEvent(SnapshotRestored(3, OTHER, *harness.chain.state_machine.head), True))
    respond(harness, head, **status)


def push(harness, ok=True):
    """Respond to the push in flight, and return its block number."""
    request = harness.last_action(actions.PushBlockAction)
    harness.dispatch(events.PushBlockResultEvent(request, ok))
    return request.block.number


def wait(harness, seconds):
    harness.now += seconds
    harness.dispatch(events.TickEvent())


def test_every_missing_block_is_pushed_in_order():
    harness = CoreHarness(blocks=4)
    start_pass(harness, block(harness, 1))
    assert [push(harness) for _ in range(3)] == [2, 3, 4]


@pytest.mark.parametrize("ok", [False, True], ids=["rejected", "accepted but not imported"])
def test_pushes_begin_deeper_while_the_op_node_stays_on_another_branch(ok):
    harness = CoreHarness(blocks=20)
    start_pass(harness, (20, UNCOMMITTED))
    for _ in range(2 if ok else 1):
        assert push(harness, ok) == 20
        respond(harness, (20, UNCOMMITTED))
    assert push(harness) == 21 - CATCH_UP_BATCH_BLOCKS


@pytest.mark.parametrize("engine_syncing", [False, True])
def test_op_node_that_is_far_behind_is_offered_the_head_and_left_alone_while_it_syncs(engine_syncing):
    harness = CoreHarness(blocks=ENGINE_SYNC_GAP_BLOCKS + 2)
    start_pass(harness, block(harness, 1))
    assert push(harness) == ENGINE_SYNC_GAP_BLOCKS + 2
    assert harness.core.observed.head_number == 1
    respond(harness, block(harness, 1), engine_syncing=engine_syncing)
    pushed = [each.block.number for each in harness.actions if isinstance(each, actions.PushBlockAction)]
    assert pushed == ([] if engine_syncing else [2])


def test_256_small_blocks_are_pushed_if_the_clients_cannot_fetch_them():
    harness = CoreHarness(blocks=257)
    start_pass(harness, block(harness, 1))
    assert push(harness) == 257
    for number in range(2, 258):
        if actions.PushBlockAction not in harness.action_types():
            respond(harness, block(harness, number - 1))
        assert push(harness) == number


def test_block_that_upstreams_op_node_has_only_queued_is_read_back_and_then_backfilled():
    harness = CoreHarness()
    harness.chain.add_blocks(1)
    start_pass(harness, block(harness, 1), is_upstream=True)
    push(harness)
    assert harness.core.observed.head_number == 1
    respond(harness, block(harness, 1), is_upstream=True)
    assert harness.actions == [actions.ScheduleTickAction(harness.now + IMPORT_POLL_S_MIN)]
    wait(harness, STALL_S_MAX)
    respond(harness, block(harness, 1), is_upstream=True)
    assert actions.BackfillOpNodeAction in harness.action_types()


def test_pass_is_repeated_after_a_query_without_a_response():
    harness = CoreHarness(blocks=2)
    harness.poll_op_node(block(harness, 1))
    harness.dispatch(events.OpNodeStatusEvent(harness.last_action(actions.QueryOpNodeAction), None))
    wait(harness, SYNC_RETRY_S_FIRST)
    respond(harness, block(harness, 1))
    assert push(harness) == 2


def test_op_node_follows_a_rewind_that_arrives_in_a_replay():
    harness = CoreHarness(blocks=3)
    discarded = block(harness, 3)
    _, (change,) = harness.chain.state_machine.apply(Rewind(4, OTHER, *block(harness, 1), "why"))
    harness.dispatch(events.StateChangedEvent(change, True))
    wait(harness, 0.0)
    respond(harness, discarded)
    assert actions.RewindOpNodeAction(*block(harness, 1)) in harness.actions


def test_sequencer_on_an_uncommitted_block_is_rewound_and_must_follow_the_newest_rewind():
    harness = CoreHarness(blocks=3)
    harness.become_leader()
    target = rewind(harness, 1)
    respond(harness, (4, UNCOMMITTED), active=True)
    first = harness.last_action(actions.RewindOpNodeAction)
    assert first == actions.RewindOpNodeAction(*target)
    rewind(harness, 1)
    harness.dispatch(events.RewindOpNodeResultEvent(first, ok=True))
    assert harness.core.sealer.epoch is None


def test_upstreams_op_node_on_a_sibling_of_a_rewinds_target_is_rewound():
    harness = CoreHarness(blocks=3)
    rewind(harness, 2)
    harness.chain.add_blocks(3)
    target = rewind(harness, 1)
    respond(harness, (target[0], UNCOMMITTED), is_upstream=True)
    assert actions.RewindOpNodeAction(*target) in harness.actions


@pytest.mark.parametrize("obstacle", [None, "rewind", "flashblocks"])
def test_fetched_block_is_adopted_unless_the_committed_chain_contradicts_it(obstacle):
    ahead = ChainBuilder()
    ahead.add_blocks(2)
    harness = CoreHarness()
    harness.elect()
    harness.commit_claim()
    start_pass(harness, ahead.state_machine.head)
    fetch = harness.last_action(actions.FetchBlockAction)
    if obstacle == "rewind":
        rewind(harness, 0)
    elif obstacle == "flashblocks":
        harness.chain.add_flashblocks(4)
    harness.dispatch(events.BlockFetchedEvent(fetch, envelope_to_bytes(ahead.envelopes[2])))
    assert (actions.ProposeAction in harness.action_types()) is (obstacle is None)


def test_status_from_before_the_start_does_not_hide_a_sequencer_that_must_stop():
    harness = CoreHarness()
    stale = actions.QueryOpNodeAction(harness.core.control.operation_count)
    harness.become_leader()
    harness.report_op_node_status(stale, active=False)
    harness.elected = False
    assert actions.StopSequencerAction() in harness.dispatch(events.LeadershipChangedEvent(False))


def test_follower_stops_a_sequencer_that_it_did_not_start():
    harness = CoreHarness()
    harness.poll_op_node(active=True)
    harness.dispatch(events.StopSequencerResultEvent(harness.last_action(actions.StopSequencerAction), True))
    assert harness.core.control.is_steady


def test_op_node_that_missed_three_rewinds_is_offered_their_targets_from_the_newest():
    harness = CoreHarness(blocks=9)
    discarded = block(harness, 9)
    targets = [rewind(harness, 8)]
    for _ in range(2):
        harness.chain.add_blocks(2, flashblocks=2)
        targets.append(rewind(harness, 1))
    for target in reversed(targets):
        respond(harness, discarded)
        request = harness.last_action(actions.RewindOpNodeAction)
        assert request == actions.RewindOpNodeAction(*target)
        harness.dispatch(events.RewindOpNodeResultEvent(request, ok=False))


@pytest.mark.parametrize(
    ("reason", "is_upstream", "is_rewound"),
    [("why", True, False), ("why", False, True), (ORPHANED_ORIGIN_REASON, True, True)],
)
def test_op_node_is_left_on_a_discarded_block_only_if_l1_would_restore_it(reason, is_upstream, is_rewound):
    harness = CoreHarness(blocks=3)
    harness.become_leader()
    discarded = block(harness, 3)
    rewind(harness, 2, reason)
    respond(harness, discarded, safe_number=3, safe_hash=discarded[1], is_upstream=is_upstream, active=True)
    assert (actions.RewindOpNodeAction in harness.action_types()) is is_rewound
    assert harness.core.sealer.epoch is None


def test_rejected_push_of_a_sub_second_block_is_not_taken_for_an_import():
    harness = CoreHarness()
    start_pass(harness, block(harness, 1))
    harness.chain.add_blocks(1, flashblocks=1)
    harness.now += 1.0
    harness.poll_op_node(block(harness, 1))
    assert push(harness, ok=False) == 2
    assert harness.core.observed.head_number == 1
    respond(harness, block(harness, 1))
    assert push(harness) == 2
    assert harness.core.observed.head_number == 2


def test_only_upstreams_safe_head_limits_an_operators_rewind():
    harness = CoreHarness(blocks=3)
    for is_upstream, derived_head in ((True, block(harness, 2)), (False, None)):
        harness.poll_op_node(safe_number=2, safe_hash=block(harness, 2)[1], is_upstream=is_upstream)
        assert harness.core.derived_head == derived_head


def test_resumed_follower_stops_a_sequencer_that_was_started_during_the_pause():
    harness = CoreHarness()
    harness.dispatch(events.ConductorPausedEvent())
    assert actions.StopSequencerAction() in harness.dispatch(events.ConductorResumedEvent(True))
