"""The state and identity of a process, and its exit with or without pidfd support in the kernel."""

import asyncio
import os
import signal
import subprocess

import pytest

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.component import processes
from flashblocks.actors.component.processes import (
    is_alive,
    is_stalled,
    read_parent_pid,
    wait_for_exit,
)


@pytest.mark.parametrize("has_pidfd", [True, False])
async def test_detects_process_exit_with_and_without_pidfd(has_pidfd: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    if has_pidfd:
        monkeypatch.setattr(processes, "EXIT_POLL_S", 600)
    else:
        monkeypatch.setattr(processes, "SYS_PIDFD_OPEN", -1)
    with subprocess.Popen(["sleep", "600"]) as process:  # noqa: ASYNC220
        waiting = asyncio.create_task(wait_for_exit(process.pid))
        assert not (await asyncio.wait([waiting], timeout=0.3))[0]
        process.kill()  # not reaped yet, so it is a zombie
        await asyncio.wait_for(waiting, 10)
    await asyncio.wait_for(wait_for_exit(process.pid), 10)


def test_process_keeps_its_identity_from_running_to_stopped_to_zombie() -> None:
    with subprocess.Popen(["sleep", "600"]) as process:
        pid = process.pid
        identity = identify_process(pid)
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        stopped = is_alive(pid), is_stalled(pid), read_parent_pid(pid)
        process.kill()
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert stopped == (True, True, os.getpid())
        assert (is_alive(pid), is_stalled(pid), identify_process(pid)) == (False, False, identity)
    assert identify_process(pid) != identity
    assert read_parent_pid(pid) == 0


@pytest.mark.parametrize("pid", [-1, 0, 2**22 + 1, 2**64])
def test_impossible_pid_is_not_alive(pid: int) -> None:
    assert not is_alive(pid)
