"""Whose request it is: the address that limits count, behind any number of proxies that are believed.

`X-Forwarded-For` grows at its end: each hop adds whom it heard. So it is read from there, as far as the hops are known.
"""

from collections.abc import Callable, Container, Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

EVERYBODY = "*"
IPV6_PREFIX_BITS = 64
"""What one customer has at least: its addresses count as one, or each of them would have a rate of its own."""
PARSED_MAX = 4096
DOUBTED_MAX = 8
HOPS_REMEMBERED_MAX = 64


class Addresses(Container[str]):
    """Addresses and networks as an operator names them: `10.0.0.9`, `10.1.0.0/16`, `*`; raises ValueError.

    `on_doubt` is told of an address, once, that says whom it speaks for and is none of them.
    """

    def __init__(self, named: Iterable[str], on_doubt: Callable[[str], None] | None = None) -> None:
        self._on_doubt, self._doubted = on_doubt, set[str]()
        names = set(named)
        self._everybody = EVERYBODY in names
        self._networks = tuple(ip_network(name) for name in sorted(names - {EVERYBODY}))
        self._has = lru_cache(HOPS_REMEMBERED_MAX)(self._look_up)

    def __contains__(self, address: object) -> bool:
        return self._has(str(address))

    def _look_up(self, address: str) -> bool:
        found = _parsed(address)
        return found is not None and (self._everybody or any(_within(found, network) for network in self._networks))

    def doubt(self, address: str) -> None:
        """This one says whom it speaks for, and is not believed."""
        if self._on_doubt is not None and address not in self._doubted and len(self._doubted) < DOUBTED_MAX:
            self._doubted.add(address)
            self._on_doubt(address)


def client_address(socket_address: str, forwarded_for: str, trusted: Container[str]) -> str:
    """The last address that no trusted hop has; what is no address there is not believed, nor anything before it."""
    if not forwarded_for:
        return counted(socket_address)
    address = socket_address
    if isinstance(trusted, Addresses) and socket_address not in trusted:
        trusted.doubt(socket_address)
    for stated in reversed(forwarded_for.split(",")):
        heard = _parsed(stated.strip())
        if address not in trusted or heard is None:
            break
        address = str(heard)
    return counted(address)


@lru_cache(PARSED_MAX)
def counted(address: str) -> str:
    """The name under which an address is counted: that of its network for IPv6, in which everybody has many."""
    found = _parsed(address)
    if isinstance(found, IPv6Address) and not found.is_loopback:
        return str(IPv6Address(int(found) >> IPV6_PREFIX_BITS << IPV6_PREFIX_BITS))
    return address if found is None else str(found)


@lru_cache(PARSED_MAX)
def is_loopback(address: str) -> bool:
    """Whether only programs of this machine have that address, or name."""
    found = _parsed(address)
    return address == "localhost" if found is None else found.is_loopback


@lru_cache(PARSED_MAX)
def _parsed(text: str) -> IPv4Address | IPv6Address | None:
    """An address; an IPv4 one in IPv6 clothes is IPv4."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address


def _within(address: IPv4Address | IPv6Address, network: IPv4Network | IPv6Network) -> bool:
    return address.version == network.version and address in network
