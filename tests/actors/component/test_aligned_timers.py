import asyncio

import pytest

from flashblocks.actors.component.aligned_timers import aligned_delay_s
from tests.support.virtual_clock import on_virtual_clock


@on_virtual_clock
async def test_aligned_timers_fire_together_and_once_per_period(world):
    loop = asyncio.get_running_loop()

    async def wake_times(start_after_s: float) -> list[float]:
        await asyncio.sleep(start_after_s)
        times = []
        for _ in range(3):
            await asyncio.sleep(aligned_delay_s(0.5))
            times.append(loop.time() - started_at)
        return times

    started_at = loop.time()
    for times in await asyncio.gather(wake_times(0.1), wake_times(0.37)):
        assert times == pytest.approx([0.5, 1.0, 1.5])
