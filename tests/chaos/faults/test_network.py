"""Tests of network partitions: reading the kernel's socket table and, as root, real cuts between real processes."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys

import psutil
import pytest

from flashblocks.actors.cluster.ray_actor import format_pid_file, worker_pid_path
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.chaos.faults import connection_gate, network
from flashblocks.chaos.faults.network import BOTH, INTO, OUT_OF, EdgePartition, FullIsolation, NetworkPartition
from flashblocks.chaos.faults.sockets import (
    ESTABLISHED,
    LISTEN,
    SYN_SENT,
    Socket,
    connections_between,
    listening_ports,
    parse_sockets,
    read_sockets,
)
from flashblocks.chaos.target import DrillError, DrillTarget
from tests.support.endpoints import write_endpoints
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_S_MAX, until

TABLE = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:13BA 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 101 1 0 100 0 0 10 0
   1: 0100007F:13BA 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 102 1 0 20 4 30 10 -1
   2: 0100007F:D431 0100007F:13BA 01 00000000:00000000 00:00000000 00000000     0        0 103 1 0 20 4 30 10 -1
"""
COMPONENT = """
import json, select, socket, sys

servers, peers, clients, received = [], [], [], []

def listen(port=0):
    server = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
    if server.family == socket.AF_INET6:
        server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    server.bind(("", port))
    server.listen(4096)
    servers.append(server)
    return server.getsockname()[1]

def connect(host, port, own_port=0):
    clients.append(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
    if own_port:
        clients[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        clients[-1].bind((host, own_port))
    clients[-1].setblocking(False)
    clients[-1].connect_ex((host, port))

def send(text):
    for each in [*peers, *select.select([], clients, [], 0)[1]]:
        try:
            each.send(f"{text} ".encode())
        except OSError:
            pass

def take():
    while ready := select.select(servers, [], [], 0)[0]:
        peers.append(ready[0].accept()[0])
    for each in select.select([*peers, *clients], [], [], 0)[0]:
        try:
            received.extend(each.recv(4096).decode().split())
        except OSError:
            pass
    return received

def hang_up():
    clients.pop().close()

def answered():
    return [each in select.select([], clients, [], 0)[1] for each in clients]

for line in sys.stdin:
    name, *arguments = json.loads(line)
    print(json.dumps(globals()[name](*arguments)), flush=True)
"""
GROUPS = ("a", "b", "c", "d")
NAMES = (*GROUPS, "edge", "user")
HOSTS = ("127.0.0.1", "::1", "::ffff:127.0.0.1") if socket.has_dualstack_ipv6() else ("127.0.0.1",)
SETTLE_S = 0.1


def real_partition(test):
    needs_root = pytest.mark.skipif(network.partition_skip_reason(None) is not None, reason="needs root and nft")
    return pytest.mark.extended(needs_root(test))


def both_ways(left, right):
    return {*itertools.product(left, right), *itertools.product(right, left)}


class Cluster:
    """Processes with dual-stack servers: the conductors of four groups, a proxy, and a user's program."""

    def __init__(self, directory, stack):
        self._stack = stack
        self.pid_dir = directory / PID_FILES_DIRECTORY
        self.pid_dir.mkdir()
        self.processes = {}
        for name in NAMES:
            self.start(name)
        self.ports = {name: self.ask(name, "listen") for name in NAMES}
        entries = {name: {"pid": self.processes[name].pid, "raft": f"127.0.0.1:{self.ports[name]}"} for name in NAMES}
        groups = [{"name": name, "actors": {"conductor": entries[name]}} for name in GROUPS]
        proxies = [{"name": "edge", **entries["edge"]}]
        self.target = DrillTarget(write_endpoints(directory / "endpoints.json", groups=groups, proxies=proxies))

    def start(self, name, *launcher):
        command = [*launcher, sys.executable, "-IS", "-c", COMPONENT]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.send_signal, signal.SIGCONT)
        return process

    def ask(self, name, *request):
        print(json.dumps(request), file=self.processes[name].stdin, flush=True)
        return json.loads(self.processes[name].stdout.readline())

    def groups(self, names):
        return [group for group in self.target.groups() if group.name in names]

    def partition(self, left, right, direction=BOTH):
        return NetworkPartition(self.target, self.groups(left), self.groups(right), direction)

    @contextlib.asynccontextmanager
    async def under(self, fault):
        self._stack.callback(fault.abandon)
        await fault.inject()
        yield
        await fault.lift()

    async def expect_connections(self, cut, ports=None, clients=NAMES):
        """Connect the clients to every process in each IP version. Only the pairs in `cut` must get no answer."""
        attempts = list(itertools.product(NAMES, HOSTS))
        for client, (server, host) in itertools.product(clients, attempts):
            self.ask(client, "connect", host, (ports or self.ports)[server])

        def unanswered():
            return {
                (client, *attempt)
                for client in clients
                for attempt, is_answered in zip(attempts, self.ask(client, "answered")[-len(attempts) :], strict=True)
                if not is_answered
            }

        await settles_at(unanswered, {(*pair, host) for pair in cut for host in HOSTS if pair[0] in clients})

    def missing_messages(self):
        return {(sender, name) for name in NAMES for sender in set(NAMES) - set(self.ask(name, "take"))}


async def settles_at(observe, expected):
    deadline = asyncio.get_running_loop().time() + WAIT_S_MAX
    while observe() > expected and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(SETTLE_S)
    await asyncio.sleep(SETTLE_S)
    assert observe() == expected


@pytest.fixture
def cluster(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def test_parses_proc_net_tcp():
    assert parse_sockets(TABLE) == [
        Socket(5050, 0, LISTEN, 101),
        Socket(5050, 54321, ESTABLISHED, 102),
        Socket(54321, 5050, ESTABLISHED, 103),
    ]


def test_only_connections_between_the_sides_cross():
    left = [Socket(5050, 54321, ESTABLISHED, 1), Socket(5050, 40000, ESTABLISHED, 2), Socket(5050, 0, LISTEN, 3)]
    right = [Socket(54321, 5050, ESTABLISHED, 4), Socket(9, 40000, ESTABLISHED, 5), Socket(7, 5050, SYN_SENT, 6)]
    assert connections_between(left, right, 4) == {(5050, 54321)}
    assert connections_between(left, right, 6) == set()


def test_the_sockets_of_a_process_are_found():
    with socket.create_server(("127.0.0.1", 0)) as listener, subprocess.Popen(["true"]) as ended:
        ended.wait()
        own, others = read_sockets([[os.getpid()], [ended.pid]])
        assert listener.getsockname()[1] in listening_ports(own)
        assert others == []


async def test_partition_of_a_multi_host_cluster_is_refused(tmp_path):
    hosts = [{"address": "192.0.2.1", "for": "sequencer", "alive": True, "instances": []}]
    target = DrillTarget(write_endpoints(tmp_path / "endpoints.json", hosts=hosts))
    with pytest.raises(DrillError, match="several hosts"):
        await NetworkPartition(target, [], []).inject()


@real_partition
@pytest.mark.parametrize(
    ("create", "cut"),
    [
        pytest.param(lambda on: on.partition("ab", "cd"), both_ways("ab", "cd"), id="both-ways"),
        pytest.param(lambda on: on.partition("a", "bcd", INTO), set(itertools.product("bcd", "a")), id="into"),
        pytest.param(lambda on: on.partition("a", "bcd", OUT_OF), set(itertools.product("a", "bcd")), id="out-of"),
        pytest.param(lambda on: EdgePartition(on.target, *on.groups("a")), both_ways("a", ["edge"]), id="edge"),
        pytest.param(
            lambda on: FullIsolation(on.target, on.groups(GROUPS), 1), set(itertools.permutations(GROUPS, 2)), id="all"
        ),
    ],
)
async def test_partition_cuts_exactly_the_old_and_new_connections_that_it_names(cluster, create, cut):
    unlisted_ports = {name: cluster.ask(name, "listen") for name in NAMES}
    await cluster.expect_connections(set())
    cluster.missing_messages()  # accepts the connections
    async with cluster.under(create(cluster)):
        for name in NAMES:
            cluster.ask(name, "send", name)
        await settles_at(cluster.missing_messages, cut)
        for ports in (cluster.ports, unlisted_ports):
            await cluster.expect_connections(cut | {pair[::-1] for pair in cut}, ports)
    await settles_at(cluster.missing_messages, set())
    await cluster.expect_connections(set())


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


@real_partition
async def test_lift_heals_and_says_so_if_the_gate_was_killed(cluster):
    with pytest.raises(DrillError, match="has blocked all new connections"):
        async with cluster.under(cluster.partition("a", "bcd")):
            (gate,) = [each for each in psutil.Process().children() if connection_gate.__name__ in each.cmdline()]
            gate.kill()
            await until(lambda: gate.status() == psutil.STATUS_ZOMBIE)
    await cluster.expect_connections(set())


@real_partition
@pytest.mark.parametrize("capability", ["net_admin", "net_raw"])
def test_partitions_are_skipped_for_root_without_a_capability(capability):
    code = "from flashblocks.chaos.faults.network import partition_skip_reason as reason; print(reason(None))"
    as_in_docker = ["setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}", sys.executable, "-c", code]
    reason = subprocess.run(as_in_docker, capture_output=True, text=True, check=True).stdout
    assert f"--cap-add {capability.upper()}" in reason
