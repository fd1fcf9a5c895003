"""Spreads a burst of reads over iterations of the event loop, so that other requests are served in between."""

import asyncio

PACED_PREFIXES = (
    "debug_",
    "eth_feeHistory",
    "eth_getBlock",
    "eth_getFilter",
    "eth_getHeader",
    "eth_getLogs",
    "eth_getRaw",
    "eth_getTransactionBy",
    "eth_getTransactionReceipt",
    "trace_",
    "txpool_",
)
"""The reads that may load or decode a whole block on the event loop."""
SLICE_S = 0.020
PAUSE_ITERATIONS = 8  # enough to accept a connection, read its request, and answer it


class ReadPacer:
    """Lets reads start during the first `SLICE_S` of their work in an iteration of the event loop.

    After a longer slice, they pause for `PAUSE_ITERATIONS`, but at most for as long as that slice took.
    """

    def __init__(self) -> None:
        self._began_at: float | None = None

    async def wait(self) -> None:
        """Wait until a read may start."""
        loop = asyncio.get_running_loop()
        while self._began_at is not None and loop.time() > self._began_at + SLICE_S:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if self._began_at is None:
            self._began_at = loop.time()
            loop.call_soon(self._end_slice, loop, self._began_at)

    def _end_slice(self, loop: asyncio.AbstractEventLoop, began_at: float) -> None:
        now = loop.time()
        self._pause(loop, PAUSE_ITERATIONS if now > began_at + SLICE_S else 0, now + (now - began_at))

    def _pause(self, loop: asyncio.AbstractEventLoop, iterations: int, until: float) -> None:
        if iterations and loop.time() < until:
            loop.call_soon(self._pause, loop, iterations - 1, until)
        else:
            self._began_at = None
