"""The addresses on which a server listens, so that `localhost` reaches it over both IPv4 and IPv6."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

OTHER_LOOPBACK = {"127.0.0.1": "::1", "0.0.0.0": "::1", "::": "127.0.0.1"}
"""The loopback address of the other IP version, by listening address."""


@contextmanager
def listen_addresses(host: str, port: int) -> Iterator[tuple[list[str], int]]:
    """Yield the hosts and the port to bind within the block. Port 0 is replaced by one free port for all hosts.

    The second host is left out if it cannot be bound, for example on a machine without IPv6.
    """
    host = "127.0.0.1" if host == "localhost" else host
    if host not in OTHER_LOOPBACK:
        yield [host], port
        return
    hosts = [host]
    with _bind(host, port) as reserved:  # a socket that does not listen reserves the port without blocking the server
        port = reserved.getsockname()[1]
        with suppress(OSError), _bind(OTHER_LOOPBACK[host], port):
            hosts.append(OTHER_LOOPBACK[host])
        yield hosts, port


@contextmanager
def _bind(host: str, port: int) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as bound:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            bound.bind((host, port))
        except OSError as error:
            raise OSError(error.errno, f"cannot bind {host}:{port}: {str(error.strerror).lower()}") from None
        yield bound
