"""A model of a cluster whose instances restart and sync, for tests of operations on the virtual clock."""

import math
from collections import defaultdict

import msgspec

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.inventory import Installations, take_inventory
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import choose_ports
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.component.version import Version
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.wire.protocol import PROTOCOL, VersionRange
from tests.support.virtual_clock import now

START_S = 1.0
SYNC_S = 3.0
NOW = PROTOCOL.highest
VERSIONS = {
    "/old": Version("1.0", VersionRange(NOW, NOW)),
    "/new": Version("2.0", VersionRange(NOW, NOW + 1)),
    "/broken": Version("2.1", VersionRange(NOW, NOW + 1)),
    "/distant": Version("3.0", VersionRange(NOW + 1, NOW + 2)),
}


class ModelCluster(ManagedCluster):
    """Each instance responds `START_S` after its restart, and is in sync after `SYNC_S`."""

    def __init__(self, groups: int = 5) -> None:
        self.lines: list[str] = []
        super().__init__(RunDirectory("model"), None, self.lines.append)
        options = ClusterOptions(groups=groups)
        sizes = {"groups": groups, "proxies": 2, "rpc_nodes": 1, "ingresses": 1}
        ports = choose_ports(**sizes, standard_first=True, reserved=frozenset(), is_free=lambda port: True)
        data_dir = self.directory.temporary_data
        self.plan = build_plan(options, ports, data_dir)
        self.found = describe_endpoints(options, self.plan, pids={}, restarts={}, data_dir=data_dir, chain={})
        self.by_url = {url: each for each in self.plan for url in each.addresses.by_server().values()}
        self.installations = Installations("/old")
        self.started_at: dict[str, float] = defaultdict(float)
        self.leader = "sequencer-1"
        self.epoch = 1
        self.size = ClusterSize.of(options)
        self.paused: set[str] = set()
        self.slow_links: set[str] = set()
        self.steps: list[str] = []
        self.on_restart = lambda instance: None

    def endpoints(self):
        return self.found

    def is_up(self, instance, after_s=START_S):
        return (
            now() - self.started_at[instance] >= after_s and self.installations.of(f"{instance}/builder") != "/broken"
        )

    async def status(self, url, component="", engine_url=""):
        each = self.by_url[url]
        if not self.is_up(each.instance):
            return None
        version = VERSIONS[self.installations.of(each.actor_name)]
        if each.component != "conductor":
            return Status(version=version, ready=self.is_up(each.instance, SYNC_S))
        leads = each.instance == self.leader
        readiness = "unable" if each.instance in self.paused else "ready"
        role = "leader" if leads else "follower"
        status = Status(version=version, role=role, active=leads, epoch=self.epoch, readiness=readiness)
        return msgspec.structs.replace(status, link_was_slow=each.instance in self.slow_links)

    async def is_in_sync(self, group):
        return self.is_up(group.name, SYNC_S)

    def client(self, url):
        return self

    async def call(self, method):
        return {"servers": [{"id": group.name, "suffrage": 0} for group in self.groups()]}

    def elect(self):
        self.leader = next(g.name for g in self.groups() if g.name != self.leader and self.is_up(g.name))
        self.epoch += 1

    async def transfer_leadership(self, leader, successor=None):
        self.steps.append("transfer")
        self.elect()
        self.leader = successor or self.leader

    async def ask_host(self, host, request, /, timeout_s=0, **arguments):
        return msgspec.to_builtins(VERSIONS[arguments["python"]]) if request == "inspect-installation" else "a bug"

    async def ask_manager(self, request, /, timeout_s=0, names=(), python=""):
        if request == "size":
            return msgspec.to_builtins(self.size)
        if request == "restart":
            instance = names[0].partition("/")[0]
            assert instance != self.leader
            assert all(self.is_up(step, SYNC_S) for step in self.steps[-1:] if step not in ("transfer", instance))
            self.steps.append(instance)
            self.started_at[instance] = now()
            self.installations = self.installations.with_moved(names, python) if python else self.installations
            self.on_restart(instance)
        elif request == "adopt":
            self.installations = Installations(python)
        pids = {name: 0 if at == math.inf else 1 + int(at * 1000) for name, at in self.started_at.items()}
        processes = {e.actor_name: (pids.get(e.instance, 1), self.is_up(e.instance)) for e in self.plan}
        return take_inventory(self.plan, self.installations, processes)


def sequencers(*numbers: int) -> list[str]:
    return [f"sequencer-{number}" for number in numbers]
