"""One-time fetch, after startup, of the blocks before the proxy's first delivered flashblock.

With this history, a subscriber that resumes with `?from=` is unaffected by a proxy restart.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.websocket_proxy.conversion import event_from_frame
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.history import HistoryCollector
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.flashblock import is_single_flashblock_body
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.keys import Secret


class HistoryFetcher:
    """Requests the history from one upstream after another on a separate link. Calls `on_found` at most once."""

    def __init__(
        self,
        *,
        blocks: int,
        wait_s: float,
        timeout_s: float,
        tasks: Tasks,
        frame_client: Callable[..., FrameClient],
        upstreams: Callable[[], list[tuple[int, str]]],
        on_found: Callable[[list[FlashblockEvent]], None],
        own_secret: Secret | None = None,
    ) -> None:
        """Configure the fetch.

        `blocks` is the number of blocks to fetch. `wait_s` is the timeout per upstream, and `timeout_s` the overall
        one; both start again whenever a replay makes progress. `upstreams()` returns the currently available upstreams
        as (number, URL).
        """
        self.done = asyncio.Event()
        self._own_secret = own_secret
        self._blocks = blocks
        self._wait_s = wait_s
        self._timeout_s = timeout_s
        self._deadline = 0.0
        self._tasks = tasks
        self._frame_client = frame_client
        self._on_found = on_found
        self._first: FlashblockEvent | None = None
        self._upstreams = upstreams
        self._request_counts: Counter[int] = Counter()
        self._without_history: set[int] = set()
        self._link: FrameClient | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, first: FlashblockEvent) -> None:
        """Start fetching the flashblocks before `first`."""
        self._first = first
        if isinstance(first.item, FlashblockFrame) and is_single_flashblock_body(first.item.body):
            self._blocks *= BLOCKS_IN_TWO_SECONDS
        self._deadline = asyncio.get_running_loop().time() + self._timeout_s
        self._try_next_upstream()

    def reaches_back_to(self, position: tuple[int, int]) -> bool:
        """Return whether the history that is being fetched starts at or before this position."""
        return self._first is not None and HistoryCollector.start_before(self._first, self._blocks) <= position

    def on_rewind(self, number: int) -> None:
        """Stop fetching if a rewind to block `number` has discarded the flashblock to which the history leads."""
        if self._first is not None and number < self._first.number:
            self.close()

    def close(self) -> None:
        """Stop fetching. Idempotent."""
        self.done.set()
        self._close_link()

    def _try_next_upstream(self) -> None:
        self._close_link()
        loop = asyncio.get_running_loop()
        if self._first is None or loop.time() >= self._deadline:
            self.done.set()
            return
        connected = self._upstreams()
        usable = [upstream for upstream in connected if upstream[0] not in self._without_history]
        if connected and not usable:
            self.done.set()  # no upstream has the history
            return
        self._timer = loop.call_later(self._wait_s, self._try_next_upstream)
        if not usable:
            return  # no upstream is connected right now
        number, url = min(usable, key=self._upstream_rank)
        self._request_counts[number] += 1
        history = HistoryCollector(self._first, self._blocks)
        start = history.start
        on_frame = partial(self._on_frame, number, history)
        self._link = self._frame_client(
            url,
            on_frame,
            on_progress=self._restart_timeouts,
            start=lambda: start,
            tasks=self._tasks,
            secret=self._own_secret,
        )
        self._tasks.spawn(self._link.start())

    def _restart_timeouts(self) -> None:
        if self._timer is not None:
            loop = asyncio.get_running_loop()
            self._deadline = loop.time() + self._timeout_s
            self._timer.cancel()
            self._timer = loop.call_later(self._wait_s, self._try_next_upstream)

    def _upstream_rank(self, upstream: tuple[int, str]) -> tuple[int, bool]:
        # Rotate through the upstreams, and prefer a follower to the busy leader, which sent the first flashblock.
        assert self._first is not None
        return self._request_counts[upstream[0]], upstream[0] == self._first.upstream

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
        link = self._link
        self._link = None
        self._timer = None
        if link is not None:
            self._tasks.spawn(link.close())
