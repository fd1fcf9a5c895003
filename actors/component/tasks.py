"""Background tasks of an actor: spawned at any time and cancelled together. A failing task stops the actor."""

import asyncio
from collections.abc import Coroutine
from typing import Any


class Tasks:
    """A set of background tasks. Unlike `asyncio.TaskGroup`, it allows spawning at any time, even during shutdown."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._error: BaseException | None = None
        self._failed = asyncio.Event()
        self._closed = False

    def spawn(self, coroutine: Coroutine[Any, Any, Any], name: str | None = None) -> asyncio.Task[Any] | None:
        """Run `coroutine` in a new task and return the task. After `close`, discard the coroutine and return None."""
        if self._closed:
            coroutine.close()
            return None
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def fail(self, failure: BaseException) -> None:
        """Log an exception from a callback and make `wait` raise it; the callback's caller would at most log it."""
        asyncio.get_running_loop().call_exception_handler(
            {"message": "unhandled exception in a background task or callback", "exception": failure}
        )
        if self._error is None:
            self._error = failure
            self._failed.set()

    async def wait(self) -> None:
        """Wait until a task or callback fails, and raise the first such exception."""
        await self._failed.wait()
        assert self._error is not None
        raise self._error

    async def close(self) -> None:
        """Cancel all tasks, wait for them to finish, and prevent new ones. Idempotent."""
        self._closed = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._closed:
            self.fail(error)
