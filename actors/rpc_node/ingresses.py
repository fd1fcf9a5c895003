"""The ingresses of an rpc-node, and what it knows about their responsiveness."""

import asyncio
from collections.abc import Sequence

from flashblocks.actors.links.jsonrpc.hedging import PeerGroup
from flashblocks.actors.links.platform import Platform

RESPONSE_S_MAX = 3.0


class Ingresses:
    """An HTTP client and a `Peer` for each ingress, in order of preference."""

    def __init__(self, urls: Sequence[str], platform: Platform) -> None:
        self.group = PeerGroup("ingress", platform.rpc_client, platform.monotonic)
        self.clients = {self.group[url]: platform.rpc_client(url, timeout_s=RESPONSE_S_MAX) for url in urls}

    async def close(self) -> None:
        """Close the connections."""
        await self.group.close()
        await asyncio.gather(*(client.close() for client in self.clients.values()))
