"""Pacing of the transactions that an rpc-node receives, so that they are decoded and forwarded in batches.

A process that has slept runs on cold caches, which makes the first transaction several times as expensive as the next.
The rpc-node, the ingress and the builder each pay that once per batch.
"""

import asyncio
from collections import deque

WINDOW_S_PER_TRANSACTION = 0.004
"""Of the previous batch. Windows therefore grow only above 250 tx/s, where CPU time matters more than the delay."""
WINDOW_S_MAX = 0.03
EXTENSION_S = 0.02
RELEASED_AT_ONCE_MAX = 64
"""Per event loop iteration, so that a saturated node still serves reads and follows the chain in between."""


class SendPacer:
    """Lets a transaction pass at once on an idle node. Those that follow wait for the end of a window, in order.

    A window is extended once if transactions keep arriving. Clients that wait for each response all send early in the
    window, so the extension does not slow them down.
    """

    def __init__(self) -> None:
        self._waiting = deque[asyncio.Future[None]]()
        self._is_idle = True
        self._last_arrival_at = 0.0

    async def wait(self) -> None:
        """Wait for the first batch that has room."""
        if self._is_idle:
            self._is_idle = False
            self._open_window(1)
            return
        loop = asyncio.get_running_loop()
        self._last_arrival_at = loop.time()
        turn = loop.create_future()
        self._waiting.append(turn)
        await turn

    def _open_window(self, batch_size: int) -> None:
        loop = asyncio.get_running_loop()
        window_s = min(WINDOW_S_PER_TRANSACTION * batch_size, WINDOW_S_MAX)
        loop.call_later(window_s, self._extend_or_end_window, loop.time() + window_s / 2)

    def _extend_or_end_window(self, halfway_at: float) -> None:
        if 1 < len(self._waiting) < RELEASED_AT_ONCE_MAX and self._last_arrival_at > halfway_at:
            asyncio.get_running_loop().call_later(EXTENSION_S, self._release)
        else:
            self._release()

    def _release(self) -> None:
        count = min(len(self._waiting), RELEASED_AT_ONCE_MAX)
        for _ in range(count):
            if not (turn := self._waiting.popleft()).cancelled():
                turn.set_result(None)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._release)
        elif count:
            self._open_window(count)
        else:
            self._is_idle = True
