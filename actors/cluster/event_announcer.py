"""Sends a host's recorded events to the rpc-nodes and ingresses, which link their delayed transactions to them."""

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.client import ClusterClient
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.tracing.event_links import LINK_EVENT_METHOD
from flashblocks.tracing.events import Event, Kind

CALLS_MAX = 256
ATTEMPTS_MAX = 5  # the event may be the fault that has cut off or stopped the receiver
RETRY_S = 2.0


class EventAnnouncer:
    """Calls the receivers in the background of the running event loop. An event that it cannot deliver is dropped."""

    def __init__(self, endpoints_path: Path) -> None:
        self._cluster = ClusterClient(endpoints_path)
        self._calls: set[asyncio.Task[None]] = set()

    def announce(self, event: Event) -> None:
        """Start sending an event, unless it is a failover, which the receivers see in the stream."""
        if event.kind is Kind.FAILOVER or len(self._calls) >= CALLS_MAX:
            return
        with suppress(ClusterError):  # the cluster is starting or stopping
            endpoints = self._cluster.endpoints()
            for receiver in (*endpoints.rpc_nodes, *endpoints.ingress):
                call = asyncio.create_task(self._send(receiver.http, event))
                self._calls.add(call)
                call.add_done_callback(self._calls.discard)

    async def close(self) -> None:
        """Drop the events that are under way, and close the connections."""
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)
        await self._cluster.close()

    async def _send(self, url: str, event: Event) -> None:
        with suppress(RpcRejected, ClusterError):
            for _ in range(ATTEMPTS_MAX):
                try:
                    await self._cluster.client(url).call(LINK_EVENT_METHOD, msgspec.to_builtins(event))
                    return
                except RpcNoResponse:
                    await asyncio.sleep(RETRY_S)
