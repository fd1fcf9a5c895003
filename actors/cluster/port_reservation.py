"""Reservation of ports among all clusters that share a network stack, whichever user or run root they belong to.

Seconds pass between the choice of a port and its server's `bind`, and again when a killed server restarts. Meanwhile, a
Unix socket in Linux's abstract namespace stands for the port. Like the port, it belongs to the network namespace, only
one process can bind it, and the kernel releases it when its last holder exits.
"""

import errno
import socket
from collections.abc import Iterable
from contextlib import ExitStack


def _address(port: int) -> str:
    return f"\0flashblocks-port-{port}"


def is_reserved(port: int) -> bool:
    """Return whether a cluster has reserved *port*. Asking does not disturb a concurrent `try_reserve`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_address(port)) == 0


def try_reserve(ports: Iterable[int]) -> list[int] | None:
    """Reserve all of *ports* and return the descriptors that hold them, or reserve none and return None."""
    with ExitStack() as stack:
        holders = []
        for port in sorted(set(ports)):  # in one order, so that one of two contenders gets them all
            holders.append(stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)))
            try:
                holders[-1].bind(_address(port))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return None
                raise
        return [holder.detach() for holder in holders]
