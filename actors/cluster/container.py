"""Tells whether a command runs in the project's container, where some of the usual advice does not work."""

from __future__ import annotations

import os

CONTAINER_VARIABLE = "FLASHBLOCKS_CONTAINER"  # set by the Dockerfile, and by an `up` that starts as PID 1


def is_in_container() -> bool:
    """Return whether this process runs in a container that exists for this project."""
    return bool(os.environ.get(CONTAINER_VARIABLE))
