"""The rpc-node's connections to the websocket-proxies."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.platform import Platform
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.keys import Secret

RESEND_LISTEN_S = 0.4
"""How long a resend lasts. It goes on for as long as its first flashblock is arriving."""


class ProxyStreams:
    """Reads the stream from every proxy at once, and asks the proxies in turn to resend missing flashblocks.

    Args:
        on_frame: Called with each binary frame.
        on_foreign: Called with each message of a third-party proxy.
        resume_position: Returns the (block number, index) at which a new connection starts.
        tasks: Runs the connections; closing it closes them.
        secret: Grants a reserved connection at the proxies.
    """

    def __init__(
        self,
        urls: Sequence[str],
        on_frame: Callable[[Frame], None],
        on_foreign: Callable[[str | bytes], None],
        resume_position: Callable[[], tuple[int, int]],
        tasks: Tasks,
        secret: Secret | None,
        platform: Platform,
    ) -> None:
        self._tasks = tasks
        self._on_frame = on_frame
        self._create_client = partial(
            platform.frame_client, on_frame=on_frame, on_foreign=on_foreign, tasks=tasks, secret=secret
        )
        self._clients = ClientList(urls, partial(self._create_client, start=resume_position))
        self._resend_task: asyncio.Task[None] | None = None
        self._resends = 0

    async def start(self) -> None:
        """Start connecting to the proxies, which need not be up yet."""
        for client in self._clients:
            await client.start()

    async def set_urls(self, urls: Sequence[str]) -> None:
        """Read from these proxies from now on."""
        for client in await self._clients.set_urls(urls):
            await client.start()

    def connected_count(self) -> int:
        """Return the number of connected proxies."""
        return sum(client.connected for client in self._clients)

    def reconnect_count(self) -> int:
        """Return the total number of attempts to reconnect to a proxy."""
        return sum(max(0, client.counters.attempts - 1) for client in self._clients)

    def request_resend(self, number: int, index: int) -> bool:
        """Ask the next proxy for the stream from (number, index) on. Return False if a resend is still running."""
        if not self._clients or (self._resend_task is not None and not self._resend_task.done()):
            return False
        self._resends += 1
        url = list(self._clients.by_url)[self._resends % len(self._clients)]
        self._resend_task = self._tasks.spawn(self._listen_briefly(url, (number, index)), "resend")
        return True

    async def _listen_briefly(self, url: str, start: tuple[int, int]) -> None:
        progressed = asyncio.Event()
        completed = asyncio.Event()

        def on_frame(frame: Frame) -> None:
            if isinstance(frame, FlashblockFrame):
                completed.set()
            self._on_frame(frame)

        replay = self._create_client(url, on_frame=on_frame, on_progress=progressed.set, start=lambda: start)
        try:
            await replay.start()
            await asyncio.sleep(RESEND_LISTEN_S)
            while progressed.is_set() and not completed.is_set():
                progressed.clear()
                await asyncio.sleep(RESEND_LISTEN_S)
        finally:
            await replay.close()
