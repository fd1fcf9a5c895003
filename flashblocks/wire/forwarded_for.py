"""Determine a request's client address, for rate limiting, behind any number of trusted proxies.

Each proxy appends its peer's address to `X-Forwarded-For`, so the header is read from the end for as long as the hops
are trusted.
"""

import re
from collections.abc import Callable, Container, Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

ANY_ADDRESS = "*"
EXCLUDED_PREFIX = "!"
"""Marks an entry of an operator list as an address that always needs a token."""
IPV6_PREFIX_BITS = 64
"""The smallest prefix assigned to one customer. Its addresses share one rate limit instead of having one each."""
PARSE_CACHE_SIZE = 4096
UNTRUSTED_REPORTS_MAX = 8
LOOKUP_CACHE_SIZE = 64
FORWARDED_FOR_CHARS_MAX = 1024
"""How much of the header's end is read: at least 20 hops. Clients control its beginning."""
LOCALHOST = (IPv4Address("127.0.0.1"), IPv6Address("::1"))
_THROUGH_LAST_UNPRINTABLE_ENTRY = re.compile(r"\A.*[^\t -~][^,]*,?", re.DOTALL)


class AddressAllowlist(Container[str]):
    """A set of addresses and networks configured by the operator: `10.0.0.9`, `10.1.0.0/16` or `*`.

    `on_untrusted` is called once for each address outside the set that sends `X-Forwarded-For`. The constructor raises
    ValueError for an invalid entry. 127.0.0.1 and ::1 include each other, because `localhost` resolves to either.
    """

    def __init__(self, entries: Iterable[str], on_untrusted: Callable[[str], None] | None = None) -> None:
        self._on_untrusted = on_untrusted
        self._reported = set[str]()
        names = set(entries)
        self._allows_any = ANY_ADDRESS in names
        self._networks = tuple(map(_parse_network, sorted(names - {ANY_ADDRESS})))
        self._cached_lookup = lru_cache(LOOKUP_CACHE_SIZE)(self._lookup)

    def __contains__(self, address: object) -> bool:
        return self._cached_lookup(str(address))

    def _lookup(self, address: str) -> bool:
        found = _parse_address(address)
        if found is None:
            return False
        same = LOCALHOST if found in LOCALHOST else (found,)
        return self._allows_any or any(_in_network(each, network) for each in same for network in self._networks)

    def report_untrusted(self, address: str) -> None:
        """Report, once per address, that an untrusted peer sent `X-Forwarded-For`."""
        if (
            self._on_untrusted is not None
            and address not in self._reported
            and len(self._reported) < UNTRUSTED_REPORTS_MAX
        ):
            self._reported.add(address)
            self._on_untrusted(address)


def join_forwarded_for(lines: Iterable[str]) -> str:
    """Join a request's header lines, which form one list (RFC 9110 §5.3). HAProxy adds a line of its own.

    An entry that is not printable ASCII is dropped with those before it. The proxy's entry after it still counts.
    """
    return _THROUGH_LAST_UNPRINTABLE_ENTRY.sub("", ",".join(lines)[-FORWARDED_FOR_CHARS_MAX:])


def client_address(socket_address: str, forwarded_for: str, trusted: Container[str]) -> str:
    """Return the rate-limit key of the last hop that is not a trusted proxy.

    An entry of `forwarded_for` that is not an address is ignored, and so are all entries before it.
    """
    if not forwarded_for:
        return rate_limit_key(socket_address)
    address = socket_address
    if isinstance(trusted, AddressAllowlist) and socket_address not in trusted:
        trusted.report_untrusted(socket_address)
    for entry in reversed(forwarded_for.split(",")):
        hop = _hop_address(entry)
        if address not in trusted or hop is None:
            break
        address = hop
    return rate_limit_key(address)


@lru_cache(PARSE_CACHE_SIZE)
def _hop_address(entry: str) -> str | None:
    found = _parse_address(_without_port(entry.strip()))
    return None if found is None else str(found)


def _without_port(entry: str) -> str:
    """Return the address in `1.2.3.4:80` or `[::1]:80`, as some load balancers write it."""
    if entry.startswith("["):
        return entry[1:].partition("]")[0]
    return entry.partition(":")[0] if entry.count(":") == 1 else entry


@lru_cache(PARSE_CACHE_SIZE)
def rate_limit_key(address: str) -> str:
    """Return the key under which an address is rate-limited: the address for IPv4, its /64 network for IPv6."""
    found = _parse_address(address)
    if isinstance(found, IPv6Address) and not found.is_loopback:
        return str(IPv6Address(int(found) >> IPV6_PREFIX_BITS << IPV6_PREFIX_BITS))
    return address if found is None else str(found)


@lru_cache(PARSE_CACHE_SIZE)
def is_loopback(address: str) -> bool:
    """Return whether an address or host name is reachable only from this machine."""
    found = _parse_address(address)
    return address == "localhost" if found is None else found.is_loopback


@lru_cache(PARSE_CACHE_SIZE)
def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, or return None. An IPv4-mapped IPv6 address is returned as IPv4."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address


def _parse_network(text: str) -> IPv4Network | IPv6Network:
    """Parse an address or a network. An IPv4-mapped one is returned as IPv4, like the addresses that it must match."""
    network = ip_network(text)
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped):
        return IPv4Network((mapped, network.prefixlen - (network.max_prefixlen - mapped.max_prefixlen)))
    return network


def _in_network(address: IPv4Address | IPv6Address, network: IPv4Network | IPv6Network) -> bool:
    return address.version == network.version and address in network
