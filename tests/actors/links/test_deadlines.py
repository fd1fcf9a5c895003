"""Each future has its own deadline, although all share one timer."""

import asyncio

import pytest

from flashblocks.actors.links.deadlines import Deadlines
from tests.support.virtual_clock import on_virtual_clock


async def test_short_deadline_expires_before_an_earlier_long_one():
    loop = asyncio.get_running_loop()
    deadlines = Deadlines()
    slow = loop.create_future()
    waiting = asyncio.create_task(deadlines.wait(slow, loop.time() + 1_000))
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        await deadlines.wait(loop.create_future(), loop.time() + 0.01)
    slow.set_result("in time")
    assert await waiting == "in time"


async def test_timer_of_completed_future_does_not_affect_later_deadlines():
    loop = asyncio.get_running_loop()
    deadlines = Deadlines()
    quick = loop.create_future()
    due = loop.time() + 0.05
    quick.set_result(1)
    await deadlines.wait(quick, loop.time() + 0.01)
    with pytest.raises(TimeoutError):
        await deadlines.wait(loop.create_future(), due)
    assert loop.time() >= due


@pytest.mark.parametrize(("stalls", "extension_s"), [(1, 0.0), (2, 3.0)])
def test_deadline_is_extended_only_if_the_timer_is_late_twice(stalls, extension_s):
    class Loop(asyncio.SelectorEventLoop):
        now = 0.0

        def time(self):
            return self.now

    async def expires_after(seconds, waiting):
        loop.now += seconds
        for _ in range(5):
            await asyncio.sleep(0)
        return waiting.done() and isinstance(waiting.exception(), TimeoutError)

    async def scenario():
        deadlines = Deadlines()
        for _ in range(stalls):
            waiting = asyncio.create_task(deadlines.wait(loop.create_future(), loop.time() + 1))
            await asyncio.sleep(0)
            has_expired = await expires_after(1.1, waiting)
        assert has_expired == (not extension_s)
        if extension_s:
            assert not await expires_after(extension_s - 0.2, waiting)
            assert await expires_after(0.101, waiting)

    loop = Loop()
    try:
        loop.run_until_complete(scenario())
    finally:
        loop.close()


@on_virtual_clock
async def test_only_a_pending_future_costs_a_wake_up_of_its_own(monkeypatch):
    loop = asyncio.get_running_loop()
    scans = []
    scan = Deadlines._expire_overdue
    monkeypatch.setattr(Deadlines, "_expire_overdue", lambda *each: (scans.append(loop.time()), scan(*each)))
    aligned = loop.time() // 1 + 2
    answered = loop.create_future()
    answered.set_result(None)
    await Deadlines().wait(answered, aligned + 0.1)
    with pytest.raises(TimeoutError):
        await Deadlines().wait(loop.create_future(), aligned + 0.3)
    assert [at - aligned for at in scans] == pytest.approx([0, 0, 0.3], abs=0.002)
