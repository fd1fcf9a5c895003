"""A transfer succeeds only if the requested group ends up as the only one that sequences."""

import pytest

from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.operations.transfer import transfer
from tests.support.endpoints import make_group


class Cluster(ClusterClient):
    """Groups of which `a` leads. As in op-conductor, a paused conductor leaves its op-node as it is."""

    def __init__(self, names="abc", paused="", down="", winner=None):
        self.names, self.paused, self.down, self.winner = names, paused, down, winner
        self.leader, self.epoch, self.sequencing = "a", 1, {"a"}

    def groups(self):
        return [make_group(name, conductor={"rpc": name}, **{"op-node": {"rpc": name}}) for name in self.names]

    def client(self, url):
        return Client(self, url)

    async def conductor_status(self, group):
        role = "leader" if group.name == self.leader else "follower"
        return Status(role=role, epoch=self.epoch, active=group.name in self.sequencing)

    async def transfer_leadership(self, leader, successor=None):
        self.leader = self.winner or successor or "b"
        self.epoch += 1
        self.sequencing = (self.sequencing & set(self.paused)) | {self.leader}


class Client:
    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name

    async def call(self, method):
        if self.name in self.cluster.down:
            raise RpcNoResponse("connection refused")
        if method == "admin_stopSequencer":
            return self.cluster.sequencing.remove(self.name)
        if method == "admin_sequencerActive":
            return self.name in self.cluster.sequencing
        assert method == "conductor_active"
        return self.name not in self.cluster.paused


@pytest.mark.parametrize(
    ("paused", "wanted", "expected"), [("", "c", "c"), ("", None, "b"), ("a", "c", "c"), ("abc", "a", "a")]
)
async def test_only_the_requested_group_sequences_afterwards(paused, wanted, expected):
    cluster = Cluster(paused=paused)
    assert (await transfer(cluster, wanted))["group"] == expected
    assert cluster.sequencing == {expected}


@pytest.mark.parametrize(
    ("state", "wanted", "reason"),
    [
        ({"paused": "b"}, "b", "the conductor of b is paused"),
        ({"paused": "abc"}, None, "b is paused or stopped, the conductor of c is paused"),
        ({"paused": "abc"}, "c", "c is paused"),
        ({"down": "b"}, "b", "b does not respond"),
        ({"names": "a"}, None, "there is no other group"),
        ({}, "z", "no such group"),
    ],
)
async def test_transfer_that_cannot_work_changes_nothing(state, wanted, reason):
    cluster = Cluster(**state)
    with pytest.raises(ClusterError, match=reason):
        await transfer(cluster, wanted)
    assert (cluster.epoch, cluster.sequencing) == (1, {"a"})


@pytest.mark.parametrize(("wanted", "winner"), [("b", "c"), ("b", "a"), (None, "a")])
async def test_leadership_that_is_passed_on_is_a_failure(wanted, winner):
    with pytest.raises(ClusterError, match=f"did not keep leadership, and {winner} leads"):
        await transfer(Cluster(winner=winner), wanted)
