"""This host's IP addresses, and those of other hosts' names."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

FIB_TRIE = Path("/proc/net/fib_trie")


def local_addresses() -> list[str]:
    """Return this host's IPv4 addresses, except those of loopback."""
    found = []
    address = ""
    for line in FIB_TRIE.read_text().splitlines():
        words = line.split()
        if words[:1] == ["|--"]:
            address = words[1]
        elif words[:3] == ["/32", "host", "LOCAL"] and not address.startswith("127."):
            found.append(address)
    return list(dict.fromkeys(found))


def resolve(address: str) -> str:
    """Replace the name in ``HOST`` or ``HOST:PORT`` with its IPv4 address, if it has one."""
    host, separator, port = address.partition(":")
    with contextlib.suppress(OSError, UnicodeError):
        return socket.gethostbyname(host) + separator + port
    return address
