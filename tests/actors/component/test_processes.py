"""The supervisor detects process exits with or without pidfd support in Python and the kernel."""

import asyncio
import os
import subprocess

import pytest

from flashblocks.actors.component.processes import wait_for_exit


def raise_enosys(_: int) -> int:
    raise OSError(38, "Function not implemented")


@pytest.mark.parametrize("has", ["pidfd", "no function", "no system call"])
async def test_detects_process_exit_with_and_without_pidfd(has: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if has == "no function":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    elif has == "no system call":
        monkeypatch.setattr(os, "pidfd_open", raise_enosys, raising=False)
    with subprocess.Popen(["sleep", "600"]) as process:  # noqa: ASYNC220
        waiting = asyncio.create_task(wait_for_exit(process.pid))
        assert not (await asyncio.wait([waiting], timeout=0.3))[0]
        process.kill()  # not reaped yet, so it is a zombie
        await asyncio.wait_for(waiting, 10)
    await asyncio.wait_for(wait_for_exit(process.pid), 10)
