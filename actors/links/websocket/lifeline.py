"""Immediate detection of a peer process's exit through a lifeline: an idle WebSocket that the kernel then closes.

Third-party HTTP servers have no lifeline path, so an idle TCP connection is used instead. Such a server may close idle
connections itself, so it counts as down only when it refuses a new one.
"""

import asyncio
import time
from collections.abc import Callable

import aiohttp
from yarl import URL

from flashblocks.actors.links.backoff import Backoff
from flashblocks.wire.urls import split_credentials

RETRY_S_FIRST = 0.05
RETRY_S_MAX = 0.5
CONNECT_S_MAX = 2.0


class Lifeline:
    """Keeps a WebSocket open to `<url>/lifeline`, and calls `on_change(up)` when the peer goes up or down."""

    def __init__(self, url: str, on_change: Callable[[bool], None]) -> None:
        self.up = False
        self._url = url.rstrip("/") + "/lifeline"
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start monitoring the peer in a background task."""
        self._task = asyncio.create_task(self._watch(), name=f"lifeline {self._url}")

    async def close(self) -> None:
        """Stop monitoring; `on_change` is not called again."""
        self._on_change = lambda up: None
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None

    async def _watch(self) -> None:
        backoff = Backoff(RETRY_S_FIRST, RETRY_S_MAX)
        async with aiohttp.ClientSession() as session:
            while True:
                started_at = time.monotonic()
                try:
                    await self._hold_websocket(session)
                except aiohttp.ClientError, OSError, TimeoutError:
                    pass
                finally:
                    self._set_up(False)
                await asyncio.sleep(backoff.next_delay_s(time.monotonic() - started_at))

    async def _hold_websocket(self, session: aiohttp.ClientSession) -> None:
        """Hold a connection open; return or raise when the peer goes down."""
        try:
            limit = asyncio.timeout(CONNECT_S_MAX)
            url, credentials = split_credentials(self._url)
            async with limit, session.ws_connect(url, headers=credentials, autoping=True) as websocket:
                limit.reschedule(None)  # the timeout applies only to connecting
                self._set_up(True)
                async for _ in websocket:
                    pass
        except aiohttp.WSServerHandshakeError:
            await self._hold_tcp_connections()

    async def _hold_tcp_connections(self) -> None:
        url = URL(self._url)
        while True:
            async with asyncio.timeout(CONNECT_S_MAX):
                reader, writer = await asyncio.open_connection(url.host, url.port)
            self._set_up(True)
            started_at = time.monotonic()
            try:
                await reader.read(1)
            finally:
                writer.close()
            if time.monotonic() - started_at < RETRY_S_FIRST:
                await asyncio.sleep(RETRY_S_FIRST)

    def _set_up(self, up: bool) -> None:
        if up != self.up:
            self.up = up
            self._on_change(up)
