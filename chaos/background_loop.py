"""An event loop in its own thread, on which faults and waits run while the caller's code blocks."""

import asyncio
import contextlib
import threading
from collections.abc import Coroutine, Iterator
from typing import Any

from flashblocks.actors.component.real_time import RealTimeLoop

STOP_S_MAX = 60.0


class BackgroundLoop:
    """Runs coroutines for synchronous callers. The thread starts on construction and ends with `close`."""

    def __init__(self) -> None:
        self._loop = RealTimeLoop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._serve, name="flashblocks-chaos", daemon=True)
        self._thread.start()

    def time(self) -> float:
        """Return what `real_time.monotonic` returns to a coroutine on this loop."""
        return self._loop.time()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result. Ctrl-C in the calling thread cancels the coroutine."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()

    @contextlib.contextmanager
    def running(self, coroutine: Coroutine[Any, Any, None]) -> Iterator[None]:
        """Run a coroutine in the background, and cancel it at the end of the block."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            yield
        finally:
            future.cancel()

    def close(self) -> None:
        """Cancel the remaining tasks and wait for the thread to end."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(STOP_S_MAX)

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closing.wait())
