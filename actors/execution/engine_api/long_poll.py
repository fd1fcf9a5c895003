"""Long polling for work that may outlast a timeout: the caller repeats its request until the result is ready."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

POLL_WAIT_S_MAX = 0.4  # our callers time out after one second
RESULT_TTL_S = 5.0  # how long an unclaimed result is kept


class LongPollTasks[T]:
    """Running tasks by key. Polling a key again joins its running task or returns its result."""

    def __init__(self) -> None:
        self._tasks: dict[object, asyncio.Task[T]] = {}

    async def poll(self, key: object, start: Callable[[], Coroutine[Any, Any, T]]) -> T | None:
        """Start the task for `key` if needed, and return its result, or None if it is still running.

        Re-raises the task's exception.
        """
        task = self._tasks.get(key)
        if task is None:
            task = self._tasks[key] = asyncio.create_task(start())
        done, _ = await asyncio.wait((task,), timeout=POLL_WAIT_S_MAX)
        if not done:
            task.add_done_callback(
                lambda _: asyncio.get_running_loop().call_later(RESULT_TTL_S, self._remove, key, task)
            )
            return None
        self._remove(key, task)
        return task.result()

    def _remove(self, key: object, task: asyncio.Task[T]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
            if not task.cancelled():
                task.exception()  # mark it as retrieved: no caller may have polled again
