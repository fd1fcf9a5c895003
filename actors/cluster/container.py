"""Whether a command runs in the project's container, and the gateway through which its host reaches it."""

import os
import sys
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

CONTAINER_VARIABLE = "FLASHBLOCKS_CONTAINER"  # set by the Dockerfile, and by an `up` that starts as PID 1
ROUTING_TABLES = Path("/proc/net")


def is_in_container() -> bool:
    """Return whether this process runs in a container that exists for this project."""
    return bool(os.environ.get(CONTAINER_VARIABLE))


def default_gateways() -> list[str]:
    """Return the next hops of the default routes. Connections to a port that is published on loopback come from one."""
    ipv4 = (
        IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder))
        for _, _, gateway, _, _, _, _, mask, *_ in _read_routes("route")[1:]
        if not int(mask, 16)
    )
    ipv6 = (
        IPv6Address(int(gateway, 16))
        for _, prefix_bits, _, _, gateway, *_ in _read_routes("ipv6_route")
        if not int(prefix_bits, 16)
    )
    return list(dict.fromkeys(str(each) for each in (*ipv4, *ipv6) if int(each)))


def _read_routes(name: str) -> list[list[str]]:
    try:
        return [line.split() for line in (ROUTING_TABLES / name).read_text().splitlines()]
    except FileNotFoundError:  # the kernel lacks this protocol
        return []
