"""A forked process for code that is expected to crash or exit."""

import os
import traceback


def in_child(function):
    """Run a function in a forked process. Return its exit code, which is negative after a signal."""
    if (pid := os.fork()) == 0:
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
