"""The bounded queue between a component and each sink of its logs and spans.

A sink may be absent, slow, hung or full. Only the queue's own thread touches it, so the component neither waits for a
sink nor sees its errors, and one sink does not hold up another.
"""

import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum


class Sink(StrEnum):
    """The kinds of sinks, as the metric of drops labels them."""

    LOG_FILE = "log_file"
    STDOUT = "stdout"
    STDERR = "stderr"
    SPAN_FILE = "span_file"
    COLLECTOR = "collector"


dropped = dict.fromkeys(Sink, 0)
"""How many lines or spans this process has dropped."""


class SinkQueue[T]:
    """Passes items to `deliver` in batches, on a thread that starts with the first item and sleeps while there is none.

    A full queue drops its oldest items. A batch is dropped if `deliver` raises. `capacity` and `batch_max` are in the
    unit of `size_of`. A batch that is not full waits for at most `delay_s`.
    """

    def __init__(
        self,
        sink: Sink,
        deliver: Callable[[list[T]], None],
        *,
        capacity: int,
        batch_max: int,
        delay_s: float = 0.0,
        size_of: Callable[[T], int] = lambda _: 1,
    ) -> None:
        self._sink = sink
        self._deliver = deliver
        self._capacity = capacity
        self._batch_max = batch_max
        self._delay_s = min(delay_s, threading.TIMEOUT_MAX)
        self._size_of = size_of
        self._lock = threading.RLock()  # reentrant, because a finalizer or a signal handler may log at any point
        self._changed = threading.Condition(self._lock)
        self._items = deque[T]()
        self._size = 0
        self._added = 0  # the position of the newest item
        self._due = 0  # the items up to this position do not wait for the delay
        self._finished = 0  # the items up to this position have been delivered or dropped
        self._thread: threading.Thread | None = None
        self._is_asleep = False
        self._is_closed = False

    def put(self, item: T) -> None:
        """Enqueue an item. Never waits for the sink, and never raises."""
        if self._is_closed or sys.is_finalizing():  # the interpreter may have stopped the thread inside the lock
            return
        with self._lock:
            self._items.append(item)
            self._added += 1
            self._size += self._size_of(item)
            while self._size > self._capacity and len(self._items) > 1:
                self._pop()
                dropped[self._sink] += 1
            if self._thread is None:
                self._start_thread()
            elif self._is_asleep or self._size >= self._batch_max:
                self._changed.notify_all()

    def flush(self, timeout_s: float = 0.0) -> None:
        """Deliver the items enqueued so far without the delay, and wait at most `timeout_s` for that."""
        with self._lock:
            due = self._due = self._added
            if self._items:
                self._changed.notify_all()
            if timeout_s > 0:
                self._changed.wait_for(lambda: self._finished >= due or self._is_closed, timeout_s)

    def close(self) -> None:
        """Drop the remaining items. The thread ends as soon as it is not waiting for the sink."""
        with self._lock:
            self._is_closed = True
            dropped[self._sink] += len(self._items)
            self._items.clear()
            self._changed.notify_all()

    def _start_thread(self) -> None:
        self._thread = threading.Thread(target=self._run, name=f"telemetry {self._sink}", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # the process is at its limit of threads; the next item tries again
            self._thread = None

    def _run(self) -> None:
        while True:
            with self._lock:
                batch = self._wait_for_batch()
                position = self._added - len(self._items)
            if not batch:
                return
            lost = len(batch)
            with suppress(Exception):
                self._deliver(batch)
                lost = 0
            with self._lock:
                dropped[self._sink] += lost
                self._finished = position
                self._changed.notify_all()

    def _wait_for_batch(self) -> list[T]:
        """Return the next batch, which is empty once the queue is closed."""
        while True:
            # The delay comes first, so that a steady trickle of items wakes the thread only once for each batch.
            if self._delay_s:
                self._changed.wait_for(self._is_batch_due, self._delay_s)
            if self._items or self._is_closed:
                break
            self._is_asleep = True
            self._changed.wait()
            self._is_asleep = False
        batch: list[T] = []
        size = 0
        while self._items and ((size := size + self._size_of(self._items[0])) <= self._batch_max or not batch):
            batch.append(self._pop())
        return batch

    def _is_batch_due(self) -> bool:
        return self._size >= self._batch_max or self._due > self._finished or self._is_closed

    def _pop(self) -> T:
        item = self._items.popleft()
        self._size -= self._size_of(item)
        return item
