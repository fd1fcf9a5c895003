"""The set of load balancers that are trusted to report client addresses in X-Forwarded-For."""

from __future__ import annotations

from collections.abc import Iterable

from flashblocks.tracing.logs import Logger
from flashblocks.wire.forwarded_for import AddressAllowlist


def trusted_proxies(addresses: Iterable[str], log: Logger) -> AddressAllowlist:
    """Return the trusted proxy addresses. Any other address that sends X-Forwarded-For is logged once."""

    def warn_untrusted(address: str) -> None:
        log.warning(
            "ignoring X-Forwarded-For from an untrusted address; all its clients share one limit",
            address=address,
            remark=f"if this is your load balancer, add --trusted-proxy-addresses {address}",
        )

    return AddressAllowlist(addresses, warn_untrusted)
