"""The stalls of `--stalls` are frequent in short tests, few in long ones, and reproducible."""

import asyncio

import pytest

from tests import stalls


@pytest.fixture
def sleeps(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    durations: list[float] = []
    monkeypatch.setattr(stalls, "sleep", durations.append)
    return durations


def run_callbacks(seed: str, count: int, loop_class: type = asyncio.SelectorEventLoop) -> list[str]:
    """Run `count` callbacks and return the stalls without their start times."""
    injector = stalls.Stalls(seed)
    with asyncio.Runner(loop_factory=loop_class) as runner, stalls.injected(injector):
        for _ in range(count):
            runner.get_loop().call_soon(int)
        runner.run(asyncio.sleep(0))
    return [line.partition(": ")[2] for line in injector.history]


def test_seed_determines_stalls(sleeps: list[float]) -> None:
    assert run_callbacks("1", 500) == run_callbacks("1", 500) != run_callbacks("2", 500)
    assert 0 < max(sleeps) <= stalls.STALL_S_MAX


def test_short_tests_stall_and_long_tests_end(sleeps: list[float]) -> None:
    assert all(run_callbacks(str(seed), 50) for seed in range(10))
    assert 5 < len(run_callbacks("1", 20_000)) < 30


def test_loop_with_its_own_clock_is_not_stalled(sleeps: list[float]) -> None:
    class FrozenLoop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return 0.0

    assert run_callbacks("1", 500, FrozenLoop) == []
