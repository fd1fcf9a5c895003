import asyncio

import pytest

from flashblocks.chaos.simulation import kernel
from flashblocks.chaos.simulation.kernel import Killed, Livelock, Process, VirtualClock


@pytest.fixture
def clock():
    return VirtualClock(1)


@pytest.fixture
def process(clock):
    return Process(clock, "one", "host")


def test_events_run_in_time_order_then_scheduling_order(clock, process):
    seen = []
    for name, at in (("late", 2.0), ("first", 1.0), ("second", 1.0)):
        clock.at(at, process, lambda name=name: seen.append((clock.now, name)))
    clock.run(1.5)
    assert seen == [(1.0, "first"), (1.0, "second")]
    assert clock.now == 1.5
    clock.run(3.0)
    assert seen[-1] == (2.0, "late")


def test_dead_process_drops_events_and_paused_process_defers_them(clock, process):
    seen = []
    other = Process(clock, "two", "host")
    for second in (1, 2, 3):
        clock.at(second, process, seen.append, second)
        clock.at(second, other, seen.append, -second)
    other.kill()
    process.pause()
    clock.run(2.5)
    assert seen == []
    process.wake()
    clock.run(5.0)
    assert seen == [1, 2, 3]


def test_a_slow_process_falls_behind_and_keeps_its_order(clock, process):
    seen = []
    process.slow_s = 1.0
    for number in range(5):
        clock.at(0.1 * number, process, lambda number=number: seen.append((number, clock.now)))
    clock.run(20.0)
    assert [number for number, _ in seen] == [0, 1, 2, 3, 4]
    assert seen[-1][1] > 0.4


def test_coroutine_sleeps_in_virtual_time(clock, process):
    async def work():
        await asyncio.sleep(1.5)
        return clock.now

    task = process.spawn(work())
    clock.run(1.0)
    assert not task.done()
    clock.run(2.0)
    assert task.result() == 1.5


def test_coroutine_exception_ends_the_run(clock, process):
    async def work():
        await asyncio.sleep(1.0)
        raise ValueError("our bug")

    process.spawn(work())
    with pytest.raises(ValueError, match="our bug"):
        clock.run(2.0)


def test_cancelled_or_killed_coroutine_runs_cleanup_and_stops(clock, process):
    seen = []

    async def work(name):
        try:
            await asyncio.sleep(1.0)
            seen.append("never")
        finally:
            seen.append(name)

    task = process.spawn(work("cancelled"))
    process.spawn(work("killed"))
    clock.run(0.5)
    clock.at(0.5, process, task.cancel)
    clock.run(0.6)
    assert seen == ["cancelled"] and task.cancelled()
    process.kill()
    clock.run(5.0)
    assert seen == ["cancelled", "killed"]


def test_process_can_kill_itself(clock, process):
    seen = []

    async def work():
        await asyncio.sleep(1.0)
        seen.append("before")
        process.kill()
        raise Killed

    process.spawn(work())
    process.after(2.0, seen.append, "after")
    clock.run(5.0)
    assert seen == ["before"]


def test_asyncio_locks_and_timeouts_use_virtual_time(clock, process):
    lock = asyncio.Lock()
    seen = []

    async def work(name, timeout_s):
        try:
            async with asyncio.timeout(timeout_s), lock:
                await asyncio.sleep(1.0)
                seen.append((name, clock.now))
        except TimeoutError:
            seen.append((f"{name} timed out", clock.now))

    for name, timeout_s in (("a", 5.0), ("b", 0.5), ("c", 5.0)):
        process.spawn(work(name, timeout_s))
    clock.run(5.0)
    assert seen == [("b timed out", 0.5), ("a", 1.0), ("c", 2.0)]


def test_child_tasks_and_timers_die_with_their_process(clock, process):
    seen = []
    other = Process(clock, "two", "host")

    async def late(name):
        await asyncio.sleep(2.0)
        seen.append(name)

    async def work(name):
        asyncio.get_running_loop().create_task(late(name))
        asyncio.get_running_loop().call_later(2.0, seen.append, f"{name}'s timer")

    process.spawn(work("one"))
    other.spawn(work("two"))
    clock.run(1.0)
    process.kill()
    clock.run(5.0)
    assert sorted(seen) == ["two", "two's timer"]


def test_detects_livelock(clock, process, monkeypatch):
    monkeypatch.setattr(kernel, "EVENTS_MAX", 1000)

    def again():
        process.after(0.0, again)

    again()
    with pytest.raises(Livelock):
        clock.run(1.0)
