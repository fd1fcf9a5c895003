"""The steps of `flashblocks scale` on a model of a cluster: interruptions, rejections and a halted chain."""

import asyncio

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.scale import group_names, scale
from flashblocks.cli.scale import describe
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.suffrage import NON_VOTER, VOTER
from tests.support.endpoints import make_endpoints
from tests.support.virtual_clock import on_virtual_clock

TIMEOUT_S = 600.0


class Interrupted(Exception):
    pass


class ModelCluster(ManagedCluster):
    """Groups that are always in sync, led by `leader`. The command is interrupted after `steps_left` changes."""

    def __init__(self, groups: int) -> None:
        super().__init__(RunDirectory("model"), None, lambda line: None)
        self.size = ClusterSize(groups=groups, proxies=0, rpc_nodes=0)
        self.members = dict.fromkeys(group_names(groups), VOTER)
        self.leader = group_names(groups)[0]
        self.slow_links: set[str] = set()
        self.steps_left = -1
        self.rejections: list[str] = []
        self.switches: dict[str, bool] = {}

    @property
    def voters(self) -> set[str]:
        return {name for name, suffrage in self.members.items() if suffrage == VOTER}

    def endpoints(self):
        names = group_names(self.size.groups)
        groups = [{"name": name, "actors": {"conductor": {"rpc": name, "raft": name}}} for name in names]
        return make_endpoints(groups=groups)

    async def status(self, url, component="", engine_url=""):
        names = group_names(self.size.groups)
        role = "leader" if url == self.leader else "follower"
        peers = {"raft_peers": names[: self.size.voters], "raft_joining_peers": names[self.size.voters :]}
        raft = {"role": role, "connected": names}
        status = {"role": role, "active": not self.switches, "switches": self.switches, "raft": raft, **peers}
        return parse_status(status | {"link_was_slow": url in self.slow_links})

    async def transfer_leadership(self, leader, successor=None):
        self.leader = successor

    async def is_in_sync(self, group):
        return True

    def client(self, url):
        return self

    async def call(self, method, name="", *_, timeout_s=0):
        if method == "conductor_clusterMembership":
            return {"servers": [{"id": name, "suffrage": suffrage} for name, suffrage in self.members.items()]}
        if self.rejections:
            raise RpcRejected(SERVER_ERROR, self.rejections.pop(0))
        if method == "conductor_removeServer":
            del self.members[name]
        else:
            self.members[name] = VOTER if method == "conductor_addServerAsVoter" else NON_VOTER
        return self._count_step()

    async def ask_manager(self, request, /, timeout_s=0, size=None, dry_run=False):
        if request == "size":
            return msgspec.to_builtins(self.size)
        if not dry_run:
            self.size = ClusterSize(**size)
            self._count_step()
        return {"started": [], "stopped": [], "remarks": []}

    def _count_step(self) -> None:
        assert len(self.voters ^ set(group_names(self.size.voters))) <= 1
        self.steps_left -= 1
        if self.steps_left == 0:
            raise Interrupted


@pytest.mark.parametrize("later", [1, 2, 4])
@pytest.mark.parametrize("steps", range(1, 5))
@on_virtual_clock
async def test_interrupted_scale_down_is_reported_and_finished_in_either_direction(steps, later):
    cluster = ModelCluster(3)
    cluster.steps_left = steps
    with pytest.raises(Interrupted):
        await scale(cluster, {"groups": 1}, TIMEOUT_S)
    assert cluster.size.joining_groups > 0
    shown = await scale(cluster, {}, TIMEOUT_S)
    assert shown["voters"] == shown["groups"] - shown["joining_groups"] == len(cluster.voters)
    assert f"a scale is unfinished, and {len(cluster.voters)} of the 3 groups vote" in describe(shown)
    result = await scale(cluster, {"groups": later}, TIMEOUT_S)
    assert (result["voters"], result["joining_groups"], result["unfinished"]) == (later, 0, False)
    assert cluster.members == dict.fromkeys(group_names(later), VOTER)


@on_virtual_clock
async def test_leaving_leader_passes_leadership_to_a_group_whose_link_was_not_slow():
    cluster = ModelCluster(3)
    slow, healthy, cluster.leader = group_names(3)
    cluster.slow_links = {slow}
    await scale(cluster, {"groups": 2}, TIMEOUT_S)
    assert cluster.leader == healthy


@on_virtual_clock
async def test_only_a_transient_rejection_is_retried():
    cluster = ModelCluster(1)
    cluster.rejections = ["failed to dial server: refused", "node is not the leader", "9 members, at most 9 supported"]
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(ClusterError, match="rejected conductor_addServerAsNonvoter for sequencer-1: 9 members"):
        await scale(cluster, {"groups": 2}, TIMEOUT_S)
    assert asyncio.get_running_loop().time() - started_at < 1


@pytest.mark.parametrize("counts", [{"groups": 5}, {"groups": 1}, {"proxies": 1}])
@on_virtual_clock
async def test_halted_chain_is_named_and_nothing_changes(counts):
    cluster = ModelCluster(3)
    cluster.switches = {"paused": True}
    cluster.steps_left = 1
    with pytest.raises(ClusterError, match="the chain is halted"):
        await scale(cluster, counts, TIMEOUT_S)
    assert (await scale(cluster, {}, TIMEOUT_S))["voters"] == 3
