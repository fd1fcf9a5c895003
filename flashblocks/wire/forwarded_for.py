"""Whose request it is: the address that limits count, behind any number of proxies that are believed.

`X-Forwarded-For` grows at its end: each hop adds whom it heard. So it is read from there, as far as the hops are known.
"""

from collections.abc import Callable, Container, Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

ANY_ADDRESS = "*"
IPV6_PREFIX_BITS = 64
"""What one customer has at least: its addresses count as one, or each of them would have a rate of its own."""
PARSE_CACHE_SIZE = 4096
UNTRUSTED_REPORTS_MAX = 8
LOOKUP_CACHE_SIZE = 64


class AddressAllowlist(Container[str]):
    """Addresses and networks as an operator names them: `10.0.0.9`, `10.1.0.0/16`, `*`; raises ValueError.

    `on_doubt` is told of an address, once, that says whom it speaks for and is none of them.
    """

    def __init__(self, entries: Iterable[str], on_untrusted: Callable[[str], None] | None = None) -> None:
        self._on_untrusted, self._reported = on_untrusted, set[str]()
        names = set(entries)
        self._allows_any = ANY_ADDRESS in names
        self._networks = tuple(ip_network(name) for name in sorted(names - {ANY_ADDRESS}))
        self._cached_lookup = lru_cache(LOOKUP_CACHE_SIZE)(self._lookup)

    def __contains__(self, address: object) -> bool:
        return self._cached_lookup(str(address))

    def _lookup(self, address: str) -> bool:
        found = _parse_address(address)
        return found is not None and (
            self._allows_any or any(_in_network(found, network) for network in self._networks)
        )

    def report_untrusted(self, address: str) -> None:
        """This one says whom it speaks for, and is not believed."""
        if (
            self._on_untrusted is not None
            and address not in self._reported
            and len(self._reported) < UNTRUSTED_REPORTS_MAX
        ):
            self._reported.add(address)
            self._on_untrusted(address)


def client_address(socket_address: str, forwarded_for: str, trusted: Container[str]) -> str:
    """The last address that no trusted hop has; what is no address there is not believed, nor anything before it."""
    if not forwarded_for:
        return rate_limit_key(socket_address)
    address = socket_address
    if isinstance(trusted, AddressAllowlist) and socket_address not in trusted:
        trusted.report_untrusted(socket_address)
    for entry in reversed(forwarded_for.split(",")):
        hop = _parse_address(entry.strip())
        if address not in trusted or hop is None:
            break
        address = str(hop)
    return rate_limit_key(address)


@lru_cache(PARSE_CACHE_SIZE)
def rate_limit_key(address: str) -> str:
    """The name under which an address is counted: that of its network for IPv6, in which everybody has many."""
    found = _parse_address(address)
    if isinstance(found, IPv6Address) and not found.is_loopback:
        return str(IPv6Address(int(found) >> IPV6_PREFIX_BITS << IPV6_PREFIX_BITS))
    return address if found is None else str(found)


@lru_cache(PARSE_CACHE_SIZE)
def is_loopback(address: str) -> bool:
    """Whether only programs of this machine have that address, or name."""
    found = _parse_address(address)
    return address == "localhost" if found is None else found.is_loopback


@lru_cache(PARSE_CACHE_SIZE)
def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """An address; an IPv4 one in IPv6 clothes is IPv4."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address


def _in_network(address: IPv4Address | IPv6Address, network: IPv4Network | IPv6Network) -> bool:
    return address.version == network.version and address in network
