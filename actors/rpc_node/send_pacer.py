"""Pacing of the transactions that an rpc-node receives, so that they are decoded and forwarded in batches.

A process that has slept runs on cold caches, which makes the first transaction several times as expensive as the next.
The rpc-node, the ingress and the builder each pay that once per batch.
"""

import asyncio

WINDOW_S_PER_TRANSACTION = 0.01  # of the previous batch
WINDOW_S_MAX = 0.03
EXTENSION_S = 0.02


class SendPacer:
    """Lets a transaction pass at once on an idle node. Those that follow wait for the end of a window, in order.

    A window is extended once if transactions keep arriving. Clients that wait for each response all send early in the
    window, so the extension does not slow them down.
    """

    def __init__(self) -> None:
        self._window_ended = asyncio.Event()
        self._is_open = False
        self._waiting = 0
        self._last_arrival_at = 0.0

    async def wait(self) -> None:
        """Wait for the next batch."""
        if not self._is_open:
            self._open_window(1)
            return
        self._waiting += 1
        self._last_arrival_at = asyncio.get_running_loop().time()
        await self._window_ended.wait()

    def _open_window(self, batch_size: int) -> None:
        loop = asyncio.get_running_loop()
        window_s = min(WINDOW_S_PER_TRANSACTION * batch_size, WINDOW_S_MAX)
        self._is_open = True
        loop.call_later(window_s, self._extend_or_end_window, loop.time() + window_s / 2)

    def _extend_or_end_window(self, halfway_at: float) -> None:
        if self._waiting > 1 and self._last_arrival_at > halfway_at:
            asyncio.get_running_loop().call_later(EXTENSION_S, self._end_window)
        else:
            self._end_window()

    def _end_window(self) -> None:
        self._is_open = False
        if self._waiting:
            self._open_window(self._waiting)
            self._waiting = 0
            self._window_ended.set()
            self._window_ended.clear()
