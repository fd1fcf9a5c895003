"""Decide whether a component may change process-wide state, such as the garbage collector's settings."""

import time

from flashblocks.actors.links.platform import Platform


def is_simulated(platform: Platform) -> bool:
    """Return whether the component runs on a virtual clock, in a Python process that it shares with others."""
    return platform.monotonic is not time.monotonic
