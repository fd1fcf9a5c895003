"""Passes spans from the head's address to its Jaeger on loopback, for the cluster's hosts only.

A host is one that has an agent. Ray on the head knows them, so the relay needs neither the controller nor a file.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, closing, suppress
from typing import Any, Protocol

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.placement import LOOPBACK
from flashblocks.actors.external.relay import serve
from flashblocks.http_proxy import source_address

HOSTS_POLL_S = 0.5  # less than the time from the creation of an agent to its host's first batch of spans


class Agents(Protocol):
    """See `ray_cluster.AgentPoller`."""

    def hosts(self) -> Collection[str]:
        """Return the addresses of the hosts that have an agent."""

    def poll(self, request: str, arguments_for: Callable[[str], dict[str, Any]]) -> dict[str, Any]:
        """Ask the idle agents, and return the results that have arrived."""


class CollectorRelay:
    """Relays *port* at the address *head* to the same port on loopback."""

    def __init__(self, head: str, port: int, agents: Agents) -> None:
        self._head = head
        self._port = port
        self._agents = agents
        self._sources: dict[str, str] = {}  # by host: the address from which it reaches the head, which may be another

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Serve until the context ends. Raise OSError if the port is in use."""
        if self._head == LOOPBACK:  # Jaeger itself listens there
            yield
            return
        server = await serve(f"{self._head}:{self._port}", f"{LOOPBACK}:{self._port}", is_allowed=self._is_allowed)
        with closing(server):
            following = asyncio.create_task(self._follow_hosts())
            try:
                yield
            finally:
                following.cancel()
                await asyncio.wait([following])

    def _is_allowed(self, address: str) -> bool:
        return address in (self._head, *self._sources, *self._sources.values())

    async def _follow_hosts(self) -> None:
        while True:
            with suppress(Exception):  # Ray does not respond, so the hosts cannot change either
                self._sources = await asyncio.to_thread(self._read_sources)
            await asyncio.sleep(HOSTS_POLL_S)

    def _read_sources(self) -> dict[str, str]:
        reported = self._agents.poll("read-source-address", lambda _: {"destination": self._head})
        return {host: reported.get(host) or self._sources.get(host, host) for host in self._agents.hosts()}


def read_source_address(_: HostPaths, destination: str) -> str:
    """Return the address from which this host reaches *destination*."""
    return source_address(destination)
