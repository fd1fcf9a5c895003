"""One host's part of a link fault: the nftables rules that drop, delay or shape the packets of its links.

A link is one direction between two instances. Its packets are those of the TCP connections that either instance has
opened to a port of the other, so no other port is affected. Packets are dropped and delayed where they arrive, and the
sender notices nothing, as with a failed switch.

Between hosts, addresses and ports identify these connections. That fails if the client shares its address with the
test or with an instance that the fault spares, as on one machine. The client's host then lists the connections of the
client's processes in a set, and holds each new connection's SYN until it has looked up the process that sent it.
This is not done everywhere: the server's host cannot recognise these connections, so it can neither shape their
replies, nor drop their requests as a network would, nor keep the cut while the client's host is lost.
"""

import asyncio
import ipaddress
import itertools
import signal
import socket
import struct
import threading
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from flashblocks.actors.cluster.endpoints import Endpoints, decode_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.fault_holder import LEASE_S
from flashblocks.actors.cluster.net_admin import describe_missing_rights
from flashblocks.actors.cluster.ray_actor import worker_pid_path
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component.fault_times import record_fault
from flashblocks.actors.local.firewall import delete_table, new_table_name, remove_stale_tables, run_nft
from flashblocks.chaos.faults import bandwidth
from flashblocks.chaos.faults.netlink import NF_ACCEPT, NF_DROP, Packet, PacketQueue
from flashblocks.chaos.faults.sockets import LISTEN, Member, current_pids, listening_ports, read_sockets, socket_inodes
from flashblocks.chaos.hosts import list_hosts

RESCAN_S = 0.2
DELAY_MS_MAX = 60_000
MBIT_MIN = 0.001
MBIT_MAX = 100_000
LOSS_STEPS = 1_000_000
LOOPBACK = "127.0.0.1"
LIVE_CHECK = "meta nfproto != @live accept"
"""The kernel empties this set unless it is renewed, so rules that no process is left to remove have no effect."""


class Impairment(msgspec.Struct, frozen=True):
    """What happens to each packet of a link. A cut has a `loss` of 1."""

    delay_ms: Annotated[float, Meta(ge=0, le=DELAY_MS_MAX)] = 0.0
    loss: Annotated[float, Meta(ge=0, le=1)] = 0.0
    mbit: Annotated[float, Meta(ge=MBIT_MIN, le=MBIT_MAX)] | None = None


class Route(NamedTuple):
    """The hosts between which a link's packets travel. Links with the same `sender` share a limit of bandwidth."""

    source: str
    destination: str
    sender: str


class Connection(NamedTuple):
    """A connection that a process on this host has opened."""

    ip_version: int
    client_port: int
    server_port: int
    server_host: str


Element = tuple[str, str]
"""The name of a set, and a value in it."""


class LinkRules:
    """Impair the `links`, which are pairs of a sending and a receiving instance, as far as that concerns `host`.

    The other programs on the `injector_hosts` are spared, unless the impairment limits the bandwidth.
    """

    def __init__(
        self,
        endpoints_path: Path,
        host: str,
        links: Sequence[Sequence[str]],
        impairment: object,
        injector_hosts: Sequence[str] = (),
    ) -> None:
        self._endpoints_path = endpoints_path
        endpoints = self._read_endpoints()
        self._host = host
        self._links = {(sender, receiver) for sender, receiver in links}
        self._impairment = msgspec.convert(impairment, Impairment)
        self._injector_hosts = () if self._impairment.mbit else injector_hosts
        self._hosts = {entry.instance: entry.process.host for entry in endpoints.components()}
        self._senders = {instance: each.name for each in list_hosts(endpoints) for instance in each.instances}
        self._ports = defaultdict[str, set[int]](set)  # also of a component that is down, as it may restart
        self._members = defaultdict[str, list[Member]](list)
        for entry in endpoints.components():
            self._ports[entry.instance] |= _parse_ports(entry.process.by_server().values())
            if entry.process.host == host and any(entry.instance in link for link in self._links):
                pid_file = endpoints_path.with_name(PID_FILES_DIRECTORY) / f"{entry.instance}.{entry.component}"
                self._members[entry.instance].append(Member(entry.process.pid, pid_file, worker_pid_path(pid_file)))
        self._published_ports = dict(self._ports)
        self._matches: set[tuple[Route, str]] = set()
        self._flow_sets: dict[Route, str] = {}
        self._servers = defaultdict[str, set[str]](set)  # by client, of the connections that are found by process
        for link, is_reply in itertools.product(self._links, (False, True)):
            self._plan(*link, is_reply=is_reply)
        self._table = new_table_name()
        self._listed_ports: set[Element] = set()
        self._listed: dict[Connection, set[Element]] = {}
        self._interfaces: set[str] = set()
        self._gate: PacketQueue | None = None
        self._delay: PacketQueue | None = None
        self._stop_delay = socket.socketpair()
        self._delay_thread: threading.Thread | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._remove_table = Undo()
        self._remove_classes = Undo()

    def _read_endpoints(self) -> Endpoints:
        return decode_endpoints(self._endpoints_path.read_bytes())

    def _plan(self, sender: str, receiver: str, *, is_reply: bool) -> None:
        """Choose how to match a link's packets from a client to a server, or in the other direction."""
        client, server = (receiver, sender) if is_reply else (sender, receiver)
        route = self._route(sender, receiver)
        neighbours = [instance for instance, host in self._hosts.items() if host == self._hosts[client]]
        is_whole_host = all(((server, each) if is_reply else (each, server)) in self._links for each in neighbours)
        if is_whole_host and self._hosts[client] not in self._injector_hosts:
            if self._host in (route.source, route.destination):
                ports = ", ".join(map(str, self._ports[server]))
                self._matches.add((route, f"tcp {'sport' if is_reply else 'dport'} {{ {ports} }}"))
        elif self._hosts[client] == self._host:
            if self._impairment.mbit and route.source != self._host:
                raise ClusterError(f"`mbit` cannot tell {client} from the other components of its host; name that host")
            name = self._flow_sets.setdefault(route, f"flows{len(self._flow_sets)}")
            self._matches.add((route, f"meta nfproto . tcp sport . tcp dport @{name}"))
            self._servers[client].add(server)

    def _route(self, sender: str, receiver: str) -> Route:
        return Route(self._hosts[sender], self._hosts[receiver], self._senders[sender])

    async def prepare(self) -> None:
        """Check that this host can apply the fault, without changing anything. Raises ClusterError otherwise."""
        if reason := describe_missing_rights():
            raise ClusterError(reason)
        if self._impairment.mbit:
            destinations = {route.destination or LOOPBACK for route, _ in self._matches if route.source == self._host}
            self._interfaces = set(map(bandwidth.find_interface, destinations))
        self._gate = PacketQueue() if self._servers else None
        self._delay = PacketQueue() if self._impairment.delay_ms else None
        remove_stale_tables()
        self._remove_table.arm(delete_table, self._table)

    async def inject(self) -> None:
        """Install the rules. Raises ClusterError if nft or tc fails."""
        run_nft(self._describe_table() + self._describe_renewal())
        self._tasks.append(asyncio.create_task(self._renew_forever()))
        if self._delay is not None:
            arguments = (self._impairment.delay_ms / 1000, self._stop_delay[0])
            self._delay_thread = threading.Thread(target=self._delay.delay_packets, args=arguments, daemon=True)
            self._delay_thread.start()
            self._delay.attach(self._table, "delay")
        if self._gate is not None:  # before the scan, so that no connection opens after it unseen
            self._gate.attach(self._table, "gate")
            self._scan()
            self._tasks.append(asyncio.create_task(self._follow_connections(self._gate)))
        for task in self._tasks:
            task.add_done_callback(_end_holder_if_failed)
        for group in self._read_endpoints().groups:
            if any(group.name in link for link in self._links):
                record_fault(self._endpoints_path.parent, group.name)

    async def lift(self) -> None:
        """Remove the rules."""
        self.abandon()

    def abandon(self) -> None:
        """Remove the rules, and deliver the packets that they hold."""
        for task in self._tasks:
            task.cancel()
        try:
            if self._tasks and self._remove_table.armed_call and (self._gate or self._delay):
                run_nft(f"add table inet {self._table}\nflush table inet {self._table}\n")  # deleting drops packets
                if self._gate is not None:
                    for packet in self._gate.receive():
                        self._gate.release(packet)
                self._stop_delay[1].close()
                if self._delay_thread is not None:
                    self._delay_thread.join()
        finally:
            self._remove_table.run()
            self._remove_classes.run()

    def _describe_table(self) -> str:
        """Add the classes of bandwidth, and return the script that creates the table."""
        delay_ms, loss, mbit = msgspec.structs.astuple(self._impairment)
        senders = list({route.sender for route, _ in self._matches if route.source == self._host})
        classes = bandwidth.add_classes(self._remove_classes, [*self._interfaces], len(senders), mbit) if mbit else []
        lost_hosts = {host.address for host in self._read_endpoints().hosts if not host.alive}
        arriving, leaving, shaping = [], [], []
        for route, ports in self._matches:
            if route.destination == self._host:
                arriving.append(f"{_match_hosts(route, 'iif')} {ports} goto impair")
            elif "@" in ports or route.destination in lost_hosts:  # that host has no such rule
                leaving.append(f"{_match_hosts(route, 'oif')} {ports} goto impair")
            if mbit and route.source == self._host:
                name = classes[senders.index(route.sender)]
                shaping.append(f"{_match_hosts(route, 'oif')} {ports} meta priority set {name}")
        drop = "drop" if loss == 1 else f"numgen random mod {LOSS_STEPS} < {round(loss * LOSS_STEPS)} drop"
        chains = {
            "gate": [],
            "delay": [],
            "impair": [drop] * bool(loss) + ["goto delay"] * bool(delay_ms),
            "opening": _hook("output", 0, ["tcp dport @ports tcp flags & (syn | ack) == syn goto gate"]),
            "leaving": _hook("output", 1, leaving),
            # Of several limits, the lowest comes last, and so applies.
            "shaping": _hook("output", round((MBIT_MAX - (mbit or 0)) / MBIT_MIN), shaping),
            "arriving": _hook("input", 0, arriving),
        }
        lines = [
            "set live { type nf_proto; flags timeout; }",
            "set ports { type inet_service; }",
            *(f"set {name} {{ type nf_proto . inet_service . inet_service; }}" for name in self._flow_sets.values()),
            *("\n".join((f"chain {name} {{", *rules, "}")) for name, rules in chains.items()),
        ]
        self._listed_ports = self._port_elements()
        return "\n".join((f"table inet {self._table} {{", *lines, "}", self._describe("add", self._listed_ports)))

    def _describe_renewal(self) -> str:
        elements = [("live", f"ipv{version} timeout {LEASE_S:.0f}s") for version in (4, 6)]
        return f"flush set inet {self._table} live\n{self._describe('add', elements)}"

    def _describe(self, command: str, elements: Iterable[Element]) -> str:
        return "".join(f"{command} element inet {self._table} {name} {{ {value} }}\n" for name, value in elements)

    async def _renew_forever(self) -> None:
        while True:
            await asyncio.sleep(LEASE_S / 5)
            await asyncio.to_thread(run_nft, self._describe_renewal())

    async def _follow_connections(self, gate: PacketQueue) -> None:
        """Decide on each SYN, and scan for the ports that ``endpoints.json`` does not list."""
        loop = asyncio.get_running_loop()
        loop.add_reader(gate.socket, self._admit, gate)
        try:
            while True:
                await asyncio.sleep(RESCAN_S)
                self._scan()
        finally:
            loop.remove_reader(gate.socket)

    def _admit(self, gate: PacketQueue) -> None:
        """List or refuse the new connections of the links, and unlist any other that has reused their ports."""
        packets = gate.receive()
        clients = {inode: name for name in self._servers for inode in socket_inodes(current_pids(self._members[name]))}
        found: dict[Connection, set[Element]] = {}
        verdicts: dict[Packet, int] = {}
        for packet in packets:
            client_port, server_port = struct.unpack("!HH", packet.ports)
            host = self._host_at(str(ipaddress.ip_address(packet.destination)))
            connection = Connection(packet.ip_version, client_port, server_port, host)
            elements = self._elements(clients.get(packet.find_sender(), ""), connection)
            is_refused = elements and self._impairment.loss == 1  # a handshake needs both directions
            verdicts[packet] = NF_DROP if is_refused else NF_ACCEPT
            if not is_refused:
                found[connection] = elements
        self._update(found)
        for packet, verdict in verdicts.items():
            gate.release(packet, verdict)

    def _scan(self) -> None:
        sockets = dict(zip(self._members, read_sockets(map(current_pids, self._members.values())), strict=True))
        for instance, own in sockets.items():
            self._ports[instance] = self._published_ports[instance] | listening_ports(own)
        found = {}
        for client in self._servers:
            for each in sockets[client]:
                version = 6 if ":" in each.remote else 4
                connection = Connection(version, each.local_port, each.remote_port, self._host_at(each.remote))
                if each.state != LISTEN and (elements := self._elements(client, connection)):
                    found[connection] = elements
        self._update(found)

    def _update(self, found: dict[Connection, set[Element]]) -> None:
        """Replace these connections' elements. A closed connection stays listed, so that its last packets count."""
        before = {element for connection in found for element in self._listed.get(connection, ())}
        after = {element for elements in found.values() for element in elements}
        ports = self._port_elements()
        added = (after - before) | (ports - self._listed_ports)
        if script := self._describe("delete", before - after) + self._describe("add", added):
            run_nft(script)
        self._listed_ports = ports
        self._listed |= {
            connection: found[connection] for connection in found if found[connection] or connection in self._listed
        }

    def _elements(self, client: str, connection: Connection) -> set[Element]:
        """Return the flows of a client's connection that belong to a link."""
        version, client_port, server_port, host = connection
        return {
            (self._flow_sets[self._route(*link)], f"ipv{version} . {source} . {destination}")
            for server in self._servers.get(client, ())
            if self._hosts[server] == host and server_port in self._ports[server]
            for link, source, destination in (
                ((client, server), client_port, server_port),
                ((server, client), server_port, client_port),
            )
            if link in self._links and self._route(*link) in self._flow_sets
        }

    def _port_elements(self) -> set[Element]:
        servers = set().union(*self._servers.values())
        return {("ports", str(port)) for server in servers for port in self._ports[server]}

    def _host_at(self, address: str) -> str:
        return address if address in self._hosts.values() else self._host


def _end_holder_if_failed(task: asyncio.Task[None]) -> None:
    """Let the injector learn that the rules could not be kept up, as after ``nft flush ruleset``."""
    if not task.cancelled():
        signal.raise_signal(signal.SIGTERM)


def _hook(hook: str, priority: int, rules: list[str]) -> list[str]:
    return [f"type filter hook {hook} priority {priority}", LIVE_CHECK, *rules] if rules else []


def _match_hosts(route: Route, interface: str) -> str:
    if route.source == route.destination:
        return f"{interface} lo"
    source, destination = map(ipaddress.ip_address, (route.source, route.destination))
    family = "ip" if source.version == 4 else "ip6"
    return f"{family} saddr {source} {family} daddr {destination}"


def _parse_ports(addresses: Iterable[str]) -> set[int]:
    urls = (address if "//" in address else f"//{address}" for address in addresses)
    return {port for url in urls if (port := urlsplit(url).port)}
