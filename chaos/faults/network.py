"""Network partitions on one machine, made by dropping the packets of selected connections.

Each group is five processes on loopback. The connections between the sides are read from the kernel's socket tables,
and nftables drops their packets in one or both directions without a reset, like a failed switch. A handshake needs both
directions, so no new connection crosses any kind of partition; `connection_gate` passes the others. This requires root
and `nft`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterable, Sequence
from urllib.parse import urlsplit

from flashblocks.actors.cluster.endpoints import ComponentEntry, Group
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.ray_actor import worker_pid_path
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component.start_directory import ROOT, own_python, with_absolute_paths
from flashblocks.actors.hosts.signalling import record_process_fault
from flashblocks.actors.local.firewall import delete_table, new_table_name, remove_stale_tables, run_nft
from flashblocks.chaos.faults import connection_gate
from flashblocks.chaos.faults.process import HANG_S, Fault, Victim, select_victims, wait_until_restored
from flashblocks.chaos.faults.sockets import Member, connections_between, current_pids, listening_ports, read_sockets
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

RESCAN_S = 0.2
GATE_EXIT_S_MAX = 0.2
BOTH = "partition"
INTO = "deaf"
OUT_OF = "mute"


def flows_to_drop(pairs: Iterable[tuple[int, int]], direction: str) -> set[tuple[int, int]]:
    """Return the (source port, destination port) pairs to drop: the left side's inbound traffic, outbound, or both."""
    pairs = set(pairs)
    outgoing = pairs
    incoming = {(right, left) for left, right in pairs}
    return {BOTH: outgoing | incoming, INTO: incoming, OUT_OF: outgoing}[direction]


def nft_table(table: str, gate: int, sides: int) -> str:
    """Return the `nft -f` script that creates a partition's rules, with empty sets."""
    lines = [
        f"table inet {table} {{",
        "  set cut { type nf_proto . inet_service . inet_service; }",
        *(f"  set ports{side} {{ type inet_service; }}" for side in range(sides)),
        "  chain input {",
        f"    type filter hook input priority {gate}; policy accept;",
        "    iif != lo accept",
        "    meta nfproto . tcp sport . tcp dport @cut drop",
        *(f"    {connection_gate.gate_rule(gate, side, f'@ports{side}')}" for side in range(sides)),
        "  }",
        "}",
    ]
    return "\n".join(lines) + "\n"


class NetworkPartition(Fault):
    """Drop traffic between two sets of groups for `hold_s`, in both directions or only into or out of the left set."""

    def __init__(
        self,
        target: DrillTarget,
        left: Sequence[Group],
        right: Sequence[Group],
        direction: str = BOTH,
        hold_s: float = HANG_S,
    ) -> None:
        self.kind = direction
        self.hold_s = hold_s
        self.victims = [Victim(group.name, "", 0) for group in left]
        self._target = target
        self._left = left
        self._groups = [*left, *right]
        self._components = [_components_of(left), _components_of(right)]
        self._sides: list[list[int]] = []  # the pids of `_components` at the last scan
        self._table = new_table_name()
        self._elements: set[tuple[str, str]] = set()
        self._gate: subprocess.Popen[str] | None = None
        self._gate_number = 0
        self._rescan_task: asyncio.Task[None] | None = None
        self._heal = Undo()

    async def prepare(self) -> None:
        """Start the gate, unless it runs. Raises DrillError if it fails."""
        if self._gate is not None:
            return
        if self._target.endpoints().hosts:
            raise DrillError("a partition needs a cluster on this machine, but this one runs on several hosts")
        remove_stale_tables()
        self._gate = subprocess.Popen(  # noqa: ASYNC220 – `abandon` must stop it without an event loop
            [own_python(), "-P", "-m", connection_gate.__name__, json.dumps(self._members())],
            cwd=ROOT,
            env=with_absolute_paths(os.environ),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        assert self._gate.stdout is not None
        if not (number := await asyncio.to_thread(self._gate.stdout.readline)):
            raise DrillError(f"cannot filter new connections: {self._stop_gate()}")
        self._gate_number = int(number)

    async def inject(self) -> None:
        """Install the drop rules. Raises DrillError if nft fails."""
        await self.prepare()
        self._heal.arm(delete_table, self._table)
        # The gate comes first, so that no connection opens after the scan.
        self._close_ports(nft_table(self._table, self._gate_number, len(self._components)))
        self._cut_connections()
        for group in self._groups:
            record_process_fault(group.conductor.pid)
        self._rescan_task = asyncio.create_task(self._rescan_forever())

    async def lift(self) -> None:
        """Heal the partition. Raises DrillError if it has cut more than it should."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._rescan_task
        has_gate_failed = self._gate is not None and self._gate.poll() is not None
        self._heal.run()
        output = self._stop_gate()
        if has_gate_failed:
            raise DrillError(f"the partition has blocked all new connections, because its gate has exited: {output}")

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the groups on the left side are in sync again."""
        return await wait_until_restored(self._target, dict.fromkeys(select_victims(self._left, ["conductor"]), 0), run)

    def abandon(self) -> None:
        """Remove the drop rules."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
        try:
            self._heal.run()
        finally:
            self._stop_gate()

    def whole_undo(self) -> Undo:
        """Return what removes the drop rules."""
        return self._heal

    def _stop_gate(self) -> str:
        """Let the gate pass the packets that it still has, end it, and return the last line of its error."""
        gate, self._gate = self._gate, None
        if gate is None:
            return ""
        try:
            _, error = gate.communicate("\n", GATE_EXIT_S_MAX)
        except subprocess.TimeoutExpired:
            gate.kill()
            _, error = gate.communicate()
        return error.strip().rpartition("\n")[2] or f"exit status {gate.returncode}"

    def _members(self) -> list[list[Member]]:
        directory = self._target.endpoints_path.absolute().with_name(PID_FILES_DIRECTORY)

        def describe(entry: ComponentEntry) -> Member:
            pid_file = directory / f"{entry.instance}.{entry.component}"
            return Member(entry.process.pid, str(pid_file), str(worker_pid_path(pid_file)))

        return [list(map(describe, side)) for side in self._components]

    def _close_ports(self, creation: str = "") -> None:
        """Put the sides' ports behind the gate, in one transaction with the table's `creation`."""
        self._sides = list(map(current_pids, self._members()))
        found = {(f"ports{side}", str(port)) for side, ports in enumerate(self._scan_ports()) for port in ports}
        self._add_elements(found, creation)

    def _cut_connections(self) -> None:
        self._add_elements({("cut", "ipv{} . {} . {}".format(*flow)) for flow in self._scan_flows()})

    def _add_elements(self, found: set[tuple[str, str]], creation: str = "") -> None:
        additions = [f"add element inet {self._table} {name} {{ {value} }}\n" for name, value in found - self._elements]
        if script := creation + "".join(additions):
            run_nft(script)
            self._elements |= found

    def _scan_ports(self) -> list[set[int]]:
        """Return each side's ports. Those of a component that is down count too, because it may restart at any time."""
        return [
            listening_ports(sockets) | {port for entry in components for port in _published_ports(entry)}
            for sockets, components in zip(read_sockets(self._sides), self._components, strict=True)
        ]

    def _scan_flows(self) -> set[tuple[int, int, int]]:
        """Return the IP version, source port and destination port to drop for the connections that currently exist."""
        pairs = itertools.combinations(read_sockets(self._sides), 2)
        return {
            (version, *ports)
            for (left, right), version in itertools.product(pairs, (4, 6))
            for ports in flows_to_drop(connections_between(left, right, version), self.kind)
        }

    async def _rescan_forever(self) -> None:
        """Find the ports that ``endpoints.json`` does not list, and on which a process has begun to listen."""
        while True:
            await asyncio.sleep(RESCAN_S)
            with contextlib.suppress(ClusterError):  # another process may have run `whole_undo`
                await asyncio.to_thread(self._close_ports)
                await asyncio.to_thread(self._cut_connections)


class FullIsolation(NetworkPartition):
    """Isolate every group from all other groups."""

    def __init__(self, target: DrillTarget, groups: Sequence[Group], hold_s: float) -> None:
        super().__init__(target, groups, [], BOTH, hold_s)
        self._components = [_components_of([group]) for group in groups]


class EdgePartition(NetworkPartition):
    """Cut a group off from the proxies, rpc-nodes and ingresses. It still reaches the other groups."""

    def __init__(self, target: DrillTarget, group: Group) -> None:
        super().__init__(target, [group], [])
        endpoints = target.endpoints()
        self._components[1] = [entry for entry in endpoints.components() if entry.component in endpoints.edge()]


def _components_of(groups: Iterable[Group]) -> list[ComponentEntry]:
    return [ComponentEntry(group.name, *actor) for group in groups for actor in group.actors.items()]


def _published_ports(entry: ComponentEntry) -> list[int]:
    urls = (address if "//" in address else f"//{address}" for address in entry.process.by_server().values())
    return [port for url in urls if (port := urlsplit(url).port)]


def partition_skip_reason(target: DrillTarget) -> str | None:
    """Return why network partitions cannot be injected on this machine, or None if they can."""
    if os.geteuid() != 0 or shutil.which("nft") is None:
        return "network partitions require root and the nft command (apt-get install nftables)"
    try:
        run_nft("list tables\n")
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW).close()
    except (ClusterError, OSError) as error:
        return (
            "network partitions require the capabilities NET_ADMIN and NET_RAW "
            f"(docker run --cap-add NET_ADMIN --cap-add NET_RAW); {error}"
        )
    return None
