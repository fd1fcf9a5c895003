"""The host's clocks, for code that runs in the process of a user's test. Import this module as `time`.

A test may replace the functions of `time` with mocks, freezegun also replaces every module's reference to them, and
time-machine changes the functions themselves. These clocks call the C library instead.
"""

import asyncio
import ctypes
import threading
import time as standard_time
from collections.abc import Coroutine
from functools import cache
from typing import Any

HEARTBEAT_S = 0.1
STEP_S_MAX = 0.25
"""The most that a `RealTimeLoop`'s clock advances between two readings. The rest of a longer step was a stall."""


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop on the host's clock, less the time for which the loop could not run.

    A timeout therefore does not blame a peer for a call that kept the GIL, or for a SIGSTOP of this process.
    """

    def __init__(self) -> None:
        self._last_reading = (host_monotonic(), 0.0)  # with the length of all stalls until then
        super().__init__()
        self._beat()

    def time(self) -> float:
        """Return the loop's time in seconds."""
        read_at, stalled_s = self._last_reading
        now = host_monotonic()
        stalled_s += max(0.0, now - read_at - STEP_S_MAX)
        self._last_reading = (now, stalled_s)
        return now - stalled_s

    def _beat(self) -> None:
        """Read the clock regularly, so that an idle loop does not look stalled."""
        self.call_later(HEARTBEAT_S, self._beat)


def time() -> float:
    """Return the Unix time."""
    return _read(standard_time.CLOCK_REALTIME)


def host_monotonic() -> float:
    """Return the monotonic time that all processes of this host share."""
    return _read(standard_time.CLOCK_MONOTONIC)


def monotonic() -> float:
    """Return the time for deadlines: that of the running `RealTimeLoop`, or else `host_monotonic`."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return host_monotonic()
    return loop.time() if isinstance(loop, RealTimeLoop) else host_monotonic()


def sleep(seconds: float) -> None:
    """Block the calling thread."""
    threading.Event().wait(seconds)


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine as `asyncio.run` does, on a `RealTimeLoop`."""
    with asyncio.Runner(loop_factory=RealTimeLoop) as runner:
        return runner.run(coroutine)


def _read(clock: int) -> float:
    value = _Timespec()
    _c_library().clock_gettime(clock, ctypes.byref(value))
    return float(value.seconds + value.nanoseconds / 1e9)


@cache
def _c_library() -> ctypes.PyDLL:
    return ctypes.PyDLL(None)  # unlike CDLL, it keeps the GIL, which a busy thread would be slow to give back
