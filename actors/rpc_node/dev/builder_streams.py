"""The builders' own streams, from which a development chain's rpc-node prewarms blocks that are built on demand.

A client waits while its block is built, validated, committed and executed here. Prewarming overlaps the last step with
the two before it. Until the proxies deliver the committed block, it is a side block that only its hash finds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.platform import Platform
from flashblocks.rpc_node.decoding import event_from_frame
from flashblocks.rpc_node.events import FlashblockEvent
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.hexadecimal import WireError


class BuilderStreams:
    """Passes each uncommitted flashblock that is a whole block on demand to `prewarm`."""

    def __init__(self, prewarm: Callable[[FlashblockEvent], None], platform: Platform) -> None:
        self.tasks = Tasks()
        self._prewarm = prewarm
        self._clients = ClientList((), partial(platform.frame_client, on_frame=self._on_frame, tasks=self.tasks))

    async def set_urls(self, urls: Sequence[str]) -> None:
        """Read from these builders from now on. They need not be up."""
        for client in await self._clients.set_urls(urls):
            await client.start()

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, FlashblockFrame) and frame.index == 0:
            with suppress(WireError):  # rollup-boost reports a faulty builder
                arrival = event_from_frame(frame, is_dev_chain=True)
                if arrival.flashblock is not None and arrival.flashblock.is_on_demand:
                    self._prewarm(arrival)
