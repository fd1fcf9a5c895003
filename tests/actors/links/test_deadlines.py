"""Each future has its own deadline, although all share one timer."""

import asyncio

import pytest

from flashblocks.actors.links.deadlines import Deadlines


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
