"""Tests of the event loop that does not count a stall. tests/chaos/test_mocked_clocks.py tests the clocks."""

import asyncio
import ctypes

import pytest

from flashblocks.actors.component import real_time


@pytest.mark.extended
def test_call_that_keeps_the_gil_does_not_use_up_a_timeout():
    async def stall():
        began = real_time.monotonic()
        async with asyncio.timeout(0.9):
            ctypes.PyDLL(None).sleep(1)
            await asyncio.sleep(0.001)
        return real_time.monotonic() - began

    assert real_time.run(stall()) < 0.9


def test_idle_time_counts(monkeypatch):
    monkeypatch.setattr(real_time, "HEARTBEAT_S", 0.001)
    monkeypatch.setattr(real_time, "STEP_S_MAX", 0.01)

    async def idle():
        began = real_time.monotonic()
        await asyncio.to_thread(real_time.sleep, 0.2)
        return real_time.monotonic() - began

    assert any(real_time.run(idle()) > 0.1 for _ in range(50))
