"""The ingresses of an rpc-node, and what it knows about their responsiveness."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from flashblocks.actors.links.jsonrpc.hedging import Peer, PeerGroup
from flashblocks.actors.links.platform import Platform
from flashblocks.wire.keys import Secret

RESPONSE_S_MAX = 3.0


class Ingresses:
    """A `Peer`, an HTTP client and a link for each ingress, in order of preference.

    Args:
        secret: The JWT secret, with which an ingress trusts the sender addresses that this node has recovered.
        on_dropped: Called with the hash and the reason when an ingress drops a transaction that it had accepted.

    Attributes:
        hand_over_due: Set when an ingress may be back, or the standby may have a new transaction.
    """

    def __init__(
        self, urls: Sequence[str], secret: Secret | None, on_dropped: Callable[[bytes, str], None], platform: Platform
    ) -> None:
        self.group = PeerGroup("ingress", platform.rpc_client, platform.monotonic)
        self.clients = {self.group[url]: platform.rpc_client(url, timeout_s=RESPONSE_S_MAX) for url in urls}
        self.links = {
            ingress: platform.forwarding_client(
                ingress.url, partial(self._on_link_change, ingress), secret=secret, on_dropped=on_dropped
            )
            for ingress in self.clients
        }
        self.hand_over_due = asyncio.Event()
        self.group.listeners.append(lambda _: self.hand_over_due.set())

    def start(self) -> None:
        """Start connecting the links."""
        for link in self.links.values():
            link.start()

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(link.close() for link in self.links.values()))
        await self.group.close()
        await asyncio.gather(*(client.close() for client in self.clients.values()))

    def _on_link_change(self, ingress: Peer, up: bool) -> None:
        if up or not ingress.is_silent:  # a link closes when its ingress dies, which has run until then
            ingress.on_heard()
        if not up:
            ingress.on_lost()
        self.hand_over_due.set()
