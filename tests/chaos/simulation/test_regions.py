"""Between regions, a failover takes one pre-vote, one vote and at most two commits, without any setting."""

import itertools
from contextlib import closing

import pytest

from flashblocks.chaos.history import FlashblockSeen
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.network import STRAGGLER_S_MAX
from tests.chaos.simulation.scenario import NEVER, conductor_of, sequencers

SHAPE = ClusterShape(5, 2, 200, -110, 1.0, 0)

pytestmark = pytest.mark.extended


def start(regions, round_trip_ms, seed=1):
    options = SimulationOptions(
        shape=SHAPE,
        schedule=(),
        fork_s=10**6,
        single_flashblock_from=NEVER,
        regions=regions,
        round_trip_ms=round_trip_ms,
    )
    cluster = SimulatedCluster(seed, options)
    cluster.clock.run(4.3 + 10 * round_trip_ms / 1000)
    return closing(cluster)


def longest_silence_s(cluster, since):
    first_seen = {}
    for event in cluster.history:
        if isinstance(event, FlashblockSeen):
            first_seen.setdefault((event.number, event.index), event.at)
    times = [*sorted(first_seen.values()), cluster.clock.now]
    return max(later - earlier for earlier, later in itertools.pairwise(times) if later > since)


@pytest.mark.parametrize(("seed", "regions"), [(0, (0, 0, 1, 1, 2)), (1, (1, 2, 0, 1, 2)), (2, (1, 2, 3, 4, 5))])
def test_killed_leader_costs_one_election_of_two_round_trips(seed, regions):
    with start(regions, 80, seed) as cluster:
        (leader,) = sequencers(cluster)
        term, killed_at = conductor_of(cluster, leader).raft.term, cluster.clock.now
        cluster.network.slots[f"{leader}/conductor"].kill()
        cluster.clock.run(killed_at + 2.5 * 0.08 + 0.02 + STRAGGLER_S_MAX)
        survivors = [conductor_of(cluster, group).raft for group in cluster.groups if group != leader]
        assert [raft.term for raft in survivors if raft.is_leader] == [term + 1]
        cluster.clock.run(killed_at + 1.5)
        assert longest_silence_s(cluster, killed_at) < 0.6


def kill_after_flashblock(cluster, index):
    """Kill the leader just after it has committed that index, but no seal. Return the block's number."""
    (leader,) = sequencers(cluster)
    raft = conductor_of(cluster, leader).raft
    for wanted in (index - 1, index):
        while (block := raft.replicated_state.open_block) is None or block.last_index != wanted:
            cluster.clock.run(cluster.clock.now + 0.002)
        cluster.network.slots[f"{leader}/op-node"].pause()
    cluster.clock.run(cluster.clock.now + 0.01)
    cluster.network.slots[f"{leader}/conductor"].kill()
    return block.number


def test_first_flashblock_is_committed_in_the_same_round_trip_as_the_claim():
    with start((0, 0, 1, 1, 2), 80) as cluster:
        kill_after_flashblock(cluster, 2)
        killed_at = cluster.clock.now
        cluster.clock.run(killed_at + 1.5)
        assert longest_silence_s(cluster, killed_at) < 4.5 * 0.08


def test_trace_of_a_failover_that_begins_with_a_seal_lasts_until_the_next_blocks_flashblock():
    with start((1, 2, 3, 4, 5), 80) as cluster:
        number = kill_after_flashblock(cluster, 10)
        builders = [cluster.network.slots[f"{group}/builder"] for group in cluster.groups]
        for step in ("pause", "wake"):  # a prompt builder would add a flashblock before the seal
            with cluster.clock.as_running_loop():
                for builder in builders:
                    getattr(builder, step)()
            cluster.clock.run(cluster.clock.now + 0.4)
        (leader,) = sequencers(cluster)
        failover = conductor_of(cluster, leader).status()["last_failover"]
        assert (failover["block"], failover["index"]) == (number + 1, 0)


@pytest.mark.parametrize("round_trip_ms", [80, 280])
def test_members_measure_the_round_trip_and_keep_their_leader(round_trip_ms):
    with start((1, 2, 3, 4, 5), round_trip_ms) as cluster:
        raft = conductor_of(cluster, cluster.groups[0]).raft
        term, sealed = raft.term, raft.replicated_state.head_number
        cluster.clock.run(cluster.clock.now + 4)
        status = raft.status()
        assert round_trip_ms <= status["round_trip_ms"] <= round_trip_ms + 5
        assert status["election_timeout_ms"] == 300 + 2 * status["round_trip_ms"]
        assert raft.term == term and raft.replicated_state.head_number > sealed


def test_trace_of_a_failover_begins_at_the_distant_leaders_last_commit():
    with start((1, 2, 3, 4, 5), 80) as cluster:
        kill_after_flashblock(cluster, 2)
        killed_at = cluster.clock.now
        cluster.clock.run(killed_at + 1.5)
        (leader,) = sequencers(cluster)
        took_s = conductor_of(cluster, leader).status()["last_failover"]["took_ms"] / 1000
        assert took_s == pytest.approx(longest_silence_s(cluster, killed_at), abs=0.01)
