"""A proxy that has just started asks a conductor for the blocks before the first one it delivers, once.

So that a subscriber who resumes (`?from=`) does not notice the restart of a proxy.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.websocket_proxy.conversion import event_from_frame
from flashblocks.websocket_proxy.history import HistoryCollector
from flashblocks.websocket_proxy.ordering import FlashblockEvent
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.flashblock import is_single_flashblock_body
from flashblocks.wire.frames import FlashblockFrame, Frame


class HistorySearch:
    """Asks one upstream after another over a link of its own; `found(arrivals)` is called at most once."""

    def __init__(
        self,
        *,
        blocks: int,
        wait_s: float,
        give_up_s: float,
        tasks: Tasks,
        frame_client: type[FrameClient],
        upstreams: Callable[[], list[tuple[int, str]]],
        found: Callable[[list[FlashblockEvent]], None],
        own_secret: bytes | None = None,
    ) -> None:
        """Set the bounds: how many blocks are wanted, how long one upstream has to give them, and how long all have.

        `upstreams()` tells who could be asked just now, as (number, URL).
        """
        self.done = asyncio.Event()
        self._own_secret = own_secret
        self._blocks = blocks
        self._wait_s = wait_s
        self._give_up_s = give_up_s
        self._give_up_at = 0.0
        self._tasks, self._frame_client = tasks, frame_client
        self._found = found
        self._first: FlashblockEvent | None = None
        self._upstreams = upstreams
        self._times_asked: Counter[int] = Counter()
        self._asked_in_vain: set[int] = set()
        self._link: FrameClient | None = None
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, first: FlashblockEvent) -> None:
        """Search for what was before `first`."""
        self._first = first
        if isinstance(first.item, FlashblockFrame) and is_single_flashblock_body(first.item.body):
            self._blocks *= BLOCKS_IN_TWO_SECONDS
        self._give_up_at = asyncio.get_running_loop().time() + self._give_up_s
        self._ask_next()

    def close(self) -> None:
        """Stop searching; idempotent."""
        self.done.set()
        self._end_link()

    def _ask_next(self) -> None:
        self._end_link()
        loop = asyncio.get_running_loop()
        if self._first is None or loop.time() >= self._give_up_at:
            self.done.set()
            return
        there = self._upstreams()
        able = [candidate for candidate in there if candidate[0] not in self._asked_in_vain]
        if there and not able:
            self.done.set()  # nobody has it
            return
        self._timer = loop.call_later(self._wait_s, self._ask_next)
        if not able:
            return  # nobody is there just now
        number, url = min(able, key=self._preference)
        self._times_asked[number] += 1
        history = HistoryCollector(self._first, self._blocks)
        start = history.start
        take, own = partial(self._take, number, history), self._own_secret
        self._link = self._frame_client(url, take, start=lambda: start, tasks=self._tasks, secret=own)
        self._tasks.spawn(self._link.start())

    def _preference(self, candidate: tuple[int, str]) -> tuple[int, bool]:
        # In turn; and a follower before the busy leader, who sent the first flashblock.
        assert self._first is not None
        return self._times_asked[candidate[0]], candidate[0] == self._first.upstream

    def _take(self, number: int, history: HistoryCollector, frame: Frame) -> None:
        if self.done.is_set() or not isinstance(frame, FlashblockFrame):
            return
        if history.add(event_from_frame(number, frame)):
            self._found(history.arrivals)
            self._end_link()
            self.done.set()
        elif history.failed:
            self._asked_in_vain.add(number)
            self._ask_next()

    def _end_link(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        link, self._link, self._timer = self._link, None, None
        if link is not None:
            self._tasks.spawn(link.close())
