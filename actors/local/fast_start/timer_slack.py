"""Makes the gRPC threads of a Ray worker wake less often while they have nothing to do.

They wait with timeouts of 100 ms to 1 s that no setting changes, and so wake each idle worker 30 times a second. Linux
may extend a thread's timeouts by its timer slack (see `prctl(2)`), but a message still ends the wait at once. Without
privileges, a thread's slack can be set only by itself or inherited, so the main thread has it while it starts them.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

PR_SET_TIMERSLACK = 29
PR_GET_TIMERSLACK = 30
SLACK_NS = 1_000_000_000

_prctl = ctypes.CDLL(None).prctl


def add_slack_to_ray_threads(ray: Any) -> None:
    """Patch the function that starts most of a worker's threads. A version of Ray without it only wakes more often.

    The worker's first GCS client is left out: it starts gRPC's timers, and sleeps to measure the CPU's frequency.
    """
    with suppress(AttributeError):
        worker = ray._private.worker
        worker.connect = _timer_slack()(worker.connect)


@contextmanager
def _timer_slack() -> Iterator[None]:
    before_ns = _prctl(PR_GET_TIMERSLACK, 0, 0, 0, 0)
    _prctl(PR_SET_TIMERSLACK, ctypes.c_ulong(SLACK_NS), 0, 0, 0)
    try:
        yield
    finally:
        _prctl(PR_SET_TIMERSLACK, ctypes.c_ulong(max(0, before_ns)), 0, 0, 0)  # 0 selects the thread's default
