"""Port reservation for test servers that start later or restart, safe from other processes on the machine."""

import atexit
import socket
from collections import deque
from collections.abc import Iterable

RESERVED_MAX = 200

_reserved: deque[socket.socket] = deque()


@atexit.register
def _release_all() -> None:
    while _reserved:
        _reserved.pop().close()


def free_ports(count: int) -> list[int]:
    """Return free TCP ports. Each stays bound here, so only a server that asks for that port can get it."""
    _reserved.extend(holders := reserve_ports([0] * count))
    while len(_reserved) > RESERVED_MAX:
        _reserved.popleft().close()
    return [int(holder.getsockname()[1]) for holder in holders]


def reserve_ports(ports: Iterable[int]) -> list[socket.socket]:
    """Bind the ports (0: any free one) to reserve them for a server; raise OSError if one is in use."""
    holders: list[socket.socket] = []
    try:
        for port in ports:
            holders.append(socket.socket())
            holders[-1].bind(("", port))  # a server on the wildcard address needs the port free on every address
            # Lets a server that also sets this option bind the port.
            holders[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    except OSError:
        for holder in holders:
            holder.close()
        raise
    return holders


(_closed,) = reserve_ports([0])
atexit.register(_closed.close)
CLOSED_PORT: int = _closed.getsockname()[1]
"""A port that refuses connections: this process holds it and never listens."""
CLOSED_ADDRESS = f"127.0.0.1:{CLOSED_PORT}"
