"""The set of load balancers that are trusted to report client addresses in X-Forwarded-For."""

from __future__ import annotations

from collections.abc import Iterable

from flashblocks.tracing.logs import Logger
from flashblocks.wire.forwarded_for import AddressAllowlist


def trusted_proxies(addresses: Iterable[str], log: Logger) -> AddressAllowlist:
    """Return the trusted proxy addresses. Any other address that sends X-Forwarded-For is logged once."""

    def warn_untrusted(address: str) -> None:
        log.warning(
            "X-Forwarded-For is not believed: all who come from this address count as one user",
            address=address,
            remark=f"if it is a load balancer of yours: --trusted-proxy-addresses {address}",
        )

    return AddressAllowlist(addresses, warn_untrusted)
