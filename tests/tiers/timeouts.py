"""A hung test fails with its stacks and its clusters' logs, and the run continues.

This replaces pytest-timeout's timer. Its method `thread` ends the run and leaves clusters running. Its method `signal`
raises an exception that ends only the current asyncio task, and neither times the teardown of a failed test.
"""

import faulthandler
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from pathlib import Path

import pytest
from pytest_timeout import Settings, is_debugging

LOG_LINES_MAX = 8
TIMEOUTS_UNTIL_EXIT = 3  # the first interrupts the test, and the second its teardown
LOGS = pytest.StashKey[str]()
STDERR = pytest.StashKey[int]()


class Timeout(pytest.fail.Exception, SystemExit):
    """A test has hung. asyncio passes a SystemExit on to the caller of the event loop."""


def read_logs() -> str:
    """Return the end of each running actor's log, whatever its run root or emulated host. Cleanup will delete it."""
    tails = []
    for descriptor in map(Path, glob("/proc/[0-9]*/fd/*")):
        with suppress(OSError):
            path = descriptor.readlink()
            if path.match("logs/*.jsonl") and (descriptor.parents[1] / "cmdline").read_bytes().startswith(b"ray::"):
                lines = descriptor.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
                tails.append("\n".join([f"==> {path} <==", *lines]))
    return "\n".join(sorted(tails))


def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.stash[STDERR] = os.dup(sys.__stderr__.fileno())  # not captured


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> bool:
    def interrupt(*_: object) -> None:
        __tracebackhide__ = True
        if is_debugging():
            faulthandler.cancel_dump_traceback_later()
            return
        faulthandler.dump_traceback(sys.__stderr__)
        item.stash.setdefault(LOGS, read_logs())
        raise Timeout(f"the test has not ended after {settings.timeout:g} s")

    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)
    # No signal handler runs during a call of native code. xdist or the tier's runner then replaces this process.
    faulthandler.dump_traceback_later(TIMEOUTS_UNTIL_EXIT * settings.timeout, exit=True, file=item.config.stash[STDERR])
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Add the logs to every failure on a cluster, because a wait of the test usually expires before its timeout."""
    report = yield
    if report.failed and (item.get_closest_marker("cluster") or item.get_closest_marker("hosts")):
        report.sections.append(("the end of each actor's log", item.stash.get(LOGS, "") or read_logs()))
    return report
