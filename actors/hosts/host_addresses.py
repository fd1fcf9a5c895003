"""This host's IP addresses, and those of other hosts' names."""

import contextlib
import socket

import psutil


def local_addresses() -> list[str]:
    """Return this host's IPv4 addresses, except those of loopback."""
    found = (each.address for own in psutil.net_if_addrs().values() for each in own if each.family == socket.AF_INET)
    return list(dict.fromkeys(address for address in found if not address.startswith("127.")))


def resolve(address: str) -> str:
    """Replace the name in ``HOST`` or ``HOST:PORT`` with its IPv4 address, if it has one."""
    host, separator, port = address.partition(":")
    with contextlib.suppress(OSError, UnicodeError):
        return socket.gethostbyname(host) + separator + port
    return address
