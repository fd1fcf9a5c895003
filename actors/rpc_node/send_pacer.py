"""Pacing of the transactions that an rpc-node receives, so that they are decoded and forwarded in batches.

A process that has slept runs on cold caches, which makes the first transaction several times as expensive as the next.
The rpc-node, the ingress and the builder each pay that once per batch.

A node that lacks the CPU time for its sends never lets an ingress see the overload, so it rejects the excess itself.
"""

import asyncio
import math
from bisect import insort
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import itemgetter

from flashblocks.actors.component.tasks import Tasks
from flashblocks.admission.overload import BURST_TRANSACTIONS_MAX

WINDOW_S_PER_TRANSACTION = 0.004
"""Of the previous batch. Windows therefore grow only above 250 tx/s, where CPU time matters more than the delay."""
WINDOW_S_MAX = 0.03
EXTENSION_S = 0.02
RELEASED_AT_ONCE_MAX = 64
"""Per event loop iteration, so that a saturated node still serves reads in between."""
CATCH_UP_S_MAX = 1.0
SATURATED_AFTER_S = 1.0
"""A node is saturated if its queue has not been empty for this long, and more than a burst has arrived meanwhile."""


class SendPacer:
    """Lets a transaction pass at once on an idle node. Those that follow wait for the end of a window, in order.

    A window is extended once if transactions keep arriving. Clients that wait for each response all send early in the
    window, so the extension does not slow them down.

    A saturated node keeps one batch in order, and another one of the highest tips, and serves both equally. It has not
    verified those tips, so they must not decide alone.

    Args:
        catch_up: Waits until the node has executed the flashblocks that it has. It does so once per full batch.
    """

    def __init__(self, catch_up: Callable[[], Awaitable[None]]) -> None:
        self._catch_up = catch_up
        self._in_order = deque[asyncio.Future[bool]]()
        self._by_tip: list[tuple[int, asyncio.Future[bool]]] = []  # with the negated tip
        self._is_idle = True
        self._last_arrival_at = 0.0
        self._queued_since = math.inf
        self._queued_count = 0  # since then
        self._lowest_tip = math.inf  # since then, of those that found no room in order
        self._released_count = 0  # since `_catching_up` began
        self._catching_up: asyncio.Task[None] | None = None
        self._tasks = Tasks()

    async def wait(self, tip: Callable[[], int]) -> bool:
        """Wait for the first batch that has room, or return False if the node is too busy for this tip."""
        if self._is_idle:
            self._is_idle = False
            self._open_window(1)
            return True
        loop = asyncio.get_running_loop()
        now = self._last_arrival_at = loop.time()
        self._queued_since = min(self._queued_since, now)
        self._queued_count += 1
        is_saturated = self._queued_count > BURST_TRANSACTIONS_MAX and now > self._queued_since + SATURATED_AFTER_S
        turn: asyncio.Future[bool] = loop.create_future()
        if is_saturated and len(self._in_order) >= RELEASED_AT_ONCE_MAX:
            self._bid(tip(), turn)
        else:
            self._in_order.append(turn)
        return await turn

    async def close(self) -> None:
        """Stop waiting for the node to catch up."""
        await self._tasks.close()

    def _bid(self, tip: int, turn: asyncio.Future[bool]) -> None:
        insort(self._by_tip, (-tip, turn), key=itemgetter(0))
        if tip == self._lowest_tip or len(self._by_tip) > RELEASED_AT_ONCE_MAX:
            _decide(self._by_tip.pop()[1], passes=False)
        self._lowest_tip = min(self._lowest_tip, tip)

    def _open_window(self, batch_size: int) -> None:
        loop = asyncio.get_running_loop()
        window_s = min(WINDOW_S_PER_TRANSACTION * batch_size, WINDOW_S_MAX)
        loop.call_later(window_s, self._extend_or_end_window, loop.time() + window_s / 2)

    def _extend_or_end_window(self, halfway_at: float) -> None:
        if 1 < len(self._in_order) < RELEASED_AT_ONCE_MAX and self._last_arrival_at > halfway_at:
            asyncio.get_running_loop().call_later(EXTENSION_S, self._release)
        else:
            self._release()

    def _release(self, _: object = None) -> None:
        if self._released_count >= RELEASED_AT_ONCE_MAX:
            if self._catching_up is not None and not self._catching_up.done():
                self._catching_up.add_done_callback(self._release)
                return
            self._released_count = 0
            self._catching_up = self._tasks.spawn(self._catch_up_briefly(), "catch up")
        batch = [self._by_tip.pop(0)[1] for _ in self._by_tip[: RELEASED_AT_ONCE_MAX // 2]]
        while self._in_order and len(batch) < RELEASED_AT_ONCE_MAX:
            batch.append(self._in_order.popleft())
        for turn in batch:
            _decide(turn, passes=True)
        self._released_count += len(batch)
        if self._in_order or self._by_tip:
            asyncio.get_running_loop().call_soon(self._release)
            return
        self._queued_since, self._queued_count, self._lowest_tip = math.inf, 0, math.inf
        if batch:
            self._open_window(len(batch))
        else:
            self._is_idle = True

    async def _catch_up_briefly(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S_MAX):
                await self._catch_up()


def _decide(turn: asyncio.Future[bool], *, passes: bool) -> None:
    if not turn.cancelled():
        turn.set_result(passes)
