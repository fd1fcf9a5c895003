"""Ports for servers that a test starts later, stops and starts again, whatever else runs on this machine."""

import socket
from collections import deque
from collections.abc import Iterable

RESERVED_MAX = 200

_reserved: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Loopback TCP ports that nobody else is given: each stays bound here, and who listens on it shares it."""
    _reserved.extend(holders := reserve_ports([0] * count))
    while len(_reserved) > RESERVED_MAX:
        _reserved.popleft().close()
    return [int(holder.getsockname()[1]) for holder in holders]


def reserve_ports(ports: Iterable[int]) -> list[socket.socket]:
    """Bind these ports (0: any) for a server of this process or another; raises OSError where somebody has one."""
    holders: list[socket.socket] = []
    try:
        for port in ports:
            holders.append(socket.socket())
            holders[-1].bind(("127.0.0.1", port))
            holders[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # servers set it, and only then may share
    except OSError:
        for holder in holders:
            holder.close()
        raise
    return holders
