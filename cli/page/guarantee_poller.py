"""Polls the data that guarantee checks need besides the stream: each node's sealed blocks, and `pending`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.cli.page.guarantees import GuaranteeTracker
from flashblocks.page.events import GuaranteeEvent

CHECK_INTERVAL_S = 4.0
LAG_BLOCKS_MAX = 64
"""Older blocks are not fetched from a node that has fallen behind."""


class GuaranteePoller:
    """Fetches blocks and evaluates the cluster's guarantees every few seconds."""

    def __init__(
        self,
        target: DrillTarget,
        guarantees: GuaranteeTracker,
        publish: Callable[[GuaranteeEvent], None],
        platform: Platform,
    ) -> None:
        self._target = target
        self._guarantees = guarantees
        self._publish = publish
        self._platform = platform
        self._clock = platform.schedule_time

    async def run(self, majority: Callable[[], bool], errors: Callable[[], int]) -> None:
        """Poll the nodes and publish guarantee changes until cancelled."""
        endpoints = self._target.endpoints()
        observers = [
            RpcObserver(node.name, node.http, node.ws, self._guarantees.record, self._platform)
            for node in endpoints.rpc_nodes
        ]
        nodes = {group.name: group.actors["fallback-el"].rpc for group in endpoints.groups}
        nodes |= {node.name: node.http for node in endpoints.rpc_nodes}
        try:
            while True:
                await asyncio.sleep(CHECK_INTERVAL_S)
                if self._guarantees.newest:
                    await asyncio.gather(*(self._fetch_blocks(name, url) for name, url in nodes.items()))
                    await asyncio.gather(*(observer.read() for observer in observers), return_exceptions=True)
                for event in self._guarantees.evaluate(self._clock(), majority=majority(), internal_errors=errors()):
                    self._publish(event)
        finally:
            await asyncio.gather(*(observer.close() for observer in observers))

    async def _fetch_blocks(self, name: str, url: str) -> None:
        """Fetch the blocks that a node has sealed since the last poll. A dead or lagging node is retried next time."""
        last = self._guarantees.newest - 1
        seen = max(self._guarantees.first, last - LAG_BLOCKS_MAX)
        first = max(seen, self._guarantees.read_up_to.get(name, 0) + 1)
        try:
            for block in await self._target.read_blocks(name, url, first, last):
                self._guarantees.record(block)
        except (DrillError, RpcRejected, RpcNoResponse):
            return
