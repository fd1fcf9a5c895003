"""Whether another process on this machine is running, and a wait for its exit."""

from __future__ import annotations

import asyncio
import os

EXIT_POLL_S = 0.1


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


def _read_state(pid: int) -> bytes:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0]
    except OSError:
        return b"X"
