"""The TCP sockets of a cluster's processes on this machine. It imports little, so that the gate starts quickly."""

from __future__ import annotations

import contextlib
import os
import re
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

ESTABLISHED = 0x01
SYN_SENT = 0x02
LISTEN = 0x0A
IPV4_MAPPED_PREFIX = "".join(f"{word:08X}" for word in struct.unpack("=3I", bytes(10) + b"\xff\xff"))


class Socket(NamedTuple):
    """One line of /proc/net/tcp."""

    local_port: int
    remote_port: int
    state: int
    inode: int
    ip_version: int = 4
    """Of its packets. Connections of different versions may have the same ports."""


class Member(NamedTuple):
    """A component on one side of a partition. Its files name each new process before that opens a connection."""

    first_pid: int
    pid_file: str
    worker_file: str


def current_pids(members: Iterable[Member]) -> list[int]:
    """Return the processes that these components have now, including an external binary that is still starting."""
    pids = []
    for member in members:
        pids += _read_pids(Path(member.pid_file))[:1] or [member.first_pid]
        for worker in _read_pids(Path(member.worker_file)):
            with contextlib.suppress(OSError):
                pids += [pid for path in Path(f"/proc/{worker}/task").glob("*/children") for pid in _read_pids(path)]
    return pids


def _read_pids(path: Path) -> list[int]:
    try:
        return [int(word) for word in path.read_text().split() if word.isdigit()]
    except OSError:
        return []


def parse_sockets(text: str) -> list[Socket]:
    """Parse the contents of /proc/net/tcp."""
    found = []
    for line in text.splitlines()[1:]:
        fields = line.split()
        ports = [int(address.rpartition(":")[2], 16) for address in fields[1:3]]
        is_ipv4 = len(fields[1].partition(":")[0].removeprefix(IPV4_MAPPED_PREFIX)) == 8
        found.append(Socket(ports[0], ports[1], int(fields[3], 16), int(fields[9]), 4 if is_ipv4 else 6))
    return found


def read_sockets(sides: Iterable[Iterable[int]]) -> list[list[Socket]]:
    """Return the TCP sockets of each list of processes. An IPv4 connection to a dual-stack listener is in `tcp6`."""
    by_inode = {one.inode: one for table in Path("/proc/net").glob("tcp*") for one in parse_sockets(table.read_text())}
    return [[by_inode[inode] for inode in socket_inodes(pids) if inode in by_inode] for pids in sides]


def socket_inodes(pids: Iterable[int]) -> set[int]:
    """Return the inodes of the sockets that these processes have open. Exited processes are skipped.

    psutil would read the descriptors of every process on the machine, which is too slow.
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


def listening_ports(sockets: Iterable[Socket]) -> set[int]:
    """Return the ports on which these sockets listen."""
    return {one.local_port for one in sockets if one.state == LISTEN}


def connections_between(left: list[Socket], right: list[Socket], ip_version: int) -> set[tuple[int, int]]:
    """Return (left port, right port) for every connection between two sets of sockets, but for no attempt."""
    left, right = (
        [one for one in side if one.ip_version == ip_version or one.state == LISTEN] for side in (left, right)
    )
    return _connections_to(left, right) | {(near, far) for far, near in _connections_to(right, left)}


def _connections_to(near: list[Socket], far: list[Socket]) -> set[tuple[int, int]]:
    ports = listening_ports(far)  # a server has no socket for a connection that it has yet to accept, as when it hangs
    ends = {(one.remote_port, one.local_port) for one in far}
    pairs = {(one.local_port, one.remote_port) for one in near if one.state not in (SYN_SENT, LISTEN)}
    return {pair for pair in pairs if pair in ends or pair[1] in ports}
