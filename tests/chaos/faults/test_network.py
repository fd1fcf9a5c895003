"""Tests of network partitions: reading the kernel's socket table and, as root, real cuts between real processes."""

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys

import pytest

from flashblocks.actors.cluster.ray_actor import format_pid_file, worker_pid_path
from flashblocks.actors.local.firewall import TABLE, run_nft
from flashblocks.chaos.faults.network import INTO, OUT_OF, FullIsolation, partition_skip_reason
from flashblocks.chaos.faults.sockets import (
    ESTABLISHED,
    LISTEN,
    Socket,
    listening_ports,
    parse_sockets,
    read_sockets,
)
from flashblocks.chaos.target import DrillError, DrillTarget
from tests.chaos.faults.agents import Agents, find_holders
from tests.chaos.faults.links import GROUPS, HOSTS, LAYOUTS, NAMES, Cluster, both_ways, needs_root, settles_at
from tests.support.ports import free_ports
from tests.support.waiting import until

SOCKETS = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:13BA 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 101 1 0 100 0 0 10 0
   1: 0100007F:13BA 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 102 1 0 20 4 30 10 -1
   2: 0100007F:D431 0100007F:13BA 01 00000000:00000000 00:00000000 00000000     0        0 103 1 0 20 4 30 10 -1
"""


def real_partition(test):
    return pytest.mark.extended(needs_root(test))


@pytest.fixture
def cluster(request, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Cluster(tmp_path, stack, getattr(request, "param", "one-machine"))


def test_parses_proc_net_tcp():
    assert parse_sockets(SOCKETS) == [
        Socket(5050, 0, LISTEN, 101, "0.0.0.0"),
        Socket(5050, 54321, ESTABLISHED, 102, "127.0.0.1"),
        Socket(54321, 5050, ESTABLISHED, 103, "127.0.0.1"),
    ]


def test_the_sockets_of_a_process_are_found():
    with socket.create_server(("127.0.0.1", 0)) as listener, subprocess.Popen(["true"]) as ended:
        ended.wait()
        own, others = read_sockets([[os.getpid()], [ended.pid]])
        assert listener.getsockname()[1] in listening_ports(own)
        assert others == []


SHAPES = {
    "both-ways": (lambda on: on.partition("ab", "cd"), both_ways("ab", "cd")),
    "into": (lambda on: on.partition("a", "bcd", INTO), set(itertools.product("bcd", "a"))),
    "out-of": (lambda on: on.partition("a", "bcd", OUT_OF), set(itertools.product("a", "bcd"))),
    "edge": (lambda on: on.partition("a", ["edge"]), both_ways("a", ["edge"])),
    "one-link": (lambda on: on.partition("a", "d"), both_ways("a", "d")),
    "all": (lambda on: FullIsolation(on.target, 1), set(itertools.permutations(GROUPS, 2))),
}
ON_EVERY_COMMIT = {
    ("own-hosts", "into"),
    ("shared-hosts", "both-ways"),
    ("user-on-a-groups-host", "edge"),
    *(("one-machine", name) for name in SHAPES),
}


@needs_root
@pytest.mark.parametrize(
    ("cluster", "shape"),
    [
        pytest.param(*case, marks=pytest.mark.extended if case in ON_EVERY_COMMIT else pytest.mark.release)
        for case in itertools.product(LAYOUTS, SHAPES)
    ],
    indirect=["cluster"],
)
async def test_partition_cuts_exactly_the_old_and_new_connections_that_it_names(cluster, shape):
    create, cut = SHAPES[shape]
    unlisted_ports = {name: cluster.ask(name, "listen") for name in NAMES}
    await cluster.expect_connections(set())
    cluster.missing_messages()  # accepts the connections
    with cluster.as_user():
        fault = create(cluster)
    async with cluster.under(fault):
        for name in NAMES:
            cluster.ask(name, "send", name)
        await settles_at(cluster.missing_messages, cut)
        refused = cut | {pair[::-1] for pair in cut}
        await cluster.expect_connections(refused)
        # The port of another program, such as sshd, is never cut between hosts.
        await cluster.expect_connections(
            {pair for pair in refused if len({*map(cluster.hosts.get, pair)}) == 1}, unlisted_ports
        )
    await settles_at(cluster.missing_messages, set())
    await cluster.expect_connections(set())
    assert cluster.changes() == set()


@real_partition
@pytest.mark.parametrize("is_external", [False, True], ids=["built-in", "external"])
async def test_restarted_processes_stay_on_their_sides(cluster, is_external):
    cut = both_ways("ab", "cd")
    async with cluster.under(cluster.partition("ab", "cd")):
        for name in "ac":
            cluster.processes[name].kill()
            cluster.processes[name].wait()
        await cluster.expect_connections(cut, clients="bd")  # not even a refusal crosses
        for name in "ac":
            pid_file = cluster.pid_dir / f"{name}.conductor"
            if is_external:  # the worker's child has no pid file until it serves
                worker_pid_path(pid_file).write_text(str(cluster.start(name, "sh", "-c", '"$@"; :', "sh").pid))
            else:
                pid_file.write_text(format_pid_file(cluster.start(name).pid, serving=False))
            cluster.ask(name, "listen", cluster.ports[name])
        await cluster.expect_connections(cut)


@real_partition
@pytest.mark.parametrize("hosts", list(itertools.permutations(HOSTS[:2], 2)), ids="-then-".join)
async def test_connection_with_the_same_ports_in_the_other_ip_version_is_not_cut(cluster, hosts):
    (own_port,) = free_ports(1)
    cluster.ask("a", "connect", hosts[0], cluster.ports["d"], own_port)
    await until(lambda: cluster.ask("a", "answered")[-1])
    async with cluster.under(cluster.partition("ab", "cd")):
        cluster.ask("c", "connect", hosts[1], cluster.ports["d"], own_port)
        await until(lambda: cluster.ask("c", "answered")[-1])
        for name in "ac":
            cluster.ask(name, "send", name)
        await settles_at(lambda: set("ac") - set(cluster.ask("d", "take")), {"a"})


@real_partition
async def test_port_that_opens_during_the_partition_is_cut_too(cluster):
    async with cluster.under(cluster.partition("ab", "cd")):
        port = cluster.ask("a", "listen")

        def is_answered(client):
            cluster.ask(client, "connect", "127.0.0.1", port)
            is_open = cluster.ask(client, "answered")[-1]
            cluster.ask(client, "hang_up")
            return is_open

        await until(lambda: not is_answered("c"), "the scan has found the port")
        await cluster.expect_connections(both_ways("ab", "cd"), cluster.ports | {"a": port})


@real_partition
async def test_connection_that_a_hung_server_has_not_accepted_is_cut(cluster):
    cluster.processes["a"].send_signal(signal.SIGSTOP)
    for name in "bc":
        cluster.ask(name, "connect", "127.0.0.1", cluster.ports["a"])
    async with cluster.under(cluster.partition("ab", "cd")):
        for name in "bc":
            cluster.ask(name, "send", name)
        cluster.processes["a"].send_signal(signal.SIGCONT)
        await settles_at(lambda: {"b", "c"} - set(cluster.ask("a", "take")), {"c"})


@real_partition
async def test_partitions_of_two_injectors_add_up_and_end_separately(cluster):
    async with cluster.under(cluster.partition("a", "bcd")):
        async with cluster.under(cluster.partition("b", "acd")):
            await cluster.expect_connections(both_ways("a", "bcd") | both_ways("b", "acd"))
        await cluster.expect_connections(both_ways("a", "bcd"))


@needs_root
@pytest.mark.release
@pytest.mark.parametrize("cluster", ["own-hosts"], indirect=True)
async def test_other_hosts_cut_both_directions_to_a_host_that_the_controller_has_lost(cluster):
    await cluster.expect_connections(set())
    cluster.missing_messages()
    cluster.agents.lose(cluster.hosts["b"])
    async with cluster.under(cluster.partition("a", "bcd")):
        for name in NAMES:
            cluster.ask(name, "send", name)
        await settles_at(cluster.missing_messages, both_ways("a", "bcd"))


@real_partition
async def test_lift_says_so_if_the_holder_was_killed(cluster):
    with pytest.raises(DrillError, match="ended early on this machine"):
        async with cluster.under(cluster.partition("a", "bcd")):
            (holder,) = find_holders(cluster.target.endpoints_path)
            holder.kill()
            await until(lambda: f"{TABLE}_{holder.pid}_" not in run_nft("list tables\n"))
            await cluster.expect_connections(set())


@real_partition
def test_partitions_are_skipped_for_root_without_the_capability():
    code = "from flashblocks.chaos.faults.network import partition_skip_reason as reason; print(reason(None))"
    as_in_docker = ["setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin", sys.executable, "-c", code]
    assert "--cap-add NET_ADMIN" in subprocess.run(as_in_docker, capture_output=True, text=True, check=True).stdout


def test_partitions_are_skipped_for_a_hosts_own_endpoints_as_the_live_page_has_them(tmp_path):
    with Agents(tmp_path, ["first"]) as agents:
        assert partition_skip_reason(agents.target) is None
        assert "run a drill" in partition_skip_reason(DrillTarget(agents.directories["first"] / "endpoints.json"))
