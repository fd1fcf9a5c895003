"""The duties of a command that runs as PID 1, as in a container: it handles signals, and reaps orphans."""

import os
import signal
import sys

from flashblocks.actors.cluster.container import CONTAINER_VARIABLE, is_in_container
from flashblocks.cli.output import print_notice

INIT_PID = 1
STOP_S_MAX = 4.0
SI_KERNEL = 0x80


def exit_on_sigterm() -> None:
    """Restore the default effect of SIGTERM, which the kernel does not deliver to a PID 1 that has no handler."""
    if os.getpid() == INIT_PID:
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))


def continue_under_init() -> None:
    """If this is PID 1, return in a child process. PID 1 forwards signals to that child, and exits with it.

    PID 1 adopts orphans, such as those of `docker exec`. A process with children of its own cannot reap them, because
    it would take its children's exit statuses too.
    """
    if os.getpid() != INIT_PID:
        return
    from flashblocks.actors.cluster.reaper import identify_process, signal_process  # it needs Linux

    os.environ[CONTAINER_VARIABLE] = "1"
    awaited = {signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if not (child := os.fork()):
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    while True:
        received = signal.sigwaitinfo(awaited)
        is_from_terminal = (received.si_signo, received.si_code) == (signal.SIGINT, SI_KERNEL)  # the child has it too
        if received.si_signo != signal.SIGCHLD and not is_from_terminal:
            signal_process(identify_process(child), received.si_signo)
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == child:
                status = os.waitstatus_to_exitcode(exited[1])
                os._exit(status if status >= 0 else 128 - status)


def limit_shutdown_time(status: int) -> None:
    """Exit with *status* within `STOP_S_MAX`. The kernel then kills the other processes; a stored chain survives."""

    def give_up(*_: object) -> None:
        print_notice(f"killing the processes that did not stop within {STOP_S_MAX:.0f} s")
        os._exit(status)

    if os.getpid() == INIT_PID or (os.getppid() == INIT_PID and is_in_container()):
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, STOP_S_MAX)
