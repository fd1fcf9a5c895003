"""What the other conductors say of their groups, so that leadership finds a fit successor."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from flashblocks.actors.links.rpc_client import RpcClient, RpcRefused, RpcUnknown
from flashblocks.conductor.candidates import PeerReport
from flashblocks.conductor.events import PeerReportEvent
from flashblocks.conductor.health import Readiness

ASK_INTERVAL_S = 1.0
FOLLOWERS_INTERVAL_S = 2.5
"""A follower hands nothing on: it asks those who answered less often, and all of them when it begins to lead."""
ASK_S_MAX = 0.4


class ConductorPeers:
    """The other conductors by name."""

    def __init__(
        self,
        clients: Mapping[str, RpcClient],
        tell: Callable[[PeerReportEvent], object],
        log: Any,
        imported: Callable[[int, float], None] = lambda number, at: None,
    ) -> None:
        self._clients, self._tell, self._log, self._imported = clients, tell, log, imported
        self._leads = asyncio.Event()

    def on_leadership(self, leading: bool) -> None:
        """This node leads, or does not any more."""
        if leading:
            self._leads.set()
        else:
            self._leads.clear()

    async def keep_asking(self) -> None:
        """Ask everybody in turn, for ever."""
        async with asyncio.TaskGroup() as group:
            for node, client in self._clients.items():
                group.create_task(self._keep_asking(node, client))

    async def _keep_asking(self, node: str, client: RpcClient) -> None:
        while True:
            report = await self._ask(node, client)
            self._tell(PeerReportEvent(node, report))
            if report is None or self._leads.is_set():
                await asyncio.sleep(ASK_INTERVAL_S)
                continue
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._leads.wait(), FOLLOWERS_INTERVAL_S)

    async def _ask(self, node: str, client: RpcClient) -> PeerReport | None:
        try:
            answer = await client.call("flashblocks_readiness")
            number, at = answer.get("taken", (0, 0.0))
            self._imported(int(number), float(at))
            return PeerReport(
                node=node,
                readiness=Readiness(answer["readiness"]),
                head_number=int(answer["headNumber"]),
                paused=bool(answer["paused"]),
                standalone=bool(answer.get("alone", False)),
                fork_schedule=str(answer.get("forks", "")),
                received_at=asyncio.get_running_loop().time(),
            )
        except (RpcRefused, RpcUnknown, KeyError, TypeError, ValueError) as error:
            self._log.debug("peer conductor does not answer", peer=node, error=str(error))
            return None

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))
