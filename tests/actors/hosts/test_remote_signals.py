"""Each process on another host gets a unique number outside the local pid range."""

from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.hosts.remote_signals import is_remote_pid, remote_pid, with_remote_pids
from tests.actors.hosts.example_spec import cluster_spec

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
