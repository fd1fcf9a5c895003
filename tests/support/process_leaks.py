"""The check that a test leaves no child process running."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from flashblocks.actors.cluster.reaper import descendants

LEAK_GRACE_S = 2.0


@contextmanager
def no_leaked_processes() -> Iterator[None]:
    before = _descendant_pids()
    yield
    deadline = time.monotonic() + LEAK_GRACE_S
    while left := _descendant_pids() - before:
        if time.monotonic() > deadline:
            pytest.fail(f"the test left processes behind: {sorted(_describe(pid) for pid in left)}")
        time.sleep(0.02)


def _descendant_pids() -> set[int]:
    """Return the pids of all descendants of this process."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # no children, which spares most tests a scan of /proc
        return set()
    return set(descendants(os.getpid()))


def _describe(pid: int) -> str:
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            return f"{pid} {file.read().replace(bytes(1), b' ').decode(errors='replace')[:120]}"
    except OSError:
        return str(pid)
