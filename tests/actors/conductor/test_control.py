"""The control loop carries out the core's requests, and reports their results and Raft's changes as they are."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.op_node_client import RewindOutcome
from flashblocks.actors.conductor.override import ACTIVATION_WAIT_S_MAX
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.conductor import actions, events
from flashblocks.conductor.outages import OUTAGE_S_MIN
from flashblocks.conductor.sealing_strategies import UpstreamStrategy
from flashblocks.raft.leader_loss import NO_HEARTBEAT, QUORUM_LOST
from flashblocks.replicated_state.commands import ChainRewound, EpochClaimed
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.wire.engine import envelope_to_bytes
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.jsonrpc import RpcError
from tests.conductor.chain_builder import GENESIS, NODE, ChainBuilder, flashblock
from tests.virtual_clock import on_virtual_clock

OTHER_HASH = b"\x99" * 32


class Harness:
    """A control loop at block 3. The test takes the place of its core, whose inputs are collected in `events`."""

    def __init__(self):
        self.chain = ChainBuilder()
        self.chain.add_blocks(3)
        self.state = self.chain.state_machine.state
        self.raft = Mock(replicated_state=self.state, is_leader=False, stall_s=0.0, node_id=NODE)
        self.selector = StateSelector(self.raft, Mock(), Mock(), (0, GENESIS))
        self.op_node, self.repair, self.blocks, self.check = (AsyncMock() for _ in range(4))
        unused = ("engine_calls", "stream", "rollup_boost", "execution", "trace", "metrics", "log")
        settings = Settings(
            name=NODE, data_dir="", raft_peers={NODE: ""}, raft_password_path="", op_node_url="", rollup_boost_ws_url=""
        )
        self.loop = ControlLoop(
            settings,
            self.selector,
            self.op_node,
            self.repair,
            own_blocks=self.blocks,
            rewind_check=self.check,
            random=float,
            **dict.fromkeys(unused, Mock()),
        )
        self.loop.core = Mock(step=self._step, control=self.loop.core.control)
        self.events = []
        self._requests = []

    def _step(self, event, raft_status, now):
        self.events.append(event)
        return [self._requests.pop()] if self._requests else []

    async def execute(self, request):
        """Return the events that follow the request within a second."""
        self._requests.append(request)
        self.loop.dispatch(events.TickEvent())
        self.events.clear()
        await asyncio.sleep(1)
        return self.events


@pytest.mark.parametrize(
    ("is_upstream", "replayed", "is_cancelled"), [(True, False, True), (True, True, False), (False, False, False)]
)
@on_virtual_clock
async def test_second_rewind_stops_moving_upstreams_client_to_the_first_target(
    world, is_upstream, replayed, is_cancelled
):
    harness = Harness()
    harness.op_node.is_upstream = is_upstream
    moves = []

    async def rewind_slowly(number, *_):
        moves.append(number)
        await asyncio.sleep(2)
        moves.append(number)
        return RewindOutcome.DONE

    harness.op_node.rewind.return_value = RewindOutcome.UNSUPPORTED
    (harness.repair if is_upstream else harness.op_node).rewind = rewind_slowly
    harness.loop.on_state_change(ChainRewound(2, NODE, 2, harness.state.hash_at(2), "first"), False)
    await harness.execute(actions.RewindOpNodeAction(2, harness.state.hash_at(2)))
    harness.loop.on_state_change(ChainRewound(3, NODE, 1, harness.state.hash_at(1), "second"), replayed)
    await asyncio.sleep(2)
    assert moves == ([2] if is_cancelled else [2, 2])


@pytest.mark.parametrize(
    ("outcome", "ok", "timed_out"),
    [(RewindOutcome.DONE, True, False), (RewindOutcome.REJECTED, False, False), (RewindOutcome.TIMED_OUT, False, True)],
)
@on_virtual_clock
async def test_rewind_without_a_response_is_neither_done_nor_rejected(world, outcome, ok, timed_out):
    harness = Harness()
    harness.op_node.rewind.return_value = outcome
    request = actions.RewindOpNodeAction(0, GENESIS)
    assert await harness.execute(request) == [events.RewindOpNodeResultEvent(request, ok, timed_out)]


@pytest.mark.parametrize(
    ("second", "is_allowed", "is_found"),
    [(OTHER_HASH, True, True), (OTHER_HASH, False, False), (None, True, False)],
    ids=["found", "refused by the quorum", "unknown block"],
)
@on_virtual_clock
async def test_reorg_is_followed_only_from_the_newest_common_block(world, second, is_allowed, is_found):
    harness = Harness()
    harness.repair.execution_hash_at.side_effect = {0: GENESIS, 1: harness.state.hash_at(1), 2: second}.get
    harness.check.may_follow_reorg.return_value = is_allowed
    request = actions.FindCommonAncestorAction(3)
    ancestor = (1, harness.state.hash_at(1)) if is_found else ()
    assert await harness.execute(request) == [events.CommonAncestorResultEvent(request, *ancestor)]


@pytest.mark.parametrize("caught_up", [False, True])
@on_virtual_clock
async def test_op_node_is_not_rewound_to_match_a_log_that_is_behind(world, caught_up):
    harness = Harness()
    harness.raft.caught_up = caught_up
    harness.repair.find_rewind_target.return_value = (0, GENESIS)
    (result,) = await harness.execute(actions.FindRewindTargetAction(9, OTHER_HASH))
    assert result.block_hash == (GENESIS if caught_up else None)


@on_virtual_clock
async def test_adoption_reads_the_clients_block_and_a_repair_prefers_the_committed_one(world):
    harness = Harness()
    client = ChainBuilder()
    client.add_blocks(4, flashblocks=1)
    harness.blocks.fetch.side_effect = client.envelopes.get
    for number, payload in ((4, envelope_to_bytes(client.envelopes[4])), (5, None)):
        request = actions.FetchBlockAction(number)
        assert await harness.execute(request) == [events.BlockFetchedEvent(request, payload)]
    request = actions.BackfillOpNodeAction(5)
    assert await harness.execute(request) == [events.BackfillFinishedEvent(request)]
    _, read_block = harness.repair.backfill.call_args.args
    assert [await read_block(3), await read_block(4)] == [harness.chain.envelopes[3], client.envelopes[4]]


@pytest.mark.parametrize("is_active", [False, True])
@on_virtual_clock
async def test_only_an_active_override_continues_from_the_op_nodes_head(world, is_active):
    harness = Harness()
    harness.selector.standalone = StandaloneStateMachine(harness.state, [], NODE)
    harness.selector.override_active = is_active
    request = actions.AdoptBlocksAction(1, 9, OTHER_HASH)
    assert await harness.execute(request) == [events.AdoptBlocksResultEvent(request, is_active)]
    assert harness.selector.standalone.state.head_number == (9 if is_active else 3)


@pytest.mark.parametrize("is_readable", [False, True])
@on_virtual_clock
async def test_override_waits_for_a_leader_without_a_quorum_to_step_down_and_needs_the_log(world, is_readable):
    harness = Harness()
    harness.raft.members.return_value = [Mock(voter=True, connected=each) for each in (True, True, False, False)]
    harness.raft.state_and_unapplied_commands = AsyncMock(
        side_effect=[(harness.state, []) if is_readable else TimeoutError]
    )
    assert await harness.execute(actions.OpenStandaloneAction()) == []
    harness.raft.leader.return_value = None
    harness.raft.is_transferring = True
    await asyncio.sleep(1)
    assert harness.events == [], "its transfer may still succeed"
    harness.raft.is_transferring = False
    await asyncio.sleep(1)
    assert [(each.ok, each.error is None) for each in harness.events] == [(is_readable, is_readable)]


@pytest.mark.parametrize(
    ("loss", "switch", "leaderless_ticks", "after_outage"),
    [
        (NO_HEARTBEAT, None, 0, False),
        (NO_HEARTBEAT, "paused", 0, True),
        (QUORUM_LOST, "stopped", 0, True),
        (None, "paused", 0, False),
        (None, None, 3, True),
    ],
)
@on_virtual_clock
async def test_election_says_whether_a_peer_may_have_been_overridden(
    world, loss, switch, leaderless_ticks, after_outage
):
    harness = Harness()
    if switch:
        setattr(harness.loop.core.control, switch, True)
    for tick in range(5 + leaderless_ticks):
        await asyncio.sleep(OUTAGE_S_MIN / 2)
        harness.raft.leader.return_value = "other" if tick < 5 else None
        harness.loop.dispatch(events.TickEvent())
        harness.loop.on_raft_change(EpochClaimed(1, "other"), replayed=tick >= 5)
    harness.loop.on_leader_loss(loss)
    harness.loop.on_leadership(True, term=2)
    assert harness.events[-1] == events.LeadershipChangedEvent(True, after_outage)


@pytest.mark.parametrize("is_rewind", [False, True], ids=["payload", "rewind"])
@on_virtual_clock
async def test_caller_gets_the_error_of_a_request_that_was_not_committed(world, is_rewind):
    harness = Harness()
    payload = harness.chain.envelopes[3].to_json()
    call = asyncio.create_task(
        harness.loop.rewind(0, GENESIS, "why") if is_rewind else harness.loop.commit_unsafe_payload(payload)
    )
    await asyncio.sleep(1)
    complete = actions.CompleteOperatorRequestAction if is_rewind else actions.CompleteCommitRequestAction
    await harness.execute(complete(harness.events[-1].token, "no quorum"))
    with pytest.raises(RpcError, match="no quorum"):
        await call


@pytest.mark.parametrize(("is_up", "stops", "ok"), [(True, True, True), (True, False, False), (False, False, True)])
@on_virtual_clock
async def test_sequencer_counts_as_stopped_only_if_it_says_so_or_is_down(world, is_up, stops, ok):
    harness = Harness()
    harness.loop.core.observed.op_node_up = is_up
    harness.op_node.stop.return_value = stops
    request = actions.StopSequencerAction()
    assert await harness.execute(request) == [events.StopSequencerResultEvent(request, ok)]


@pytest.mark.parametrize(("connected", "wait_s"), [(2, 0.0), (1, ACTIVATION_WAIT_S_MAX)])
@on_virtual_clock
async def test_override_has_no_effect_if_the_leader_does_not_step_down(world, connected, wait_s):
    harness = Harness()
    harness.raft.members.return_value = [Mock(voter=True, connected=each < connected) for each in range(3)]
    request = actions.OpenStandaloneAction()
    await harness.execute(request)
    await asyncio.sleep(wait_s)
    assert harness.events == [events.StandaloneOpenedEvent(request, False)] and harness.selector.standalone is None


@on_virtual_clock
async def test_raft_thread_hears_of_each_step_but_only_while_the_ticker_runs(world):
    harness = Harness()
    harness.loop.core.configure_mock(tick_due_at=asyncio.get_running_loop().time() + 60, step_timeout_s=1.5)
    harness.loop._diagnosis = Mock(probe_due_at=math.inf)
    ticker = asyncio.create_task(harness.loop.run_ticker())
    harness.loop.dispatch(events.TickEvent())
    await asyncio.sleep(1)
    harness.loop.dispatch(events.TickEvent())
    ticker.cancel()
    harness.raft.keep_alive.assert_called_once_with(1.5)


@on_virtual_clock
async def test_bug_in_a_tick_crashes_the_conductor(world):
    harness = Harness()
    harness.loop.core.configure_mock(tick_due_at=0.0, step=Mock(side_effect=ZeroDivisionError))
    ticker = asyncio.create_task(harness.loop.run_ticker())
    fail = harness.loop.tasks.fail = Mock()
    await asyncio.sleep(1)
    ticker.cancel()
    assert isinstance(fail.call_args.args[0], ZeroDivisionError)


@on_virtual_clock
async def test_cancelled_stop_does_not_continue(world):
    harness = Harness()
    harness.op_node.stop = lambda: asyncio.sleep(1.5, True)
    await harness.execute(actions.StopSequencerAction())
    assert await harness.execute(actions.CancelStopSequencerAction()) == []


@pytest.mark.parametrize("still_leads", [False, True])
@on_virtual_clock
async def test_announcement_of_a_transfer_is_withdrawn_if_the_leader_stays(world, still_leads):
    harness = Harness()
    harness.raft.configure_mock(is_leader=still_leads, transfer_leadership=AsyncMock(), members=list)
    request = actions.TransferLeadershipAction("other", 0.5, before_claim=True)
    assert await harness.execute(request) == [events.TransferResultEvent(request, not still_leads)]
    assert (harness.raft.announce.call_args.args == (None,)) is still_leads


@on_virtual_clock
async def test_only_the_flashblocks_of_upstreams_stream_are_submitted(world):
    harness = Harness()
    for message in ("", "not a flashblock", encode_json(flashblock(4, 0, harness.state.head_hash))):
        harness.loop.on_rollup_boost_json(message)
    assert [each.frame.key for each in harness.events] == [(4, 0)]


@on_virtual_clock
async def test_core_learns_upstreams_execution_mode_and_engine_head(world):
    harness = Harness()
    harness.loop.core.sealer.strategy = UpstreamStrategy(Mock(), Mock())
    client = harness.loop._rollup_boost = AsyncMock(is_upstream=True)
    client.execution_mode.return_value = "dry_run"
    client.engine_head_number.return_value = 2
    assert events.ExecutionModeEvent("dry_run") in await harness.execute(actions.QueryRollupBoostAction())
    request = actions.QueryEngineHeadAction()
    assert await harness.execute(request) == [events.EngineHeadEvent(request, 2)]
