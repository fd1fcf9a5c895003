"""The stalls of `--stalls` are frequent in short tests, few in long ones, and reproducible."""

import asyncio
import time

import pytest

from tests.support import stalls
from tests.support.virtual_clock import World


@pytest.fixture
def sleeps(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    durations: list[float] = []
    monkeypatch.setattr(stalls, "sleep", durations.append)
    return durations


def run_callbacks(seed: str, count: int) -> list[str]:
    """Run `count` callbacks and return the stalls without their start times."""
    injector = stalls.Stalls(seed)
    with asyncio.Runner() as runner, stalls.injected(injector):
        for _ in range(count):
            runner.get_loop().call_soon(int)
        runner.run(asyncio.sleep(0))
    return [line.partition(": ")[2] for line in injector.history]


def test_seed_determines_stalls(sleeps: list[float]) -> None:
    assert run_callbacks("1", 500) == run_callbacks("1", 500) != run_callbacks("2", 500)
    assert 0 < max(sleeps) <= stalls.STALL_S_MAX


def test_short_tests_stall_and_long_tests_end(sleeps: list[float]) -> None:
    assert all(run_callbacks(str(seed), 50) for seed in range(10))
    assert stalls.DENSE_STALLS <= len(run_callbacks("1", 50_000)) < 2 * stalls.DENSE_STALLS


def test_virtual_clock_is_not_stalled(sleeps: list[float]) -> None:
    async def tick() -> None:
        for _ in range(500):
            await asyncio.sleep(0.001)

    with stalls.injected(injector := stalls.Stalls("1")):
        World().run(tick())
    assert injector.history == []


@pytest.mark.usefixtures("idle_clock")
async def test_stall_takes_no_time_on_the_idle_clock() -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    loop.call_soon(time.sleep, 0.05)
    await asyncio.sleep(0.01)
    assert loop.time() - started == pytest.approx(0.01, abs=1e-6)
