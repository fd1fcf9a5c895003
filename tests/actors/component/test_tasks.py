import asyncio

import pytest

from flashblocks.actors.component.tasks import Tasks


async def test_wait_raises_task_exception() -> None:
    tasks = Tasks()

    async def buggy() -> None:
        raise ZeroDivisionError("ours")

    tasks.spawn(buggy(), "buggy")
    with pytest.raises(ZeroDivisionError, match="ours"):
        await tasks.wait()
    await tasks.close()


async def test_finished_or_cancelled_task_is_not_a_failure() -> None:
    tasks = Tasks()

    async def short() -> int:
        return 1

    task = tasks.spawn(short(), "short")
    other = tasks.spawn(asyncio.sleep(60), "other")
    assert task is not None and other is not None
    other.cancel()
    waiting = asyncio.create_task(tasks.wait())
    await asyncio.gather(task, other, return_exceptions=True)
    await asyncio.sleep(0)
    assert not waiting.done()
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    await tasks.close()


async def test_close_cancels_tasks_and_prevents_new_ones() -> None:
    tasks = Tasks()
    ended = []

    async def long() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append("long")

    tasks.spawn(long(), "long")
    await asyncio.sleep(0)
    await tasks.close()
    await tasks.close()
    assert ended == ["long"]
    assert tasks.spawn(long(), "late") is None
    assert ended == ["long"]


async def test_wait_raises_the_first_reported_failure() -> None:
    tasks = Tasks()
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: logged.append(context["exception"]))
    bugs = [ZeroDivisionError("first"), KeyError("second")]
    for bug in bugs:
        tasks.fail(bug)
    assert logged == bugs
    for _ in range(2):
        with pytest.raises(ZeroDivisionError, match="first"):
            await tasks.wait()
