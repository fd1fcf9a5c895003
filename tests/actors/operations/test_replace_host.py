"""The order and the safety checks of `replace-host`, against a model of a cluster on the virtual clock."""

import asyncio
import math
from collections.abc import Sequence

import pytest

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.placement import place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.operations.replace_host import replace_host
from tests.actors.hosts.example_spec import HOSTS, cluster_spec
from tests.actors.operations.model_cluster import SYNC_S, ModelCluster, sequencers
from tests.support.virtual_clock import now, on_virtual_clock

FOLLOWER = "10.0.0.10"
LEADER = "10.0.0.11"
EDGE = "10.0.0.21"
NEW = "10.0.0.99"


class ModelHosts(ModelCluster):
    is_multi_host = True

    def __init__(self, groups: int = 5, lost: tuple[str, ...] = (), outdated: Sequence[str] = ()) -> None:
        super().__init__(groups)
        options = ClusterOptions(groups=groups)
        self.lost = set(lost)
        self.outdated = outdated
        self.delivered_at = math.inf
        self.adopt(cluster_spec(options=options, placement=place_components(HOSTS, **options.counts)))
        self.started_at |= {each.instance: math.inf for each in self.plan if each.host in lost}

    def adopt(self, spec) -> None:
        self.spec = spec
        self.plan = spec.plan()
        self.by_url = {url: each for each in self.plan for url in each.addresses.by_server().values()}
        alive = set(spec.placement.hosts()) - self.lost
        self.found = describe_hosts(spec, self.plan, pids={}, restarts={}, chain={}, alive=alive)

    async def ask_manager(self, request, /, timeout_s=0, old="", new="", **arguments):
        if request == "deliver-replacement" and not self.spec.has_replaced(old, new):
            self.steps.append("deliver")
            self.started_at["deliver"] = -SYNC_S
            self.delivered_at = now()
            self.adopt(self.spec.with_host_replaced(old, new))
            moved = {each.instance for each in self.plan if each.host == new}
            assert self.leader not in moved
            self.started_at |= dict.fromkeys(moved, math.inf)
        if request == "restart":
            self.started_at |= {name.partition("/")[0]: now() for name in arguments["names"]}
        if request == "outdated-instances":
            return [each for each in self.outdated if self.started_at[each] < self.delivered_at]
        return await super().ask_manager(request, **arguments)


@on_virtual_clock
async def test_lost_host_is_replaced_without_a_restart_of_the_others():
    cluster = ModelHosts(lost=(FOLLOWER,))
    result = await replace_host(cluster, FOLLOWER, NEW)
    assert cluster.steps == ["deliver", "sequencer-0"]
    assert (result["moved"], result["restarted"]) == (["sequencer-0"], [])
    assert cluster.is_up("sequencer-0", SYNC_S)


@on_virtual_clock
async def test_running_leader_transfers_leadership_before_it_moves():
    cluster = ModelHosts()
    await replace_host(cluster, LEADER, NEW)
    assert cluster.steps == ["transfer", "deliver", "sequencer-1"]


@pytest.mark.parametrize(("groups", "lost"), [(1, ()), (3, ("10.0.0.12",)), (5, ("10.0.0.12", "10.0.0.13"))])
@on_virtual_clock
async def test_running_host_that_the_quorum_needs_is_refused(groups, lost):
    cluster = ModelHosts(groups, lost)
    with pytest.raises(ClusterError, match="stopping sequencer-0 would cost the quorum"):
        await replace_host(cluster, FOLLOWER, NEW)
    assert not cluster.steps


@on_virtual_clock
async def test_outdated_groups_restart_once_the_new_group_is_in_sync():
    cluster = ModelHosts(3, lost=(FOLLOWER,), outdated=sequencers(1, 2))
    await replace_host(cluster, FOLLOWER, NEW)
    assert cluster.steps == ["deliver", *sequencers(0, 2), "transfer", "sequencer-1"]


@on_virtual_clock
async def test_second_run_finishes_an_interrupted_one():
    cluster = ModelHosts(lost=(FOLLOWER,), outdated=sequencers(1, 2, 3, 4))
    first = asyncio.create_task(replace_host(cluster, FOLLOWER, NEW))
    cluster.on_restart = lambda instance: instance == "sequencer-2" and first.cancel()
    await asyncio.wait([first])
    await asyncio.sleep(SYNC_S)
    assert (await replace_host(cluster, FOLLOWER, NEW))["restarted"] == sequencers(3, 4, 1)
    assert cluster.steps == ["deliver", *sequencers(0, 2, 3, 4), "transfer", "sequencer-1"]


@on_virtual_clock
async def test_restart_that_would_cost_the_quorum_is_refused():
    cluster = ModelHosts(lost=(FOLLOWER, "10.0.0.13", "10.0.0.14"), outdated=sequencers(1, 2))
    with pytest.raises(ClusterError, match=r"would cost the quorum: .*\n.* Run the command again"):
        await replace_host(cluster, FOLLOWER, NEW)
    assert cluster.steps == ["deliver", "sequencer-0"]


@on_virtual_clock
async def test_lost_host_is_replaced_even_without_a_quorum():
    cluster = ModelHosts(lost=(FOLLOWER, "10.0.0.12", "10.0.0.13", "10.0.0.14"))
    await replace_host(cluster, FOLLOWER, NEW)
    assert cluster.steps == ["deliver", "sequencer-0"]
    assert "cannot sync yet, because there is no quorum" in cluster.lines[-1]


@on_virtual_clock
async def test_edge_host_is_replaced_without_touching_a_group():
    cluster = ModelHosts(lost=(EDGE,))
    result = await replace_host(cluster, EDGE, NEW)
    assert result["moved"] == ["ingress-0", "proxy-0", "proxy-1", "rpc-0"]
    assert not any(step.startswith(("sequencer", "transfer")) for step in cluster.steps)


@on_virtual_clock
async def test_instances_that_read_their_addresses_only_at_startup_restart():
    cluster = ModelHosts(lost=(FOLLOWER,))
    cluster.outdated = ["rpc-0", "sequencer-1"]
    await replace_host(cluster, FOLLOWER, NEW)
    assert cluster.steps == ["deliver", "sequencer-0", "transfer", "sequencer-1", "rpc-0"]


@on_virtual_clock
async def test_single_machine_is_refused():
    with pytest.raises(ClusterError, match="runs on a single machine"):
        await replace_host(ModelCluster(), FOLLOWER, NEW)
