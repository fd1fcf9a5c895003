"""The public port of a simulated websocket-proxy: `flashblocks.actors.websocket_proxy.subscribers` without sockets."""

from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.websocket_proxy.subscribers import (
    AnnouncementFrame,
    InitialMessages,
    OutgoingFlashblock,
    ResumeWaiter,
    ServingCounters,
    ServingOptions,
)
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Connection
from flashblocks.websocket_proxy.limits import ConnectionLimits
from flashblocks.wire.frames import AnnounceGapFrame

PUBLIC_PORT = 8550


class Subscribers:
    """The subscribers of a simulated proxy. All use binary frames, and none is slow."""

    queued_max = 0

    def __init__(
        self,
        process: Process,
        host: str,
        port: int,
        limits: ConnectionLimits,
        options: ServingOptions,
        greeting: InitialMessages,
        resume_waiter: ResumeWaiter,
        lineage_frames: Callable[[Query], Sequence[AnnouncementFrame]],
        routes: Any,
    ) -> None:
        self.port = port
        self.limits = limits
        self.counters = ServingCounters()
        self._process = process
        self._greeting = greeting
        self._resume_waiter = resume_waiter
        self._lineage_frames = lineage_frames
        self._peers: list[Connection] = []
        self._waiting: list[Connection] = []

    def __len__(self) -> int:
        return len(self._peers)

    async def start(self) -> None:
        """Start serving on the port."""
        self._process.ports[str(self.port)] = self

    def publish(self, outgoing: OutgoingFlashblock) -> None:
        """Send a flashblock to every subscriber."""
        frame = outgoing.frame()
        for peer in self._peers:
            peer.to_client(frame)

    def announce(self, frame: AnnouncementFrame) -> None:
        """Send a gap, a rewind or a head to every subscriber. One that waits to resume gets no gap."""
        for peer in self._peers if isinstance(frame, AnnounceGapFrame) else self._peers + self._waiting:
            peer.to_client(frame)

    def on_peer(self, peer: Connection, start: Query | tuple[int, int] | None) -> None:
        """Accept a subscriber and replay the flashblocks from its start position, given alone or in a query."""
        query = start if isinstance(start, Query) else Query("/ws", start, {})
        self._process.spawn(self._replay_and_subscribe(peer, query))

    async def _replay_and_subscribe(self, peer: Connection, query: Query) -> None:
        for frame in self._lineage_frames(query):
            peer.to_client(frame)
        self._waiting.append(peer)
        await self._resume_waiter(query)
        self._waiting.remove(peer)
        if peer.broken:
            return
        for each in self._greeting(query):
            peer.to_client(each.frame() if isinstance(each, OutgoingFlashblock) else each)
        self._peers.append(peer)

    def on_peer_lost(self, peer: Connection) -> None:
        """Remove a disconnected subscriber."""
        if peer in self._peers:
            self._peers.remove(peer)

    def on_peer_frame(self, peer: Connection, message: object) -> None:
        """Ignore the message; subscribers send nothing to a proxy."""
