"""A rollout after `ray up`, against a model of a cluster whose hosts are still being updated."""

import math

import msgspec
import pytest

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.endpoints import HostEntry
from flashblocks.actors.cluster.inventory import Installations
from flashblocks.actors.operations.rollout import Rollout
from tests.actors.operations.model_cluster import VERSIONS, ModelCluster
from tests.support.virtual_clock import now, on_virtual_clock

HEAD = {"is_managed": True, "python": "/old", "tree": "new tree"}
OUTDATED = HEAD | {"tree": "old tree"}
AGENTS = "restart-agents-and-controller"


class Hosts(ModelCluster):
    """`ray up` has installed "/old" on the head and on the host "a". The host "b" has `late` until `updated_at`."""

    is_multi_host = True

    def __init__(
        self, late: dict | None = OUTDATED, updated_after_s: float = math.inf, head: dict | None = HEAD
    ) -> None:
        super().__init__(3)
        self.head = head
        self.late = late
        self.updated_at = now() + updated_after_s
        self.builds = {"a": "", "b": ""}
        self.set_alive(True)

    def set_alive(self, is_alive: bool) -> None:
        hosts = [HostEntry(address=a, role="", alive=is_alive or a == "a", instances=[]) for a in "ab"]
        self.found = msgspec.structs.replace(self.found, hosts=hosts)

    async def ask_host(self, host, request, /, timeout_s=0, **arguments):
        found = await super().ask_host(host, request, **arguments)
        return found | {"build": self.builds.get(host, self.builds["a"])} if isinstance(found, dict) else found

    async def ask_manager(self, request, /, timeout_s=0, pythons=(), hosts=(), **arguments):
        matching = {"matching": [each for each in pythons if each == "/old"]}
        if request == "read-head-setup":
            return self.head and self.head | matching
        if request == "read-setups":
            setups = {"a": HEAD, "b": HEAD if now() >= self.updated_at else self.late}
            return {host: setups[host] | matching for host in hosts if setups[host]}
        if request == AGENTS:
            self.steps.append(request)
        return await super().ask_manager(request, **arguments)

    @property
    def has_waited(self) -> bool:
        return any("waiting for `ray up` to update b (" in line for line in self.lines)


@pytest.mark.parametrize("python", ["", "/old"])
@pytest.mark.parametrize("late", [OUTDATED, HEAD | {"tree": ""}, None], ids=["outdated", "installing", "silent"])
@on_virtual_clock
async def test_nothing_restarts_until_every_host_has_the_installation_of_the_head(late, python):
    cluster = Hosts(late, 30)
    await Rollout(cluster, python).run()
    assert cluster.has_waited
    assert (
        min(cluster.started_at[name] for name in cluster.steps if "-" in name and name != AGENTS) >= cluster.updated_at
    )
    assert cluster.steps[-1] == AGENTS


@on_virtual_clock
async def test_host_that_is_never_updated_is_named_and_nothing_restarts(monkeypatch):
    monkeypatch.setattr("flashblocks.actors.operations.host_setup.UPDATE_S_MAX", 60)
    cluster, started_at = Hosts(), now()
    with pytest.raises(ClusterError, match="still missing on b, so nothing was restarted"):
        await Rollout(cluster).run()
    assert now() - started_at == pytest.approx(60, abs=5)
    assert cluster.steps == []
    assert (await Rollout(cluster, "/old").run())["restarted"], "an operator who names the installation gets it"


@on_virtual_clock
async def test_lost_host_is_reported_without_waiting():
    cluster = Hosts(None)
    cluster.set_alive(False)
    with pytest.raises(ClusterError, match="host b is not responding"):
        await Rollout(cluster).run()
    assert not cluster.has_waited


@pytest.mark.parametrize(
    ("options", "python"),
    [
        pytest.param({}, "/new", id="another installation"),
        pytest.param({"late": OUTDATED | {"is_managed": False}}, "", id="a host that joined by hand"),
        pytest.param({"head": HEAD | {"tree": ""}}, "", id="no ray up"),
        pytest.param({"head": None}, "", id="a silent head"),
    ],
)
@on_virtual_clock
async def test_rollout_does_not_wait_for_what_ray_up_will_not_change(options, python):
    cluster = Hosts(**options)
    assert (await Rollout(cluster, python).run())["restarted"]
    assert not cluster.has_waited


@on_virtual_clock
async def test_cluster_that_has_moved_to_another_installation_is_told_how_to_return():
    cluster = Hosts()
    cluster.installations = Installations("/new")
    await Rollout(cluster).run()
    assert any(line.endswith("to move it there: flashblocks rollout --python /old") for line in cluster.lines)
    assert AGENTS not in cluster.steps


@on_virtual_clock
async def test_different_builds_of_one_release_are_reported_and_accepted():
    cluster = Hosts()
    cluster.builds = {"a": "1111", "b": "2222"}
    assert (await Rollout(cluster, "/new").run())["version"] == msgspec.to_builtins(VERSIONS["/new"])
    assert any("1111 on a, 2222 on b" in line for line in cluster.lines)


@on_virtual_clock
async def test_component_that_starts_with_another_build_stops_the_rollout():
    cluster = Hosts(HEAD)
    cluster.builds = {"a": "1111", "b": "1111"}
    with pytest.raises(ClusterError, match=r"runs version 1.0 .* instead of 1.0 .*, build 1111"):
        await Rollout(cluster, timeout_s=9).run()
