"""The tip that outbids an overloaded chain's backlog, which only the ingresses know."""

import asyncio
import math
from collections.abc import Callable

from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.wire.hexadecimal import to_int

QUERY_INTERVAL_S = 1.0
QUERY_S_MAX = 0.25


class SuggestedTip:
    """Asks every ingress, at most once in `QUERY_INTERVAL_S`."""

    def __init__(self, ingresses: Ingresses, now: Callable[[], float]) -> None:
        self._ingresses = ingresses.clients
        self._now = now
        self._tip = 0
        self._queried_at = -math.inf
        self._query = asyncio.Lock()

    async def get(self) -> int:
        """Return the highest suggestion in wei, or 0 if the chain is not overloaded."""
        async with self._query:
            if self._now() >= self._queried_at + QUERY_INTERVAL_S:
                with HedgedRequest[int]("tip") as request:
                    request.ask(self._ingresses, self._ask)
                    await request.wait(lambda: request.is_exhausted, QUERY_S_MAX)
                self._tip = max(request.results.values(), default=0)
                self._queried_at = self._now()
        return self._tip

    async def _ask(self, ingress: Peer) -> int:
        return to_int(await self._ingresses[ingress].call("ingress_suggestedTip"))
