"""The order and the safety checks of a rollout, against a model of a cluster on the virtual clock."""

import asyncio
import math
from collections import defaultdict

import msgspec
import pytest

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.inventory import Installations, take_inventory
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import choose_ports
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.component.version import Version
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.rollout import Rollout
from flashblocks.wire.protocol import VersionRange
from tests.virtual_clock import on_virtual_clock

START_S = 1.0
SYNC_S = 3.0
VERSIONS = {
    "/old": Version("1.0", VersionRange(1, 1)),
    "/new": Version("2.0", VersionRange(1, 2)),
    "/broken": Version("2.1", VersionRange(1, 2)),
    "/distant": Version("3.0", VersionRange(2, 3)),
}
EDGE = ["proxy-0", "proxy-1", "ingress-0", "rpc-0", "page-0"]


def now() -> float:
    return asyncio.get_running_loop().time()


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
        return Status(version=version, role=role, active=leads, epoch=self.epoch, readiness=readiness)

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


@on_virtual_clock
async def test_followers_then_the_leader_after_a_transfer_then_the_edge():
    cluster = ModelCluster()
    result = await Rollout(cluster, "/new").run()
    assert cluster.steps == [*sequencers(0, 2, 3, 4), "transfer", "sequencer-1", *EDGE]
    assert (result["previous_python"], result["version"]["release"]) == ("/old", "2.0")
    assert cluster.installations == Installations("/new")
    warnings = [line for line in cluster.lines[:3] if "clients will reconnect" in line]
    assert [line.split()[4] for line in warnings] == ["rpc-node:", "ingress:"]


@on_virtual_clock
async def test_leadership_that_moves_to_a_waiting_group_changes_the_order():
    cluster = ModelCluster()

    def fail_over(instance):
        if instance == "sequencer-2":
            cluster.started_at[cluster.leader] = now()
            cluster.leader = "sequencer-3"

    cluster.on_restart = fail_over
    await Rollout(cluster).run()
    assert cluster.steps == [*sequencers(0, 2, 1, 4), "transfer", "sequencer-3", *EDGE]


@on_virtual_clock
async def test_second_run_continues_an_interrupted_upgrade():
    cluster = ModelCluster(3)
    first = asyncio.create_task(Rollout(cluster, "/new").run())
    cluster.on_restart = lambda instance: instance == "sequencer-2" and first.cancel()
    await asyncio.wait([first])
    await asyncio.sleep(SYNC_S)
    assert (await Rollout(cluster, "/new").run())["skipped"] == sequencers(0, 2)
    assert cluster.steps == [*sequencers(0, 2), "transfer", "sequencer-1", *EDGE]


@on_virtual_clock
async def test_stops_at_the_first_unhealthy_group_and_rolls_back_only_that():
    cluster = ModelCluster(3)
    with pytest.raises(ClusterError, match=r"sequencer-0 is not healthy after 9 s: .* cannot start: a bug\n.* /old$"):
        await Rollout(cluster, "/broken", timeout_s=9).run()
    assert (await Rollout(cluster, "/old").run())["restarted"] == ["sequencer-0"]
    assert cluster.steps == sequencers(0, 0)


@on_virtual_clock
async def test_unfinished_scale_is_refused_before_any_restart():
    cluster = ModelCluster()
    cluster.size = msgspec.structs.replace(cluster.size, joining_groups=2)
    with pytest.raises(ClusterError, match=r"finish the interrupted scale: `flashblocks scale --groups 5`.*--groups 3"):
        await Rollout(cluster).run()
    assert not cluster.steps


@pytest.mark.parametrize(
    ("groups", "down", "paused", "python", "reason"),
    [
        (2, (), (), "", "stopping sequencer-0 would cost the quorum: .* run at least 3 groups"),
        (3, (0, 2), (), "", "would cost the quorum: .* first bring back sequencer-2"),
        (3, (), (), "/distant", r"3.0 \(protocol 2 to 3\), which is incompatible with 1.0 \(protocol 1\)"),
        (3, (), (0, 2), "", "no group other than sequencer-1 is ready to lead"),
    ],
)
@on_virtual_clock
async def test_unsafe_step_is_refused(groups, down, paused, python, reason):
    cluster = ModelCluster(groups)
    cluster.started_at |= dict.fromkeys(sequencers(*down), now() + 1000)
    cluster.paused = set(sequencers(*paused))
    with pytest.raises(ClusterError, match=reason):
        await Rollout(cluster, python).run()
    assert cluster.steps == sequencers(*paused)
