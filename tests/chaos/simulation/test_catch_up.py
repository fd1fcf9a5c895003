"""The ways to catch up in docs/design/recovery.md, at the default settings and with the documented figures."""

from functools import partial

import pytest

from flashblocks.chaos.history import FlashblockSeen, GapAnnounced
from flashblocks.chaos.simulation.cli import Selection
from flashblocks.chaos.simulation.operations import replace_disks
from flashblocks.chaos.simulation.schedule import COMPONENTS
from flashblocks.conductor.events import BuilderState, BuilderStateEvent
from flashblocks.replicated_state.commands import SnapshotRestored
from flashblocks.websocket_proxy.events import FlashblockEvent
from tests.chaos.simulation.scenario import DefaultScenario, among_upstreams_programs, require


def grow_chain(s, blocks):
    """Set every clock ahead, which makes the leader build that many blocks without waiting."""
    target = s.head(s.leader) + blocks
    for skew in s.cluster.skews.values():
        skew[0] += 2 * blocks
    require(s.until(lambda: s.head(s.leader) >= target, 20.0), "the chain has grown")


def has_head(s, *names):
    number, block_hash = s.conductor(s.leader).raft.replicated_state.head
    return all(s.cluster.execution.chains()[name].canonical_hash(number) == block_hash for name in names)


def gaps(s):
    return [each for each in s.cluster.history if isinstance(each, GapAnnounced)]


def test_subscriber_resumes_within_32_seconds_of_the_stream_and_an_rpc_node_fetches_older_blocks():
    with DefaultScenario(1) as s:
        subscriber, node = s.network.slots["witness"], s.network.slots["rpc-0"]
        with s.clock.as_running_loop():
            subscriber.pause()
            for link in [each for each in s.network.connections if each.client is subscriber.process]:
                link.break_now()
        s.wait(29.0)  # the 32 s include all of the open block
        with s.clock.as_running_loop():
            subscriber.wake()
        s.wait(0.5)
        seen = [each for each in s.cluster.history if isinstance(each, FlashblockSeen) and each.source == "proxy-0"]
        assert (len(seen), gaps(s)) == (pytest.approx(s.status(s.leader)["published"], abs=1), [])
        grow_chain(s, 8)
        node.is_kept_down = False
        with s.clock.as_running_loop():
            node.start()
        assert s.until(lambda: has_head(s, node.name), 3.0)


def test_proxy_asks_each_conductor_for_a_lost_flashblock_and_announces_the_gap_after_a_second():
    with DefaultScenario() as s:
        core, arrivals = s.network.slots["proxy-0"].component.core, []
        step = core.step

        def lose_a_flashblock_and_its_replays(event, now):
            if isinstance(event, FlashblockEvent) and (event.replay or (event.number, event.index) == (2, 2)):
                arrivals.append((now, event.upstream))
                return []
            return step(event, now)

        core.step = lose_a_flashblock_and_its_replays
        (gap,) = s.until(lambda: gaps(s), 3.0)
        (lost_at, _), *replays = arrivals
        assert {upstream for _, upstream in replays} == {0, 1, 2}
        assert (gap.number, gap.index_from, gap.index_to) == (2, 2, 2)
        assert gap.at - lost_at == pytest.approx(0.2 + 1.0, abs=0.1)  # only the next flashblock shows the loss


def test_conductor_gets_the_entries_that_it_lacks_or_a_snapshot():
    with DefaultScenario() as s:
        raft, group = s.conductor(s.leader).raft, s.followers[0]
        for entries, needs_snapshot in (100, False), (450, True):
            s.act("kill", group)
            for _ in range(entries // 50):  # only applied entries are compacted
                s.append_entries(50)
                s.wait(0.1)
            s.act("start", group)
            changes = s.record_calls(s.conductor(group).control, "on_raft_change")
            assert s.until(lambda: s.conductor(group).raft.replicated_state == raft.replicated_state, 2.0)
            assert any(isinstance(change, SnapshotRestored) for _, change, _ in changes) == needs_snapshot


@pytest.mark.parametrize("client", ["builder", "fallback-el"])
def test_restarted_client_continues_the_open_block(client):
    with DefaultScenario(1) as s:
        require(s.until(lambda: s.head(s.leader), 1.0), "a block has just begun")
        first = s.send()
        require(s.until(lambda: s.is_streamed(first), 0.5), "the block has a transaction")
        s.act("kill", s.leader, component=client)
        s.act("start", s.leader, component=client)
        s.wait(0.7)
        built = s.record_calls(s.slot(s.leader, "builder").component.stream, "publish")
        second = s.send()
        assert s.until(lambda: s.is_streamed(second), 0.6)
        assert (s.head(s.leader), s.status(s.leader)["rollup_boost"]) == (1, 200)
        assert built, "the builder builds, and not the fallback EL"


@pytest.mark.parametrize(("blocks", "is_pushed"), [(30, True), (34, False)])
def test_op_node_gets_up_to_32_blocks_and_its_clients_fetch_more(blocks, is_pushed):
    with DefaultScenario(2) as s:
        (group,) = s.followers
        components = [each for each in COMPONENTS if each != "conductor"]
        for component in components:
            s.act("kill", group, component=component)
        grow_chain(s, blocks)
        for component in components:
            s.act("start", group, component=component)
        pushes = s.record_calls(s.conductor(group).op_node, "push_block")
        assert s.until(lambda: has_head(s, f"{group}/builder", f"{group}/fallback-el"), 3.0)
        assert s.until(lambda: s.status(group)["readiness"] == "ready", 3.0)
        numbers = {each.payload.block_number for _, last, _, ancestors in pushes for each in (*ancestors, last)}
        assert numbers & set(range(1, blocks)) == set(range(1, blocks) if is_pushed else ())


def test_conductor_restores_128_blocks_of_a_busy_chain_that_every_client_has_lost():
    with among_upstreams_programs(1) as s:
        (group,) = s.groups
        for _ in range(2):  # a sender may queue only 2 MiB
            *_, last = [s.send(data=bytes(120_000), gas_limit=1_300_000) for _ in range(9)]
            require(s.until(partial(s.is_streamed, last), 6.0), "the chain is busy")
            grow_chain(s, 2)
            s.wait(0.6)
        s.act("kill", group, component="builder")  # it would only cost time
        grow_chain(s, 128 - s.head(group))
        state = s.conductor(group).raft.replicated_state
        require(state.head_number == 128 > len(state.common_blocks), "the blocks are not small ones")
        s.act("kill", group)
        with s.clock.as_running_loop():
            replace_disks([s.slot(group, each) for each in COMPONENTS if each != "conductor"])
        for component in "fallback-el", "rollup-boost", "op-node", "conductor":
            s.act("start", group, component=component)
        assert s.until(lambda: s.head(group) > 128, 10.0)
        assert s.cluster.execution.chains()[f"{group}/fallback-el"].canonical_hash(128) == state.head_hash


def test_conductor_sends_an_external_builder_the_blocks_that_it_lacks():
    with among_upstreams_programs(1) as s:
        (group,) = s.groups
        s.act("kill", group, component="builder")
        grow_chain(s, 4)
        assert s.status(group)["readiness"] == "without_builder"
        s.act("start", group, component="builder")
        events = s.record_calls(s.conductor(group).control, "dispatch")
        assert s.until(lambda: has_head(s, f"{group}/builder"), 1.5)
        assert BuilderStateEvent(BuilderState.BEHIND) in [event for _, event, *_ in events]


@pytest.mark.extended
def test_refused_connections_do_not_lengthen_a_nodes_wait_for_a_silent_client():
    """Every client is down for seconds. Then the rpc-nodes' backfill meets one that is cut off from them."""
    cluster = Selection().create_cluster(14700000450)
    assert {"majority", "edge-cut"} <= {plan.kind for plan in cluster.schedule}
    assert not cluster.run().report.violations
