"""Whether another process on this machine is running, and a wait for its exit."""

import asyncio
import ctypes
import os
import re
import signal

import psutil

EXIT_POLL_S = 0.1
SYS_PIDFD_OPEN = 434  # on every architecture; the Pythons of uv and conda-forge lack os.pidfd_open


async def wait_for_exit(pid: int) -> None:
    """Wait until process *pid* has exited, using a pidfd if available and polling otherwise."""
    descriptor = ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:  # the process has gone, or the kernel is older than 5.3
        while is_alive(pid):  # noqa: ASYNC110
            await asyncio.sleep(EXIT_POLL_S)
        return
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(descriptor, ended.set)
    try:
        await ended.wait()
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    return _read_status(pid) not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def is_killed(pid: int) -> bool:
    """Return whether a process has exited or has got SIGKILL, after which it takes some milliseconds to exit."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            pending = re.search(rb"^ShdPnd:\s*(\w+)", file.read(), re.MULTILINE)
    except OSError:
        return True
    return bool(pending and int(pending[1], 16) & 1 << signal.SIGKILL - 1) or not is_alive(pid)


def is_stalled(pid: int) -> bool:
    """Return whether a process is stopped by a signal or a debugger, or is in an uninterruptible wait."""
    return _read_status(pid) in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP, psutil.STATUS_DISK_SLEEP)


def read_parent_pid(pid: int) -> int:
    """Return the pid of a process's parent, or 0 if there is none."""
    try:
        return int(psutil.Process(pid).ppid())
    except psutil.Error:
        return 0


def _read_status(pid: int) -> str:
    try:
        return str(psutil.Process(pid).status())
    except psutil.Error, OSError, ValueError:  # ValueError: the pid is negative
        return str(psutil.STATUS_DEAD)
