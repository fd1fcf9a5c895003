"""Access to a disk that may hang, with a time limit.

A thread is not enough: while one waits in the kernel for a frozen file system, its process cannot even exit.
"""

import os
import signal
import warnings
from collections.abc import Callable
from multiprocessing import Pipe

from flashblocks.actors.cluster.reaper import identify_process, signal_process

RESPONSE_S_MAX = 5.0


class DiskGuard:
    """Runs functions in child processes, until one of them has taken too long."""

    def __init__(self, timeout_s: float = RESPONSE_S_MAX) -> None:
        self.timeout_s = timeout_s
        self.has_timed_out = False

    def call[T](self, function: Callable[[], T], fallback: Callable[[], T]) -> T:
        """Return the result of *function* or, if the disk hangs, that of *fallback*, which must not use the disk."""
        if self.has_timed_out:
            return fallback()
        receiver, sender = Pipe(duplex=False)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about threads, which are idle
            pid = os.fork()
        if pid == 0:
            try:
                os.closerange(0, 3)  # or whatever reads the command's output would wait for this process too
                sender.send((function(), None))
            except Exception as error:
                sender.send((None, error))
            finally:
                os._exit(0)
        sender.close()
        with receiver:
            if not receiver.poll(self.timeout_s):
                signal_process(identify_process(pid), signal.SIGKILL)
                self.has_timed_out = True
                return fallback()
            result: T
            result, raised = receiver.recv()
        os.waitpid(pid, 0)
        if raised is not None:
            raise raised
        return result
