"""Background tasks of an actor: begun at any time, ended together, and a bug of ours in one of them ends the actor."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class Tasks:
    """Like a TaskGroup, but callbacks may begin tasks at any moment, also when everything is about to end."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._error: BaseException | None = None
        self._failed = asyncio.Event()
        self._closed = False

    def spawn(self, coroutine: Coroutine[Any, Any, Any], name: str | None = None) -> asyncio.Task[Any] | None:
        """Run `coroutine` in a task; None, and nothing is run, once the actor is ending."""
        if self._closed:
            coroutine.close()
            return None
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def fail(self, failure: BaseException) -> None:
        """End the actor for a bug that came out of a callback: whoever called that would only log it, or not even."""
        asyncio.get_running_loop().call_exception_handler({"message": "our own bug", "exception": failure})
        if self._error is None:
            self._error = failure
            self._failed.set()

    async def wait(self) -> None:
        """Wait for ever; raise the first bug of a task or callback, if there is one."""
        await self._failed.wait()
        assert self._error is not None
        raise self._error

    async def close(self) -> None:
        """Cancel what is under way and wait for it; nothing begins any more. Idempotent."""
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
