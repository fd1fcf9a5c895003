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
CATCH_UP_FACTOR_MAX = 4
"""Relative to the time that decoding a batch took. Executing it takes less, so a longer backlog has another cause."""
SATURATED_AFTER_S = 1.0
"""A node is saturated if its queue has not been empty for this long, and more than a burst has arrived meanwhile.

It remains so for as long after a rejection.
"""


class SendPacer:
    """Lets a transaction pass at once on an idle node. Those that follow wait for the end of a window, in order.

    A window is extended once if transactions keep arriving. Clients that wait for each response all send early in the
    window, so the extension does not slow them down.

    A saturated node keeps one batch in order, and another one of the highest tips, and serves both equally. It has not
    verified those tips, so they must not decide alone.

    Args:
        catch_up: Waits until the node has executed the flashblocks that it has. They go before the next batch.
    """

    def __init__(self, catch_up: Callable[[], Awaitable[None]]) -> None:
        self._catch_up = catch_up
        self._in_order = deque[asyncio.Future[bool]]()
        self._by_tip: list[tuple[int, asyncio.Future[bool]]] = []  # with the negated tip
        self._is_idle = True
        self._last_arrival_at = 0.0
        self._rejected_at = -math.inf
        self._queued_since = math.inf
        self._queued_count = 0  # since then
        self._lowest_tip = math.inf  # since then, of those that found no room in order
        self._tasks = Tasks()

    async def wait(self, tip: Callable[[], int]) -> bool:
        """Wait for the first batch that has room, or return False if the node is too busy for this tip."""
        if self._is_idle:
            self._is_idle = False
            self._tasks.spawn(self._release_until_idle(), "pace sends")
            return True
        loop = asyncio.get_running_loop()
        now = self._last_arrival_at = loop.time()
        if not self._in_order and now > self._rejected_at + SATURATED_AFTER_S:
            self._queued_since, self._queued_count, self._lowest_tip = now, 0, math.inf
        self._queued_count += 1
        is_saturated = self._queued_count > BURST_TRANSACTIONS_MAX and now > self._queued_since + SATURATED_AFTER_S
        turn: asyncio.Future[bool] = loop.create_future()
        if is_saturated and len(self._in_order) >= RELEASED_AT_ONCE_MAX:
            self._bid(now, tip(), turn)
        else:
            self._in_order.append(turn)
        return await turn

    async def close(self) -> None:
        """Stop releasing transactions."""
        await self._tasks.close()

    def _bid(self, now: float, tip: int, turn: asyncio.Future[bool]) -> None:
        insort(self._by_tip, (-tip, turn), key=itemgetter(0))
        if tip == self._lowest_tip or len(self._by_tip) > RELEASED_AT_ONCE_MAX:
            self._rejected_at = now
            _decide(self._by_tip.pop()[1], passes=False)
        self._lowest_tip = min(self._lowest_tip, tip)

    async def _release_until_idle(self) -> None:
        now = asyncio.get_running_loop().time
        await self._wait_for_window(1)
        while self._in_order or self._by_tip:
            released_at = now()
            count = self._release()
            is_empty = not self._in_order and not self._by_tip
            await asyncio.sleep(0)  # the batch is decoded
            with suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_FACTOR_MAX * (now() - released_at)):
                    await self._catch_up()
            if is_empty:
                await self._wait_for_window(count, now() - released_at)
        self._is_idle = True

    async def _wait_for_window(self, batch_size: int, elapsed_s: float = 0.0) -> None:
        window_s = min(WINDOW_S_PER_TRANSACTION * batch_size, WINDOW_S_MAX)
        halfway_at = asyncio.get_running_loop().time() - elapsed_s + window_s / 2
        await asyncio.sleep(window_s - elapsed_s)
        if 1 < len(self._in_order) < RELEASED_AT_ONCE_MAX and self._last_arrival_at > halfway_at:
            await asyncio.sleep(EXTENSION_S)

    def _release(self) -> int:
        batch = [self._by_tip.pop(0)[1] for _ in self._by_tip[: RELEASED_AT_ONCE_MAX // 2]]
        while self._in_order and len(batch) < RELEASED_AT_ONCE_MAX:
            batch.append(self._in_order.popleft())
        for turn in batch:
            _decide(turn, passes=True)
        return len(batch)


def _decide(turn: asyncio.Future[bool], *, passes: bool) -> None:
    if not turn.cancelled():
        turn.set_result(passes)
