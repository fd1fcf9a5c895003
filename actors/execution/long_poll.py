"""Work that may outlast a caller's patience: it is answered that the work goes on, asks again, and hears the end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

T = TypeVar("T")

POLL_WAIT_S_MAX = 0.4  # callers of ours wait for a second
RESULT_TTL_S = 5.0  # a result that nobody has asked for again


class LongPollTasks(Generic[T]):
    """Pieces of work by key. The same key again joins the work that is under way, or hears its result."""

    def __init__(self) -> None:
        self._tasks: dict[object, asyncio.Task[T]] = {}

    async def poll(self, key: object, start: Callable[[], Coroutine[Any, Any, T]]) -> T | None:
        """The result of `begin`, or None while it is not there; raises what the work raises."""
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
                task.exception()  # nobody need have asked for it
