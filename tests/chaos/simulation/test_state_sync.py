"""Groups and rpc-nodes that were down sync the state from a running cluster, with limits scaled down to seconds."""

from functools import partial

import pytest

from flashblocks.actors.execution.sync import state_sync
from flashblocks.actors.rpc_node import client_sync
from flashblocks.actors.websocket_proxy import actor as proxy
from flashblocks.chaos.simulation import cluster as clusters
from flashblocks.chaos.simulation import execution
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import CRASH, GROUP, FaultPlan
from flashblocks.execution.chain import persistence, sync_pivot
from tests.chaos.simulation.scenario import DefaultScenario, require

NO_FORK = 10**6


@pytest.mark.release
@pytest.mark.parametrize(("seed", "upstream_share"), [(1, 0.0), (2, 1.0)])
def test_group_and_rpc_node_sync_while_the_chain_grows(seed, upstream_share, monkeypatch):
    monkeypatch.setattr(clusters, "UPSTREAM_OP_NODE_SHARES", (upstream_share,))
    monkeypatch.setattr(execution, "RpcNodeSettings", partial(execution.RpcNodeSettings, archive=False))
    monkeypatch.setattr(persistence, "CHECKPOINT_EVERY_CHANGES", 100)
    monkeypatch.setattr(state_sync, "FAR_BLOCKS_MIN", 40)
    monkeypatch.setattr(state_sync, "PIVOT_DEPTH_BLOCKS_MIN", 16)
    monkeypatch.setattr(sync_pivot, "PIVOT_DEPTH_BLOCKS_MIN", 16)
    monkeypatch.setattr(proxy, "BLOCKS_IN_TWO_SECONDS", 1)  # or its backlog would cover the gap
    monkeypatch.setattr(client_sync, "BACKFILL_BATCH_BLOCKS", 1)  # executing takes no virtual time, but requests do
    synced = []

    def install_pivot(storage, *arguments):
        synced.append(storage.store.directory.parent.name)
        return sync_pivot.install_pivot(storage, *arguments)

    monkeypatch.setattr(state_sync, "install_pivot", install_pivot)
    options = SimulationOptions(
        shape=ClusterShape(3, 1, 200, -110, 1.0, 1),
        schedule=tuple(FaultPlan(2.0, CRASH, each, GROUP, 14.0, 0.5) for each in ("sequencer-2", "rpc-1")),
        fork_s=NO_FORK,
        single_flashblock_from=0,
    )
    assert SimulatedCluster(seed, options).run().report.violations == ()
    assert sorted(synced) == ["builder", "fallback-el", "rpc-1"]


@pytest.mark.release
def test_emptied_builder_syncs_although_it_is_sent_flashblocks_whose_parent_is_pruned():
    """rollup-boost repeats its blocks to a restarted client, and retries the oldest while the distant peers respond."""
    regions = {"regions": (0, 1, 2), "round_trip_ms": 80}
    with DefaultScenario(pruned=True, small_limits=True, single_flashblock_from=0, **regions) as s:
        chains = s.cluster.execution.chains
        require(s.until(lambda: all(each.earliest_number > 1 for each in chains().values()), 20.0), "all have pruned")
        group, number = s.followers[0], s.head(s.leader)
        s.act("kill", group, component="builder")
        s.slot(group, "builder").disk.erase()
        s.act("start", group, component="builder")
        assert s.until(lambda: chains()[f"{group}/builder"].head.number > number, 6.0)
        assert s.until(lambda: chains()[f"{group}/builder"].head.number >= s.head(s.leader) - 1, 6.0)
