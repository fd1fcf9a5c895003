"""Poll the other conductors for their groups' health, so that a suitable successor can be chosen."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from flashblocks.actors.conductor.peer_client import PeerConnection
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.events import PeerReportEvent
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.successors import PeerReport
from flashblocks.raft.unreachable import UnreachablePeers
from flashblocks.tracing.logs import Logger
from flashblocks.wire.urls import redact_secrets

POLL_INTERVAL_S = 1.0
FOLLOWER_POLL_INTERVAL_S = 2.5
"""A follower's poll interval for responsive peers. It polls all peers immediately when it becomes leader."""
QUERY_S_MAX = 0.4
REASON_CHARACTERS_MAX = 200


class PeerPoller:
    """Poll the other conductors, given as RPC clients by name, and dispatch their reports.

    A peer at whose URL another conductor answers, as after a stale DNS record, counts as not responding.
    `on_identity` gets the peer's name and the responder's after each response.
    """

    def __init__(
        self,
        clients: Mapping[str, RpcClient],
        dispatch: Callable[[PeerReportEvent], object],
        log: Logger,
        on_identity: Callable[[str, str], Awaitable[None]],
        on_imported: Callable[[int, float], None] = lambda number, at: None,
        on_gap: Callable[[Any], None] = lambda gap: None,
        on_edge: Callable[[str, Mapping[str, int]], None] = lambda node, counts: None,
    ) -> None:
        self._clients = {node: PeerConnection(client) for node, client in clients.items()}
        self._dispatch = dispatch
        self._log = log
        self._on_imported = on_imported
        self._on_gap = on_gap
        self._on_edge = on_edge
        self._on_identity = on_identity
        self._unreachable = UnreachablePeers("RPC", lambda problem: log.warning("unreachable peer", problem=problem))
        self._is_leader = False
        self._elected = asyncio.Event()  # replaced at each election that this node wins

    @property
    def problems(self) -> list[str]:
        """A sentence for each peer that has not given a report for some time."""
        return [problem for _, problem in sorted(self._unreachable.problems.items())]

    def on_leadership(self, leading: bool) -> None:
        """Switch between the leader's and the follower's poll interval."""
        self._is_leader = leading
        if leading:
            self._elected.set()
            self._elected = asyncio.Event()

    async def set_clients(self, clients: Mapping[str, RpcClient]) -> None:
        """Replace the peers, while `run` is not running."""
        await self.close()
        for node in self._clients.keys() - clients.keys():
            self._unreachable.forget(node)
        self._clients = {node: PeerConnection(client) for node, client in clients.items()}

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

    async def _poll_peer(self, node: str, client: PeerConnection) -> None:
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

    async def _query(self, node: str, client: PeerConnection) -> PeerReport | None:
        try:
            response = await client.call("flashblocks_readiness")
            await self._check_identity(node, client, response["node"])
            number, at = response.get("taken", (0, 0.0))
            self._on_imported(int(number), float(at))
            self._on_gap(response.get("gap"))
            self._on_edge(node, msgspec.convert(response.get("edge", {}), dict[str, int]))
            report = PeerReport(
                node=node,
                readiness=Readiness(response["readiness"]),
                head_number=int(response["headNumber"]),
                paused=bool(response["paused"]),
                standalone=bool(response.get("alone", False)),
                fork_schedule=str(response.get("forks", "")),
                link_was_slow=bool(response.get("linkWasSlow", False)),
                received_at=asyncio.get_running_loop().time(),
            )
        except (RpcRejected, RpcNoResponse, KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            self._log.debug("peer conductor query failed", peer=node, error=str(error))
            self._on_edge(node, {})
            await self._on_failure(node, client, error)
            return None
        self._unreachable.forget(node)
        return report

    async def _check_identity(self, node: str, client: PeerConnection, responder: str) -> None:
        """Raise `RpcNoResponse` if another conductor has responded. The next query then resolves the name again."""
        await self._on_identity(node, responder)
        if responder != node:
            await client.close_if_idle()
            raise RpcNoResponse(f"{responder} answers there")

    async def _on_failure(self, node: str, client: PeerConnection, error: Exception) -> None:
        reason = str(error).removeprefix(f"{redact_secrets(client.url)}: ")
        if not isinstance(error, RpcRejected | RpcNoResponse):
            reason = "the response is not a conductor's"
            await client.close_if_idle()
        if node in self._clients:  # `refresh` may outlast `set_clients`
            address = redact_secrets(client.url)
            reason = redact_secrets(reason)[:REASON_CHARACTERS_MAX]
            self._unreachable.on_failure(node, address, reason, asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))
