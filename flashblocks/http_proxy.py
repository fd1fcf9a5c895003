"""Decides which destinations never use the proxy of HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and similar variables.

Our clients apply this rule through `proxy_choice`, and other programs through `no_proxy_variables`.
"""

import socket
import urllib.request
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from urllib.parse import urlsplit

PRIVATE_DOMAINS = (".localhost", ".local", ".internal", ".home.arpa", ".svc")
PRIVATE_HOSTS = (
    *("localhost", "127.0.0.1", "::1", "127.0.0.0/8"),
    *("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"),
)
NO_PROXY_NAMES = ("no_proxy", "NO_PROXY")
URLS_CACHED_MAX = 256

_direct_hosts: set[str] = set()


def add_cluster_hosts(addresses: Iterable[str]) -> None:
    """Make this process reach the hosts of a cluster directly. Each is a URL, or a host with an optional port."""
    _direct_hosts.update(map(_host_of, addresses))


def add_host_if_private(url: str) -> None:
    """Make this process reach *url* directly if its name resolves only to private addresses. May wait for a lookup.

    This is for the cluster's own traffic. A command's URL counts as it is written, as it does for curl and web3.py.
    """
    host = _host_of(url)
    has_proxy = any(scheme != "no" for scheme in urllib.request.getproxies())
    if has_proxy and _parse_address(host) is None and not _is_direct(host):
        with suppress(OSError, UnicodeError):  # a name that only the proxy can resolve is public
            if all(_is_direct(str(found[4][0])) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)):
                _direct_hosts.add(host)


def bypasses_proxy(url: str) -> bool:
    """Return whether the host of *url* is this machine, a cluster's host or private."""
    return _is_direct(_host_of(url))


def no_proxy_variables(variables: Mapping[str, str], names: Sequence[str] = NO_PROXY_NAMES) -> dict[str, str]:
    """Return the values of *names* with which another program follows `bypasses_proxy`, as far as a list can say it."""
    own = next(filter(None, map(variables.get, (*names, *NO_PROXY_NAMES))), "")
    if own == "*" and names == NO_PROXY_NAMES:  # some programs accept it only alone
        return {}
    entries = dict.fromkeys((*own.split(","), *PRIVATE_HOSTS, *PRIVATE_DOMAINS, *sorted(_direct_hosts)))
    return dict.fromkeys(names, ",".join(filter(None, entries)))


def source_address(destination: str) -> str:
    """Return the address from which this machine reaches *destination*, or "" without a route. Sends no packet."""
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    with suppress(OSError, TypeError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 1))  # TypeError: a name that cannot be encoded
        return str(probe.getsockname()[0])
    return ""


@lru_cache(URLS_CACHED_MAX)
def _host_of(url: str) -> str:
    if _parse_address(url) is not None:
        return url
    authority = url.split("//", 1)[-1].lstrip("/")  # gRPC also accepts dns:///host:port
    with suppress(ValueError):  # the client reports a malformed URL
        return (urlsplit(f"//{authority}").hostname or "").rstrip(".")
    return ""


def _is_direct(host: str) -> bool:
    if host in _direct_hosts:
        return True
    address = _parse_address(host)
    if address is None:
        return "." not in host or host.endswith(PRIVATE_DOMAINS)
    return not address.is_global or source_address(str(address)) == str(address)


def _parse_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
