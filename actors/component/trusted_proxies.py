"""The set of load balancers that are trusted to report client addresses in X-Forwarded-For."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from flashblocks.wire.forwarded_for import AddressAllowlist

if TYPE_CHECKING:
    from flashblocks.tracing.logs import Logger

LOCAL = "local"
"""An entry that trusts the header from localhost, without declaring that every request from there is a proxy's."""


def named_proxies(addresses: Iterable[str]) -> list[str]:
    """Return the entries that the operator declared as proxies. Their requests are never an operator's."""
    return [address for address in addresses if address != LOCAL]


def trusted_proxies(addresses: Iterable[str], log: Logger) -> AddressAllowlist:
    """Return the trusted proxy addresses. Any other address that sends X-Forwarded-For is logged once."""

    def warn_untrusted(address: str) -> None:
        log.warning(
            "ignoring X-Forwarded-For from an untrusted address; all its clients share one limit",
            address=address,
            remark=f"if this is your load balancer, add --trusted-proxy-addresses {address}",
        )

    return AddressAllowlist(("127.0.0.1" if each == LOCAL else each for each in addresses), warn_untrusted)
