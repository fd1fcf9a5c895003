"""Signal handling for a command that runs as PID 1, as in a container."""

from __future__ import annotations

import os
import signal
import sys

from flashblocks.cli.output import print_notice

INIT_PID = 1
STOP_S_MAX = 4.0


def exit_on_sigterm() -> None:
    """Restore the default effect of SIGTERM, which the kernel does not deliver to a PID 1 that has no handler."""
    if os.getpid() == INIT_PID:
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))


def limit_shutdown_time(status: int) -> None:
    """Exit with *status* within `STOP_S_MAX`. The kernel then kills the other processes; a stored chain survives."""

    def give_up(*_: object) -> None:
        print_notice(f"killing the processes that did not stop within {STOP_S_MAX:.0f} s")
        os._exit(status)

    if os.getpid() == INIT_PID:
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, STOP_S_MAX)
