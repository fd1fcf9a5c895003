"""The addresses on which a server listens, so that `localhost` reaches it over both IPv4 and IPv6.

asyncio's IPv6 sockets never accept IPv4, so `::` takes two sockets, and no client has an IPv4-mapped address.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from flashblocks.wire.host_port import WILDCARDS, is_dual_stack

IPV6_LOOPBACK = "::1"


@contextmanager
def listen_addresses(host: str, port: int) -> Iterator[tuple[list[str], int]]:
    """Yield the hosts and the port to bind within the block. Port 0 is replaced by one free port for all hosts.

    127.0.0.1 and 0.0.0.0 get ::1 as a second host, unless that cannot be bound, for example on a machine without IPv6.
    """
    host = "127.0.0.1" if host == "localhost" else host
    if is_dual_stack(host):
        with _bind("::", port) as reserved:
            yield list(WILDCARDS), reserved.getsockname()[1]
    elif host in ("127.0.0.1", "0.0.0.0"):
        hosts = [host]
        with _bind(host, port) as reserved:
            port = reserved.getsockname()[1]
            with suppress(OSError), _bind(IPV6_LOOPBACK, port):
                hosts.append(IPV6_LOOPBACK)
            yield hosts, port
    else:
        yield [host], port


@contextmanager
def _bind(host: str, port: int) -> Iterator[socket.socket]:
    """Yield a socket that does not listen, and so reserves the port without blocking a server."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as bound:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        try:
            bound.bind((host, port))
        except OSError as error:
            raise OSError(error.errno, f"cannot bind {host}:{port}: {str(error.strerror).lower()}") from None
        yield bound
