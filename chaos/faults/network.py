"""Network partitions on one machine, made by dropping the packets of selected connections.

Each group is five processes on loopback. The connections between the two sides are read from the kernel's socket
tables, and nftables drops their packets in one or both directions without a reset, like a failed switch. New Raft
connections are blocked during the partition; other new connections are detected and cut every 100 ms. This requires
root and `nft`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.hosts.signalling import record_process_fault
from flashblocks.actors.local.firewall import delete_table, new_table_name, remove_stale_tables, run_nft
from flashblocks.chaos.faults.process import ACTORS, HANG_S, Fault, Victim, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillTarget

RESCAN_S = 0.1
ESTABLISHED = 0x01
BOTH = "partition"
INTO = "deaf"
OUT_OF = "mute"


class Socket(msgspec.Struct, frozen=True):
    """One line of /proc/net/tcp."""

    local_port: int
    remote_port: int
    state: int
    inode: int


def parse_sockets(text: str) -> list[Socket]:
    """Parse the contents of /proc/net/tcp."""
    found = []
    for line in text.splitlines()[1:]:
        fields = line.split()
        ports = [int(address.rpartition(":")[2], 16) for address in fields[1:3]]
        found.append(Socket(ports[0], ports[1], int(fields[3], 16), int(fields[9])))
    return found


def read_sockets() -> dict[int, Socket]:
    """Return the machine's TCP sockets by inode. An IPv4 connection to a dual-stack listener is in `tcp6`."""
    return {one.inode: one for table in Path("/proc/net").glob("tcp*") for one in parse_sockets(table.read_text())}


def connections_between(left: Iterable[Socket], right: Iterable[Socket]) -> set[tuple[int, int]]:
    """Return (left port, right port) for every established connection between two sets of sockets."""
    right_ends = {(one.remote_port, one.local_port) for one in right if one.state == ESTABLISHED}
    left_ends = {(one.local_port, one.remote_port) for one in left if one.state == ESTABLISHED}
    return left_ends & right_ends


def flows_to_drop(pairs: Iterable[tuple[int, int]], direction: str) -> set[tuple[int, int]]:
    """Return the (source port, destination port) pairs to drop: the left side's inbound traffic, outbound, or both."""
    pairs = set(pairs)
    outgoing = pairs
    incoming = {(right, left) for left, right in pairs}
    return {BOTH: outgoing | incoming, INTO: incoming, OUT_OF: outgoing}[direction]


def nft_ruleset(table: str, closed_ports: Iterable[int], dropped: Iterable[tuple[int, int]]) -> str:
    """Return the `nft -f` script that starts a partition. No new connection reaches `closed_ports`."""
    ports = ", ".join(str(port) for port in sorted(set(closed_ports)))
    lines = [
        f"table inet {table} {{",
        "  set cut { type inet_service . inet_service; }",
        "  chain input {",
        "    type filter hook input priority 0; policy accept;",
        "    tcp sport . tcp dport @cut drop",
    ]
    if ports:
        lines.append(f"    tcp dport {{ {ports} }} tcp flags & (syn | ack) == syn drop")
    lines += ["  }", "}"]
    return "\n".join([*lines, nft_add_elements(table, dropped)]) + "\n"


def nft_add_elements(table: str, dropped: Iterable[tuple[int, int]]) -> str:
    """Return the nft command that adds port pairs to the drop set, or an empty string if there are none."""
    listed = ", ".join(f"{source} . {destination}" for source, destination in sorted(set(dropped)))
    return f"add element inet {table} cut {{ {listed} }}" if listed else ""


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
        self.victims: list[Victim] = select_victims(left, ["conductor"])
        self._target = target
        self._sides = [[one.pid for one in select_victims(side, ACTORS)] for side in (left, right)]
        self._groups = [*left, *right]
        self._table = new_table_name()
        self._dropped: set[tuple[int, int]] = set()
        self._rescan_task: asyncio.Task[None] | None = None
        self._heal = Undo()

    async def inject(self) -> None:
        """Install the drop rules. Raises DrillError if nft fails."""
        remove_stale_tables()
        self._heal.arm(delete_table, self._table)
        self._dropped = self._scan_flows()
        run_nft(nft_ruleset(self._table, self._closed_ports(), self._dropped))
        for group in self._groups:
            record_process_fault(group.conductor.pid)
        self._rescan_task = asyncio.create_task(self._rescan_forever())

    async def lift(self) -> None:
        """Heal the partition."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._rescan_task
        self.abandon()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the groups on the left side are in sync again."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Remove the drop rules."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
        self._heal.run()

    def whole_undo(self) -> Undo:
        """Return what removes the drop rules."""
        return self._heal

    def _closed_ports(self) -> list[int]:
        """Return the ports on which a new connection would bridge the partition until the next scan."""
        return raft_ports(self._groups)

    def _scan_flows(self) -> set[tuple[int, int]]:
        """Return the port pairs to drop for the connections that currently exist."""
        by_inode = read_sockets()
        left, right = ([by_inode[inode] for inode in socket_inodes(pids) if inode in by_inode] for pids in self._sides)
        return flows_to_drop(connections_between(left, right), self.kind)

    async def _rescan_forever(self) -> None:
        while True:
            await asyncio.sleep(RESCAN_S)
            fresh = await asyncio.to_thread(self._scan_flows) - self._dropped
            if fresh:
                await asyncio.to_thread(run_nft, nft_add_elements(self._table, fresh) + "\n")
                self._dropped |= fresh


class FullIsolation(NetworkPartition):
    """Isolate every group from all other groups."""

    def __init__(self, target: DrillTarget, groups: Sequence[Group], hold_s: float) -> None:
        super().__init__(target, groups, [], BOTH, hold_s)
        self._machines = [[one.pid for one in select_victims([group], ACTORS)] for group in groups]

    def _scan_flows(self) -> set[tuple[int, int]]:
        by_inode = read_sockets()
        machines = [[by_inode[inode] for inode in socket_inodes(pids) if inode in by_inode] for pids in self._machines]
        return {
            packet
            for position, left in enumerate(machines)
            for right in machines[position + 1 :]
            for packet in flows_to_drop(connections_between(left, right), BOTH)
        }


class EdgePartition(NetworkPartition):
    """Cut a group off from the proxies, rpc-nodes and ingresses. It still reaches the other groups."""

    def __init__(self, target: DrillTarget, group: Group) -> None:
        super().__init__(target, [group], [])
        endpoints = target.endpoints()
        self._sides[1] = [each.pid for each in (*endpoints.proxies, *endpoints.rpc_nodes, *endpoints.ingress)]

    def _closed_ports(self) -> list[int]:
        (group,) = self._groups
        urls = (group.conductor.ws, group.actors["builder"].rpc, group.actors["fallback-el"].rpc)
        return [port for url in urls if (port := urlsplit(url).port)]


def raft_ports(groups: Iterable[Group]) -> list[int]:
    """Return the Raft port of each group's conductor."""
    return [int(group.conductor.raft.rpartition(":")[2]) for group in groups]


def socket_inodes(pids: Iterable[int]) -> set[int]:
    """Return the inodes of the sockets that these processes have open. Exited processes are skipped.

    psutil would read the descriptors of every process on the machine, which is too slow for RESCAN_S.
    """
    found = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for entry in os.scandir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    matched = re.fullmatch(r"socket:\[(\d+)\]", os.readlink(entry.path))
                    if matched is not None:
                        found.add(int(matched[1]))
    return found


def partition_skip_reason(target: DrillTarget) -> str | None:
    """Return why network partitions cannot be injected on this machine, or None if they can."""
    if os.geteuid() != 0 or shutil.which("nft") is None:
        return "network partitions require root and the nft command (apt-get install nftables)"
    try:
        run_nft("list tables\n")
    except ClusterError as error:
        return f"network partitions require the capability NET_ADMIN (docker run --cap-add NET_ADMIN); {error}"
    return None
