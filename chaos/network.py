"""Network faults between groups on one machine: the kernel drops packets of exactly the connections that are to be cut.

Every group is five processes on loopback. Which connections lead from one side to the other is read from the kernel's
own tables; nftables drops what they carry, in both directions or in one, without a reset – as a broken switch does. New
Raft connections are not let through while the cut lasts, and other new ones are found and cut every 100 ms. It needs
root and `nft`; rules live in a table named after this process and go with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.chaos.faults import ACTORS, HANG_S, Fault, Victim, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import ClusterClient, DrillError

TABLE = "flashblocks_drill"
NFT_S_MAX = 10.0
RESCAN_S = 0.1
ESTABLISHED = 0x01
BOTH, INTO, OUT_OF = "partition", "deaf", "mute"


class Socket(msgspec.Struct, frozen=True):
    """One line of /proc/net/tcp."""

    local_port: int
    remote_port: int
    state: int
    inode: int


def parse_sockets(text: str) -> list[Socket]:
    """The sockets of a /proc/net/tcp."""
    found = []
    for line in text.splitlines()[1:]:
        fields = line.split()
        ports = [int(address.rpartition(":")[2], 16) for address in fields[1:3]]
        found.append(Socket(ports[0], ports[1], int(fields[3], 16), int(fields[9])))
    return found


def connections_between(left: Iterable[Socket], right: Iterable[Socket]) -> set[tuple[int, int]]:
    """(left's port, right's port) of every open connection between the two."""
    right_ends = {(one.remote_port, one.local_port) for one in right if one.state == ESTABLISHED}
    left_ends = {(one.local_port, one.remote_port) for one in left if one.state == ESTABLISHED}
    return left_ends & right_ends


def flows_to_drop(pairs: Iterable[tuple[int, int]], direction: str) -> set[tuple[int, int]]:
    """(source port, destination port) of what is to be dropped: left may be cut off, deaf or mute."""
    pairs = set(pairs)
    outgoing, incoming = pairs, {(right, left) for left, right in pairs}
    return {BOTH: outgoing | incoming, INTO: incoming, OUT_OF: outgoing}[direction]


def nft_ruleset(table: str, raft_ports: Iterable[int], dropped: Iterable[tuple[int, int]]) -> str:
    """What `nft -f` is given for the beginning of a cut."""
    ports = ", ".join(str(port) for port in sorted(set(raft_ports)))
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
    """The command that drops more; nothing for nothing."""
    listed = ", ".join(f"{source} . {destination}" for source, destination in sorted(set(dropped)))
    return f"add element inet {table} cut {{ {listed} }}" if listed else ""


class NetworkPartition(Fault):
    """Two sides that do not hear each other for `hold_s`; or the left side is deaf, or mute, towards the right."""

    def __init__(
        self,
        target: ClusterClient,
        left: Sequence[dict[str, Any]],
        right: Sequence[dict[str, Any]],
        direction: str = BOTH,
        hold_s: float = HANG_S,
    ) -> None:
        self.kind, self.hold_s = direction, hold_s
        self.victims: list[Victim] = select_victims(left, ["conductor"])
        self._target = target
        self._sides = [[one.pid for one in select_victims(side, ACTORS)] for side in (left, right)]
        self._groups = [*left, *right]
        self._table = f"{TABLE}_{os.getpid()}"
        self._dropped: set[tuple[int, int]] = set()
        self._rescan_task: asyncio.Task[None] | None = None
        self._rules_installed = False

    async def inject(self) -> None:
        """Cut; raises DrillError when nft refuses."""
        remove_stale_tables()
        self._dropped = self._scan_flows()
        run_nft(nft_ruleset(self._table, raft_ports(self._groups), self._dropped))
        self._rules_installed = True
        self._rescan_task = asyncio.create_task(self._rescan_forever())

    async def lift(self) -> None:
        """Heal."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._rescan_task
        self.abandon()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the left side is level again."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Remove the rules."""
        if self._rescan_task is not None:
            self._rescan_task.cancel()
        if self._rules_installed:
            self._rules_installed = False
            run_nft(f"delete table inet {self._table}\n")

    def _scan_flows(self) -> set[tuple[int, int]]:
        """What has to be dropped of the connections there are now."""
        by_inode = {one.inode: one for one in parse_sockets(Path("/proc/net/tcp").read_text())}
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
    """Every group hears nobody but itself."""

    def __init__(self, target: ClusterClient, groups: Sequence[dict[str, Any]], hold_s: float) -> None:
        super().__init__(target, groups, [], BOTH, hold_s)
        self._machines = [[one.pid for one in select_victims([group], ACTORS)] for group in groups]

    def _scan_flows(self) -> set[tuple[int, int]]:
        by_inode = {one.inode: one for one in parse_sockets(Path("/proc/net/tcp").read_text())}
        machines = [[by_inode[inode] for inode in socket_inodes(pids) if inode in by_inode] for pids in self._machines]
        return {
            packet
            for position, left in enumerate(machines)
            for right in machines[position + 1 :]
            for packet in flows_to_drop(connections_between(left, right), BOTH)
        }


def raft_ports(groups: Iterable[dict[str, Any]]) -> list[int]:
    """The port each group's conductor listens on for the others."""
    return [int(group["actors"]["conductor"]["raft"].rpartition(":")[2]) for group in groups]


def socket_inodes(pids: Iterable[int]) -> set[int]:
    """The sockets that processes hold open; a process that is gone holds none."""
    found = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for entry in os.scandir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    matched = re.fullmatch(r"socket:\[(\d+)\]", os.readlink(entry.path))
                    if matched is not None:
                        found.add(int(matched[1]))
    return found


def run_nft(commands: str) -> str:
    """Give nft its commands; raises DrillError with its own words."""
    try:
        done = subprocess.run(
            ["nft", "-f", "-"], input=commands, capture_output=True, text=True, timeout=NFT_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DrillError(f"nft: {error}") from None
    if done.returncode != 0:
        raise DrillError(f"nft: {done.stderr.strip()}")
    return done.stdout


def remove_stale_tables() -> None:
    """Remove the tables of drills that were killed."""
    listed = subprocess.run(
        ["nft", "list", "tables"], capture_output=True, text=True, timeout=NFT_S_MAX, check=False
    ).stdout
    for name, pid in re.findall(rf"table inet ({TABLE}_(\d+))", listed):
        if not Path(f"/proc/{pid}").exists():
            run_nft(f"delete table inet {name}\n")


def partition_skip_reason(target: ClusterClient) -> str | None:
    """Why no connection can be cut here; None when it can."""
    if os.geteuid() != 0 or shutil.which("nft") is None:
        return "it cuts connections with nftables: it needs root and the program nft (apt-get install nftables)"
    return None
