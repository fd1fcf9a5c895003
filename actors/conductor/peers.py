"""Poll the other conductors for their groups' health, so that a suitable successor can be chosen."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.events import PeerReportEvent
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.successors import PeerReport
from flashblocks.tracing.logs import Logger

POLL_INTERVAL_S = 1.0
FOLLOWER_POLL_INTERVAL_S = 2.5
"""A follower's poll interval for responsive peers. It polls all peers immediately when it becomes leader."""
QUERY_S_MAX = 0.4


class PeerPoller:
    """Poll the other conductors, given as RPC clients by name, and dispatch their reports."""

    def __init__(
        self,
        clients: Mapping[str, RpcClient],
        dispatch: Callable[[PeerReportEvent], object],
        log: Logger,
        on_imported: Callable[[int, float], None] = lambda number, at: None,
        on_gap: Callable[[Any], None] = lambda gap: None,
        on_edge: Callable[[str, Mapping[str, int]], None] = lambda node, counts: None,
    ) -> None:
        self._clients = clients
        self._dispatch = dispatch
        self._log = log
        self._on_imported = on_imported
        self._on_gap = on_gap
        self._on_edge = on_edge
        self._is_leader = False
        self._elected = asyncio.Event()  # replaced at each election that this node wins

    def on_leadership(self, leading: bool) -> None:
        """Switch between the leader's and the follower's poll interval."""
        self._is_leader = leading
        if leading:
            self._elected.set()
            self._elected = asyncio.Event()

    async def set_clients(self, clients: Mapping[str, RpcClient]) -> None:
        """Replace the peers, while `run` is not running."""
        await self.close()
        self._clients = clients

    async def run(self) -> None:
        """Poll all peers until cancelled."""
        async with asyncio.TaskGroup() as group:
            for node, client in self._clients.items():
                group.create_task(self._poll_peer(node, client))

    async def refresh(self) -> None:
        """Query all peers now, and dispatch their reports."""
        clients = self._clients
        reports = await asyncio.gather(*(self._query(node, client) for node, client in clients.items()))
        for node, report in zip(clients, reports, strict=True):
            if node in self._clients:
                self._dispatch(PeerReportEvent(node, report))

    async def _poll_peer(self, node: str, client: RpcClient) -> None:
        while True:
            elected = self._elected
            report = await self._query(node, client)
            if report is None and elected.is_set():
                continue  # the query may have been sent during the outage that the election has ended
            self._dispatch(PeerReportEvent(node, report))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(
                    POLL_INTERVAL_S if report is None or self._is_leader else FOLLOWER_POLL_INTERVAL_S
                ):
                    await elected.wait()

    async def _query(self, node: str, client: RpcClient) -> PeerReport | None:
        try:
            response = await client.call("flashblocks_readiness")
            number, at = response.get("taken", (0, 0.0))
            self._on_imported(int(number), float(at))
            self._on_gap(response.get("gap"))
            self._on_edge(node, msgspec.convert(response.get("edge", {}), dict[str, int]))
            return PeerReport(
                node=node,
                readiness=Readiness(response["readiness"]),
                head_number=int(response["headNumber"]),
                paused=bool(response["paused"]),
                standalone=bool(response.get("alone", False)),
                fork_schedule=str(response.get("forks", "")),
                received_at=asyncio.get_running_loop().time(),
            )
        except (RpcRejected, RpcNoResponse, KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            self._log.debug("peer conductor query failed", peer=node, error=str(error))
            self._on_edge(node, {})
            return None

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))
