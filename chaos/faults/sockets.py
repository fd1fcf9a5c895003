"""The TCP sockets of a cluster's processes on this machine."""

import contextlib
import functools
import ipaddress
import os
import re
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

ESTABLISHED = 0x01
LISTEN = 0x0A


class Socket(NamedTuple):
    """One line of /proc/net/tcp."""

    local_port: int
    remote_port: int
    state: int
    inode: int
    remote: str
    """The peer's address as its packets have it. Connections of different IP versions may have the same ports."""


class Member(NamedTuple):
    """A component on one end of a link. Its files name each new process before that opens a connection."""

    first_pid: int
    pid_file: Path
    worker_file: Path


def current_pids(members: Iterable[Member]) -> list[int]:
    """Return the processes that these components have now, including an external binary that is still starting."""
    pids = []
    for member in members:
        pids += _read_pids(member.pid_file)[:1] or [member.first_pid]
        for worker in _read_pids(member.worker_file):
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
        found.append(
            Socket(ports[0], ports[1], int(fields[3], 16), int(fields[9]), _parse_address(fields[2].partition(":")[0]))
        )
    return found


@functools.lru_cache
def _parse_address(digits: str) -> str:
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
    return str(getattr(address, "ipv4_mapped", None) or address)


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
