"""What `replace-host` checks on the hosts and sends to them, with real agents in place of Ray's actors."""

import socket
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.ray_actor import settings_digest
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.agent import HostAgent
from flashblocks.actors.hosts.replace import HostReplacement
from flashblocks.wire.chain_identity import ChainIdentity, claim_directory
from tests.actors.hosts.example_spec import cluster_spec

OLD = "127.0.0.10"
EDGES = ("127.0.0.21", "127.0.0.22")
NEW = "127.0.0.99"
NEW_EDGE = "127.0.0.98"


class Hosts:
    """Three groups on *sequencers* hosts, two edge hosts, and a spare host of each role."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch, sequencers: int = 3) -> None:
        self.root = root
        hosts = [Host(address=f"127.0.0.1{index}", sequencer=True) for index in range(sequencers)]
        hosts += [Host(address=address, edge=True) for address in EDGES]
        options = ClusterOptions(name="x", groups=3, rpc_nodes=2)
        placement = place_components(hosts, **options.counts)
        self.spec = cluster_spec(options=options, placement=placement)
        self.agents = {host.address: self.agent(host.address) for host in hosts}
        for agent in self.agents.values():
            agent.deliver({"order.json": msgspec.json.encode(self.spec), "chain.json": b"ours"})
        self.stopped: list[str] = []
        components = {each.actor_name: self.component(each) for each in self.spec.plan()}
        spares = ((NEW, "sequencer"), (NEW_EDGE, "edge"))
        nodes = [{"Alive": True, "NodeManagerAddress": address, "Resources": {role: 1}} for address, role in spares]
        actors = SimpleNamespace(ensure_agent=self.agent, kill=lambda names: None)
        monkeypatch.setenv(ROOT_VARIABLE, str(root / "operator"))
        monkeypatch.setattr(ray_cluster, "nodes", lambda: nodes)
        monkeypatch.setattr(ray_cluster, "actors_by_role", lambda name: (None, self.agents, components))
        monkeypatch.setattr(ray_cluster, "ClusterActors", lambda spec: actors)
        monkeypatch.setattr(ray_cluster, "call_all", self.call_all)
        monkeypatch.setattr(ray_cluster, "list_data_directories", self.list_data_directories)

    def agent(self, address: str) -> HostAgent:
        return HostAgent(str(self.root / address / "run"), str(self.root / address / "data"), self.spec.marker)

    def component(self, each) -> SimpleNamespace:
        info = {"settings": settings_digest(each.settings)}
        return SimpleNamespace(info=lambda: info, stop=lambda: self.stopped.append(each.instance))

    def call_all(self, actors: dict, method: str, *arguments, timeout_s: float) -> dict:
        return {name: getattr(actor, method)(*arguments) for name, actor in actors.items()}

    def list_data_directories(self, addresses: list[str], *_) -> dict[str, list[str]]:
        return {each: [path.name for path in (self.root / each).glob("data/*")] for each in addresses}

    def versions(self) -> set[int]:
        return {msgspec.json.decode(agent.fetch()["order.json"])["version"] for agent in self.agents.values()}


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hosts:
    return Hosts(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("127.0.0.50", NEW, "not a host of this cluster"),
        ("127.0.0.50", OLD, "not a host of this cluster"),
        (OLD, EDGES[0], "already a host"),
        (OLD, "127.0.0.50", "not a live node"),
        (OLD, NEW_EDGE, "wrong role"),
    ],
)
def test_unsuitable_host_is_refused(hosts: Hosts, old: str, new: str, reason: str) -> None:
    with pytest.raises(ClusterError, match=reason):
        HostReplacement("x", old, new).check()


def test_host_with_another_chain_is_refused(hosts: Hosts) -> None:
    hosts.agent(NEW).deliver({"chain.json": b"theirs"})
    with pytest.raises(ClusterError, match="holds another chain"):
        HostReplacement("x", OLD, NEW).check()


def test_host_with_a_busy_port_is_refused(hosts: Hosts) -> None:
    with socket.create_server((NEW, 5050)), pytest.raises(ClusterError, match=f"{NEW}:5050.* in use"):
        HostReplacement("x", OLD, NEW).check()


def test_quorum_of_voters_moves_only_with_its_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HostAgent, "busy_addresses", lambda *_: [])
    hosts = Hosts(tmp_path, monkeypatch, sequencers=2)
    with pytest.raises(ClusterError, match=r"2 of the 3 voters .* copy sequencer-0, sequencer-2"):
        HostReplacement("x", OLD, NEW).check()
    (tmp_path / NEW).mkdir(mode=0o700, exist_ok=True)  # it is also the host's run root
    claim_directory(tmp_path / NEW / "data" / "sequencer-0" / "conductor", ChainIdentity("901"))
    HostReplacement("x", OLD, NEW).check()
    assert hosts.versions() == {1}


def test_running_components_get_the_new_addresses_and_a_repetition_changes_nothing(hosts: Hosts) -> None:
    del hosts.agents[OLD]
    HostReplacement("x", OLD, NEW).deliver()
    HostReplacement("x", OLD, NEW).check()
    HostReplacement("x", OLD, NEW).deliver()
    assert hosts.versions() == {2}
    settings = (hosts.root / "127.0.0.11" / "run" / "settings.json").read_text()
    assert NEW in settings
    assert OLD not in settings
    assert not HostReplacement("x", OLD, NEW).outdated()
    with pytest.raises(ClusterError, match="not a host of this cluster"):
        HostReplacement("x", "127.0.0.50", NEW).check()


def test_only_the_components_of_a_running_old_host_are_stopped(hosts: Hosts) -> None:
    HostReplacement("x", OLD, NEW).deliver()
    assert hosts.stopped == ["sequencer-0"] * 5


def test_rpc_nodes_are_outdated_after_an_ingress_has_moved(hosts: Hosts) -> None:
    replacement = HostReplacement("x", EDGES[0], NEW_EDGE)
    replacement.deliver()
    assert replacement.outdated() == ["rpc-0", "rpc-1"]
