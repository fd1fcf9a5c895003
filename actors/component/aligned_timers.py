"""Alignment of periodic timers, so that an idle process wakes up once for all of them."""

import asyncio

ALIGNMENT_MARGIN_S = 0.001  # a timer that fires slightly early must not fire again for the same multiple


def aligned_delay_s(period_s: float) -> float:
    """Return the time until the event loop's clock next reaches a multiple of `period_s`."""
    return period_s - (asyncio.get_running_loop().time() + ALIGNMENT_MARGIN_S) % period_s + ALIGNMENT_MARGIN_S
