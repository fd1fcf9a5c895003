"""Noticing at once that a peer process is gone: its kernel closes the lifeline, a WebSocket without messages.

An HTTP server of another make has no such path; an idle connection to it ends with its process as well. It may also end
it by itself after a while, so such a peer is gone only when it takes no new one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import aiohttp
from yarl import URL

from flashblocks.actors.links.backoff import Backoff

RETRY_S_FIRST = 0.05
RETRY_S_MAX = 0.5
CONNECT_S_MAX = 2.0


class Lifeline:
    """Keeps a WebSocket to `<url>/lifeline` open and calls `on_change(up)` at every change; reconnects for ever."""

    def __init__(self, url: str, on_change: Callable[[bool], None]) -> None:
        self.up = False
        self._url = url.rstrip("/") + "/lifeline"
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to watch, in a task of the running loop."""
        self._task = asyncio.create_task(self._watch(), name=f"lifeline {self._url}")

    async def close(self) -> None:
        """Stop to watch; no change is reported any more."""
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
                except (aiohttp.ClientError, OSError, TimeoutError):
                    pass
                finally:
                    self._set_up(False)
                await asyncio.sleep(backoff.next_delay_s(time.monotonic() - started_at))

    async def _hold_websocket(self, session: aiohttp.ClientSession) -> None:
        """Return or raise when the peer is gone."""
        try:
            limit = asyncio.timeout(CONNECT_S_MAX)
            async with limit, session.ws_connect(self._url, autoping=True) as websocket:
                limit.reschedule(None)  # the time-out was for connecting only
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
