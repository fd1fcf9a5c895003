"""The unanswered messages of one WebSocket client, and the limits on their number."""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class QueuedReads:
    """How many more queued reads the WebSockets of one server may have, beyond their concurrent calls."""

    free_count: int


class SessionCalls:
    """Runs a task for each message.

    A read that waits in a queue does not count as a concurrent call. Newer messages therefore reach that queue, which
    may take them first. In the socket they would wait behind reads that timed out, which a client cannot withdraw.
    """

    def __init__(self, calls_at_once_max: int, queued_reads: QueuedReads) -> None:
        self.tasks: set[asyncio.Task[None]] = set()
        self._tasks_max = calls_at_once_max
        self._queued_reads = queued_reads
        self._changed = asyncio.Event()

    def start(self, call: Coroutine[Any, Any, None]) -> None:
        """Handle a message."""
        task = asyncio.create_task(call)
        self.tasks.add(task)
        task.add_done_callback(self._on_done)

    async def wait_for_room(self) -> None:
        """Wait until another message may be read."""
        while len(self.tasks) >= self._tasks_max:
            self._changed.clear()
            await self._changed.wait()

    @contextmanager
    def queued(self) -> Iterator[None]:
        """Make room for another message for the duration of the context, if the server's limit allows it."""
        extra = min(1, self._queued_reads.free_count)
        self._queued_reads.free_count -= extra
        self._tasks_max += extra
        self._changed.set()
        try:
            yield
        finally:
            self._queued_reads.free_count += extra
            self._tasks_max -= extra

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        self._changed.set()
