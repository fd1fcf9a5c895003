"""The order and the safety checks of a rollout, against a model of a cluster on the virtual clock."""

import asyncio
import re

import msgspec
import pytest

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.inventory import Installations
from flashblocks.actors.component.version import Version
from flashblocks.actors.operations.rollout import Rollout
from flashblocks.wire.protocol import PROTOCOL, VersionRange
from tests.actors.operations.model_cluster import SYNC_S, VERSIONS, ModelCluster, sequencers
from tests.support.virtual_clock import now, on_virtual_clock

EDGE = ["proxy-0", "proxy-1", "ingress-0", "rpc-0", "page-0"]
STEPS = "`flashblocks down --stop-ray`, then `ray up`.* `flashblocks up`"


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
async def test_groups_that_must_stop_pass_leadership_to_one_whose_link_was_not_slow():
    cluster = ModelCluster()
    cluster.slow_links = {"sequencer-0"}
    await Rollout(cluster, "").prepare_to_stop(sequencers(1, 2))
    assert cluster.leader == "sequencer-3"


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


@pytest.mark.parametrize("name", ["python3", "python3.14"])
@on_virtual_clock
async def test_every_name_of_an_environments_interpreter_means_one_installation(name, monkeypatch):
    for python in ("/venv/bin/python", f"/venv/bin/{name}"):
        monkeypatch.setitem(VERSIONS, python, VERSIONS["/new"])
    cluster = ModelCluster(3)
    cluster.installations = Installations(f"/venv/bin/{name}")
    await Rollout(cluster, "/venv/bin/python").run()
    assert cluster.installations == Installations(f"/venv/bin/{name}")


@pytest.mark.parametrize("python", ["", "/new"])
@pytest.mark.parametrize("release", ["0.8.0", "0.9.0.dev0+gfb42c0c0"])
@on_virtual_clock
async def test_cluster_of_protocol_3_is_refused_with_the_steps_of_a_stop(release, python, monkeypatch):
    monkeypatch.setitem(VERSIONS, "/old", Version(release, VersionRange(3, 3)))
    cluster = ModelCluster()
    with pytest.raises(ClusterError, match=rf"this command .* {re.escape(release)} \(protocol 3\) .* {STEPS}"):
        await Rollout(cluster, python).run()
    assert not cluster.steps


@on_virtual_clock
async def test_installation_of_protocol_3_is_refused_with_the_steps_of_a_stop(monkeypatch):
    monkeypatch.setitem(VERSIONS, "/new", Version("0.8.0", VersionRange(3, 3)))
    cluster = ModelCluster()
    with pytest.raises(ClusterError, match=rf"/new has version 0.8.0 \(protocol 3\), which is incompatible .* {STEPS}"):
        await Rollout(cluster, "/new").run()
    assert not cluster.steps


@pytest.mark.parametrize("release", ["0.9.0.dev0+g1a2b3c4d", "0.10.0", "unknown"])
@on_virtual_clock
async def test_any_build_with_this_protocol_is_upgraded(release, monkeypatch):
    monkeypatch.setitem(VERSIONS, "/old", Version(release, PROTOCOL))
    assert (await Rollout(ModelCluster(3), "/new").run())["restarted"][3:] == EDGE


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
        (3, (), (), "/distant", r"3.0 \(protocol 5 to 6\), which is incompatible with 1.0 \(protocol 4\)"),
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
