"""Polling for a condition that another task, thread or process makes true, with a generous timeout."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

WAIT_S_MAX = 60.0
POLL_S = 0.01


async def until(condition: Callable[[], Any], what: str = "condition", *, wait_s_max: float = WAIT_S_MAX) -> Any:
    """Poll `condition` and return its first truthy value; fail with `what` after `wait_s_max` seconds of loop time."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s_max
    while not (value := condition()):
        assert loop.time() < deadline, f"not true after {wait_s_max:.0f} s: {what}"
        await asyncio.sleep(POLL_S)
    return value


def wait_until(condition: Callable[[], Any], what: str = "condition", *, wait_s_max: float = WAIT_S_MAX) -> Any:
    """Poll `condition` like `until`, but blocking, for code without an event loop."""
    deadline = time.monotonic() + wait_s_max
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not true after {wait_s_max:.0f} s: {what}"
        time.sleep(POLL_S)
    return value
