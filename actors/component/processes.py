"""Whether another process on this machine is running, and a wait for its exit."""

from __future__ import annotations

import asyncio
import os

EXIT_POLL_S = 0.1
# The fields of /proc/PID/stat, counted after the program's name
STATE_FIELD = 0
PARENT_FIELD = 1
START_TIME_FIELD = 19


async def wait_for_exit(pid: int) -> None:
    """Wait until process *pid* has exited, using a pidfd if available and polling otherwise."""
    try:
        descriptor = os.pidfd_open(pid)
    except ProcessLookupError:
        return
    except (AttributeError, OSError):  # Python built for older kernels (such as conda-forge's), or a kernel before 5.3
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
    return _read_state(pid) not in (b"Z", b"X")


def is_stalled(pid: int) -> bool:
    """Return whether a process is stopped by a signal or a debugger, or is in an uninterruptible wait."""
    return _read_state(pid) in (b"T", b"t", b"D")


def identify_process(pid: int) -> str:
    """Return "PID:START_TIME", which differs from that of a later process with the same pid."""
    return f"{pid}:{_read_stat(pid, START_TIME_FIELD).decode()}"


def read_parent_pid(pid: int) -> int:
    """Return the pid of a process's parent, or 0 if there is none."""
    return int(_read_stat(pid, PARENT_FIELD) or 0)


def _read_state(pid: int) -> bytes:
    return _read_stat(pid, STATE_FIELD) or b"X"


def _read_stat(pid: int, field: int) -> bytes:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[field]
    except OSError:
        return b""
