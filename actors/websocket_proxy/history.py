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


class HistoryFetcher:
    """Asks one upstream after another over a link of its own; `found(arrivals)` is called at most once."""

    def __init__(
        self,
        *,
        blocks: int,
        wait_s: float,
        timeout_s: float,
        tasks: Tasks,
        frame_client: type[FrameClient],
        upstreams: Callable[[], list[tuple[int, str]]],
        on_found: Callable[[list[FlashblockEvent]], None],
        own_secret: bytes | None = None,
    ) -> None:
        """Set the bounds: how many blocks are wanted, how long one upstream has to give them, and how long all have.

        `upstreams()` tells who could be asked just now, as (number, URL).
        """
        self.done = asyncio.Event()
        self._own_secret = own_secret
        self._blocks = blocks
        self._wait_s = wait_s
        self._timeout_s = timeout_s
        self._deadline = 0.0
        self._tasks, self._frame_client = tasks, frame_client
        self._on_found = on_found
        self._first: FlashblockEvent | None = None
        self._upstreams = upstreams
        self._request_counts: Counter[int] = Counter()
        self._without_history: set[int] = set()
        self._link: FrameClient | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, first: FlashblockEvent) -> None:
        """Search for what was before `first`."""
        self._first = first
        if isinstance(first.item, FlashblockFrame) and is_single_flashblock_body(first.item.body):
            self._blocks *= BLOCKS_IN_TWO_SECONDS
        self._deadline = asyncio.get_running_loop().time() + self._timeout_s
        self._try_next_upstream()

    def close(self) -> None:
        """Stop searching; idempotent."""
        self.done.set()
        self._close_link()

    def _try_next_upstream(self) -> None:
        self._close_link()
        loop = asyncio.get_running_loop()
        if self._first is None or loop.time() >= self._deadline:
            self.done.set()
            return
        connected = self._upstreams()
        candidates = [candidate for candidate in connected if candidate[0] not in self._without_history]
        if connected and not candidates:
            self.done.set()  # nobody has it
            return
        self._timer = loop.call_later(self._wait_s, self._try_next_upstream)
        if not candidates:
            return  # nobody is there just now
        number, url = min(candidates, key=self._upstream_rank)
        self._request_counts[number] += 1
        history = HistoryCollector(self._first, self._blocks)
        start = history.start
        on_frame, secret = partial(self._on_frame, number, history), self._own_secret
        self._link = self._frame_client(url, on_frame, start=lambda: start, tasks=self._tasks, secret=secret)
        self._tasks.spawn(self._link.start())

    def _upstream_rank(self, candidate: tuple[int, str]) -> tuple[int, bool]:
        # In turn; and a follower before the busy leader, who sent the first flashblock.
        assert self._first is not None
        return self._request_counts[candidate[0]], candidate[0] == self._first.upstream

    def _on_frame(self, number: int, history: HistoryCollector, frame: Frame) -> None:
        if self.done.is_set() or not isinstance(frame, FlashblockFrame):
            return
        if history.add(event_from_frame(number, frame)):
            self._on_found(history.arrivals)
            self._close_link()
            self.done.set()
        elif history.failed:
            self._without_history.add(number)
            self._try_next_upstream()

    def _close_link(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        link, self._link, self._timer = self._link, None, None
        if link is not None:
            self._tasks.spawn(link.close())
