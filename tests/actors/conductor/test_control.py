"""What the control loop does to its op-node, its execution client and the leadership when a neighbour misbehaves."""

import asyncio

import pytest
from structlog.testing import capture_logs

from flashblocks.actors.conductor import op_node_client, op_node_repair
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import OLDEST_STATE_METHOD
from flashblocks.chaos.simulation.raft_node import is_for_event_loop
from flashblocks.conductor import op_node_sync
from flashblocks.conductor.orphaned_origins import ORPHANED_ORIGIN_REASON
from flashblocks.conductor.outages import OUTAGE_S_MIN
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.actors.conductor.running_groups import (
    OTHER_HASH,
    call,
    imitate_upstream_op_node,
    op_node_methods,
    report_safe_head,
    rewind,
    rewind_without,
    start_groups,
    status,
    subscribe,
)
from tests.actors.group_under_test import GENESIS_HASH
from tests.actors.rollup_boost.scripted_boost import ScriptedBoost
from tests.support.stubs import raising, responding
from tests.support.virtual_clock import LOCALHOST, on_virtual_clock
from tests.support.waiting import until


async def hang(*params):
    await asyncio.Event().wait()


def counted_stops(group):
    """Return how many stops have succeeded and failed, according to the metrics."""
    read = group.conductor.component.server.registry.get_sample_value
    return [read("op_conductor_sequencer_stops_count", {"success": each}) or 0 for each in ("true", "false")]


@on_virtual_clock
async def test_second_rewind_stops_moving_upstreams_client_to_the_first_target(world, tmp_path):
    (group,) = await start_groups(world, tmp_path, blocks=2)
    await call(group, "conductor_pause")
    await group.op_node_rpc().call("admin_stopSequencer")
    imitate_upstream_op_node(group)
    for number in (1, 0):
        await rewind(group, number)
        await asyncio.sleep(0.25)
        for _ in range(20):
            assert group.boost.numbers[group.boost.head] == number
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("is_rejected", [False, True], ids=["no response", "rejected"])
@on_virtual_clock
async def test_op_node_goes_back_to_an_older_target_only_if_it_rejects_the_newest(
    world, tmp_path, monkeypatch, is_rejected
):
    monkeypatch.setattr(op_node_client, "PUSH_S_MAX", 0.1)
    (group,) = await start_groups(world, tmp_path)
    await rewind(group, 0)
    await until(lambda: group.head == 2, "two blocks")
    await call(group, "conductor_pause")
    await group.op_node_rpc().call("admin_stopSequencer")
    discarded = group.boost.head
    go_back = op_node_methods(group)["flashblocks_goBack"]
    fail = raising(RpcError(SERVER_ERROR, "unknown block")) if is_rejected else hang

    async def go_back_only_to_genesis(number, block_hash):
        return await (go_back if number == "0x0" else fail)(number, block_hash)

    op_node_methods(group)["flashblocks_goBack"] = go_back_only_to_genesis
    await rewind(group, 1)
    await asyncio.sleep(0.5)
    assert (discarded not in group.boost.chain()) is is_rejected


@on_virtual_clock
async def test_reorg_is_followed_from_the_newest_common_block_once_that_is_known_and_has_a_state(world, tmp_path):
    (group,) = await start_groups(world, tmp_path, blocks=3, reorg_recovery_enabled=True)
    rewinds = await subscribe(world, group, RewindFrame)

    async def get_block(tag, full):
        derived = {"0x2": second, "0x3": other}
        return derived[tag] if tag in derived else await group.boost.get_block(tag, full)

    group.boost.server.methods["eth_getBlockByNumber"] = get_block
    report_safe_head(group, 3, OTHER_HASH)
    other = {"hash": data(OTHER_HASH), "parentHash": data(OTHER_HASH)}
    for block, oldest_state, expected in (None, "0x1", []), (other, "0x2", []), (other, "0x1", [1]):
        second = block
        group.boost.server.methods[OLDEST_STATE_METHOD] = responding(oldest_state)
        await asyncio.sleep(0.5)
        assert [each.number for each in rewinds[:1]] == expected


@on_virtual_clock
async def test_op_node_is_not_rewound_to_match_a_log_that_is_behind(world, tmp_path, monkeypatch):
    monkeypatch.setattr(op_node_sync, "STALL_S_MAX", 0.1)
    leader, behind = await start_groups(world, tmp_path, 2)
    await rewind(leader, 0)
    await asyncio.sleep(0.2)
    await leader.stop()
    await behind.op_node_rpc().call("admin_postUnsafePayload", leader.boost.current.fallback().to_json())
    await asyncio.sleep(1)
    assert (status(behind)["rewind_count"], status(behind)["sealed"], behind.head) == (1, 0, 1)


@pytest.mark.parametrize(
    ("switch", "fault", "is_withheld"),
    [("pause", "pause", True), ("stop", "pause", True), ("pause", "kill", False)],
    ids=["paused, hung leader", "stopped, hung leader", "paused, dead leader"],
)
@on_virtual_clock
async def test_paused_successor_withholds_its_claim_only_if_the_leader_may_be_overridden(
    world, tmp_path, switch, fault, is_withheld
):
    leader, *followers = await start_groups(world, tmp_path, 3)
    await asyncio.sleep(OUTAGE_S_MIN + 0.3)  # the start counts as an outage
    for group in followers:
        await call(group, f"conductor_{switch}")
    getattr(leader.conductor, fault)()
    await asyncio.sleep(1.5)
    assert [status(each)["owner"] == leader.name for each in followers] == [is_withheld] * 2


@on_virtual_clock
async def test_paused_successor_withholds_its_claim_after_a_time_without_a_leader(world, tmp_path):
    leader, successor, voter = await start_groups(world, tmp_path, 3)
    await voter.kill_conductor()  # its log falls behind, so that it cannot win
    await asyncio.sleep(OUTAGE_S_MIN + 0.3)
    await call(successor, "conductor_pause")
    await leader.kill_conductor()
    await asyncio.sleep(OUTAGE_S_MIN + 0.3)
    await voter.start_conductor()
    assert "it is paused" in await until(lambda: status(successor)["stays_because"], "it is elected", wait_s_max=3)
    assert status(successor)["owner"] == leader.name


@on_virtual_clock
async def test_sequencer_counts_as_stopped_only_if_it_says_so_or_is_down(world, tmp_path):
    (group,) = await start_groups(world, tmp_path)
    stop = op_node_methods(group)["admin_stopSequencer"]
    for method, expected in (raising(RpcError(SERVER_ERROR, "busy")), [0, 1]), (stop, [1, 1]):
        op_node_methods(group)["admin_stopSequencer"] = method
        await call(group, "conductor_stop")
        assert counted_stops(group) == expected
    await group.kill_op_node()
    await asyncio.sleep(0.01)
    await call(group, "conductor_stop")
    assert counted_stops(group) == [2, 1]


@on_virtual_clock
async def test_leader_that_is_elected_again_abandons_the_stop_of_its_sequencer(world, tmp_path):
    first, second = await start_groups(world, tmp_path, 2)
    op_node_methods(first)["admin_stopSequencer"] = hang
    for old, new in (first, second), (second, first):
        await call(old, "conductor_transferLeaderToServer", new.name, new.settings.raft_peers[new.name])
        await asyncio.sleep(0.1)
    await asyncio.sleep(op_node_client.STOP_S_MAX)
    assert first.is_leader and counted_stops(first) == [0, 0]


@on_virtual_clock
async def test_leader_whose_event_loop_is_blocked_gives_way(world, tmp_path):
    leader, follower = await start_groups(world, tmp_path, 2)
    leader.conductor.pause(is_for_event_loop)
    await until(lambda: follower.is_sequencing, "the follower takes over", wait_s_max=5)


@on_virtual_clock
async def test_bug_in_a_tick_crashes_the_conductor(world, tmp_path, monkeypatch):
    (group,) = await start_groups(world, tmp_path)
    group.conductor.process.is_expected = lambda error: isinstance(error, ZeroDivisionError)
    monkeypatch.setattr(
        "flashblocks.actors.conductor.diagnosis.Diagnosis.probe_if_stalling", raising(ZeroDivisionError)
    )
    await until(lambda: group.conductor.exits, "the process exits", wait_s_max=2)


@on_virtual_clock
async def test_follower_reports_no_failover_in_progress_after_a_failed_transfer(world, tmp_path):
    leader, target, other = await start_groups(world, tmp_path, 3)
    await target.kill_conductor()
    with pytest.raises(RpcRejected, match="transfer timeout"):
        await call(leader, "conductor_transferLeaderToServer", target.name, target.settings.raft_peers[target.name])
    await asyncio.sleep(0.1)
    assert (await call(other, "flashblocks_readiness"))["gap"] is None


@on_virtual_clock
async def test_upstreams_flashblocks_are_published_despite_other_messages_and_its_mode_is_reported(world, tmp_path):
    mode = {"execution_mode": "enabled"}
    debug = await world.start(world.platform.rpc_server(LOCALHOST, 0, {"debug_getExecutionMode": responding(mode)}))
    (group,) = await start_groups(world, tmp_path, rollup_boost_debug_url=debug.url)
    boost = group.boost
    await until(lambda: boost.committed_frames, "a block is open")
    boost.builder = boost.stream.speaks_frames = False
    boost.stream.peers[0].break_now()
    await asyncio.sleep(0.1)
    await until(lambda: group.head == 1 and boost.current.number == 2, "the next block begins")
    published = await subscribe(world, group, FlashblockFrame)
    for message in ("", "not a flashblock", encode_json(boost.current.next_flashblock()).decode()):
        boost.stream.peers[0].to_client(message)
    await asyncio.sleep(0.1)
    assert [each.key for each in published] == [(2, 0)]
    mode["execution_mode"] = "dry_run"
    await until(lambda: "its execution mode is dry_run" in str(status(group)["problems"]), "it is named", wait_s_max=2)


@on_virtual_clock
async def test_chain_is_rewound_if_upstreams_op_node_leaves_a_block_that_its_client_keeps(world, tmp_path):
    (group,) = await start_groups(world, tmp_path)
    rewinds = await subscribe(world, group, RewindFrame)
    imitate_upstream_op_node(group)
    at_genesis = await group.op_node_rpc().call("optimism_syncStatus")
    at_genesis["unsafe_l2"]["l1origin"]["hash"] = data(OTHER_HASH)
    await asyncio.sleep(1.3)
    group.boost.server.methods["eth_blockNumber"] = responding("0x1")
    op_node_methods(group)["optimism_syncStatus"] = responding(at_genesis)
    await until(lambda: rewinds, "a rewind", wait_s_max=3)
    assert (rewinds[0].number, rewinds[0].reason) == (0, ORPHANED_ORIGIN_REASON)


@on_virtual_clock
async def test_builder_gets_a_committed_block_that_the_execution_client_does_not_serve(world, tmp_path):
    builder = await world.start(ScriptedBoost(GENESIS_HASH, 0, platform=world.platform))
    builder.server.methods["eth_blockNumber"] = responding("0x0")
    (group,) = await start_groups(world, tmp_path, blocks=1, builder_url=builder.url)
    await until(lambda: builder.head == group.boost.head, "the builder catches up", wait_s_max=2)


@pytest.mark.extended
@on_virtual_clock
async def test_upstreams_client_follows_a_rewind_that_is_replayed_during_another(world, tmp_path, monkeypatch):
    monkeypatch.setattr(op_node_repair, "STALL_S_MAX", 0.8)
    leader, follower, _ = await start_groups(world, tmp_path, 3, blocks=2)
    await call(leader, "conductor_pause")
    await leader.op_node_rpc().call("admin_stopSequencer")
    imitate_upstream_op_node(follower)
    boost = follower.boost
    await rewind(leader, 1)
    await until(lambda: boost.numbers[boost.head] == 1, "the first rewind waits for a reset", wait_s_max=1)
    await rewind_without(world, leader, follower, 0)
    await until(lambda: boost.head == GENESIS_HASH, "the client follows the second rewind", wait_s_max=2)


@on_virtual_clock
async def test_paused_successor_withholds_its_claim_if_it_has_only_replayed_commits_since_an_outage(world, tmp_path):
    leader, successor, silent = await start_groups(world, tmp_path, 3)
    leader.boost.builder = False  # a live commit would end the outage
    for group in leader, successor:
        await call(group, "conductor_pause")
    await leader.op_node_rpc().call("admin_stopSequencer")
    await asyncio.sleep(OUTAGE_S_MIN + 0.3)  # the start counts as an outage
    await rewind_without(world, leader, successor, 0)
    await silent.kill_conductor()
    await asyncio.sleep(0.3)
    await call(leader, "conductor_transferLeaderToServer", successor.name, leader.settings.raft_peers[successor.name])
    await asyncio.sleep(0.3)
    assert (status(successor)["role"], status(successor)["owner"]) == ("leader", leader.name)


@on_virtual_clock
async def test_own_op_nodes_failure_to_rewind_is_logged_despite_a_second_rewind(world, tmp_path):
    (group,) = await start_groups(world, tmp_path, blocks=1)
    go_back = op_node_methods(group)["flashblocks_goBack"]

    async def fail_slowly_once(*params):
        op_node_methods(group)["flashblocks_goBack"] = go_back
        await asyncio.sleep(0.2)
        raise RpcError(SERVER_ERROR, "disk error")

    op_node_methods(group)["flashblocks_goBack"] = fail_slowly_once
    with capture_logs() as logs:
        for number in (1, 0):
            await rewind(group, number)
            await asyncio.sleep(0.15)
    assert [each["block"] for each in logs if each["event"] == "failed to rewind op-node"] == [1]


@on_virtual_clock
async def test_leader_that_is_still_starting_does_not_count_as_blocked(world, tmp_path, monkeypatch):
    peer, starting = await start_groups(world, tmp_path, 2)
    await call(starting, "conductor_pause")
    await starting.kill_conductor()
    monkeypatch.setattr("flashblocks.actors.conductor.actor.Conductor.run", hang)  # the ticker never starts
    await starting.start_conductor()
    await asyncio.sleep(0.5)
    await call(peer, "conductor_transferLeaderToServer", starting.name, starting.settings.raft_peers[starting.name])
    await asyncio.sleep(2)
    assert status(peer)["leader"] == starting.name
