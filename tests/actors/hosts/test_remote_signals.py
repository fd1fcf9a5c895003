"""The mirror of ``endpoints.json``: a unique number for each process on another host, also without a controller."""

import os

from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.hosts.remote_signals import is_remote_pid, remote_pid, update_from_agents, with_remote_pids
from tests.actors.hosts.example_spec import cluster_spec
from tests.chaos.faults.agents import Agents

PID_MAX = 4_194_304  # Linux's pid limit


def test_remote_pids_are_unique_and_above_local_range() -> None:
    numbers = [remote_pid(host, pid) for host in (1, 2, 7) for pid in (1, 4711, PID_MAX)]
    assert len(set(numbers)) == len(numbers)
    assert all(is_remote_pid(number) and number > PID_MAX for number in numbers)
    assert not is_remote_pid(PID_MAX)
    assert remote_pid(3, 0) == 0


def test_every_endpoint_gets_a_remote_pid() -> None:
    spec = cluster_spec()
    plan = spec.plan()
    pids = {each.actor_name: 100 for each in plan}
    del pids["sequencer-1/builder"]
    found = with_remote_pids(describe_hosts(spec, plan, pids=pids, restarts={}, chain={}, alive=set()))
    actors = found.groups[1].actors
    assert actors["builder"].pid == 0
    assert actors["conductor"].pid == remote_pid(2, 100)
    assert found.ingress[0].pid == found.rpc_nodes[0].pid == remote_pid(6, 100)
    assert actors["conductor"].rpc == "http://10.0.0.11:8547"


async def test_agents_report_restarts_and_the_loss_of_the_controllers_host(tmp_path) -> None:
    spec = cluster_spec()
    plan = spec.plan()
    hosts = spec.placement.hosts()
    stale = describe_hosts(spec, plan, pids={each.actor_name: 100 for each in plan}, restarts={}, chain={}, alive=hosts)
    with Agents(tmp_path, hosts) as agents:
        agents.unreachable.add(spec.placement.keepers[0])
        pid_files = agents.directories[spec.placement.groups[1]] / PID_FILES_DIRECTORY
        pid_files.mkdir()
        for component, pid in {"builder": os.getpid(), "conductor": PID_MAX}.items():
            (pid_files / f"sequencer-1.{component}").write_text(format_pid_file(pid, serving=True))
        found = await update_from_agents(stale, agents.target.endpoints_path)
    assert [host.address for host in found.hosts if not host.alive] == [spec.placement.keepers[0]]
    assert (found.groups[1].actors["builder"].pid, found.groups[1].conductor.pid) == (os.getpid(), 0)
