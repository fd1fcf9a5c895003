"""Reads what the checker of promises needs beside the stream: sealed blocks of every group, and `pending`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.rpc_observer import RpcObserver
from flashblocks.chaos.target import ClusterClient, DrillError
from flashblocks.cli.page.promises import Promises
from flashblocks.page.events import GuaranteeEvent

CHECK_EVERY_S = 4.0
BEHIND_S_MAX = 20.0
"""A node that is further behind is not asked for all it missed."""


class Checking:
    """Lets the promises be judged every few seconds."""

    def __init__(self, target: ClusterClient, promises: Promises, tell: Callable[[GuaranteeEvent], None]) -> None:
        self._target, self._promises, self._tell = target, promises, tell

    async def run(self, majority: Callable[[], bool], errors: Callable[[], int]) -> None:
        """Read and judge until cancelled."""
        endpoints = self._target.endpoints()
        witnesses = [
            RpcObserver(node["name"], node["http"], node["ws"], self._promises.note) for node in endpoints["rpc_nodes"]
        ]
        nodes = {group["name"]: group["actors"]["fallback-el"]["rpc"] for group in endpoints["groups"]}
        nodes |= {node["name"]: node["http"] for node in endpoints["rpc_nodes"]}
        try:
            while True:
                await asyncio.sleep(CHECK_EVERY_S)
                if self._promises.newest:
                    await asyncio.gather(*(self._blocks(name, url) for name, url in nodes.items()))
                    await asyncio.gather(*(witness.read() for witness in witnesses), return_exceptions=True)
                for promise in self._promises.judge(time.time(), majority=majority(), internal_errors=errors()):
                    self._tell(promise)
        finally:
            await asyncio.gather(*(witness.close() for witness in witnesses))

    async def _blocks(self, name: str, url: str) -> None:
        """What a node has sealed since it was asked; one that is dead or behind is asked again later."""
        last = self._promises.newest - 1
        seen = max(self._promises.first, self._promises.seen_since(BEHIND_S_MAX))
        first = max(seen, self._promises.read_up_to.get(name, 0) + 1)
        try:
            for block in await self._target.read_blocks(name, url, first, last):
                self._promises.note(block)
        except (DrillError, RpcRejected, RpcNoResponse):
            return
