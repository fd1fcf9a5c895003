"""Batching of an rpc-node's transactions, on the virtual clock."""

import asyncio
from collections import Counter

import pytest

from flashblocks.actors.rpc_node.send_pacer import EXTENSION_S, RELEASED_AT_ONCE_MAX, WINDOW_S_MAX, SendPacer
from tests.support.virtual_clock import World, on_virtual_clock


@on_virtual_clock
async def test_transactions_do_not_wait_at_200_a_second(world: World) -> None:
    pacer = SendPacer()
    for _ in range(20):
        arrived_at = world.time()
        await pacer.wait()
        assert world.time() == arrived_at
        await asyncio.sleep(0.005)


@on_virtual_clock
async def test_450_transactions_a_second_pass_in_order_and_in_batches(world: World) -> None:
    pacer = SendPacer()
    passed: list[tuple[float, float]] = []

    async def send(after_s: float) -> None:
        await asyncio.sleep(after_s)
        arrived_at = world.time()
        await pacer.wait()
        passed.append((arrived_at, world.time()))

    await asyncio.gather(*(send(number / 450) for number in range(200)))
    assert passed == sorted(passed)
    assert max(at - arrived_at for arrived_at, at in passed) <= WINDOW_S_MAX + EXTENSION_S + 0.001
    assert len(Counter(round(at, 3) for _, at in passed)) < 200 / 4


@pytest.mark.parametrize(("clients", "round_s"), [(1, 0.01), (2, 0.02), (20, WINDOW_S_MAX)])
@on_virtual_clock
async def test_clients_that_wait_for_responses_get_no_extension(world: World, clients: int, round_s: float) -> None:
    pacer = SendPacer()

    async def send_in_turn() -> None:
        for _ in range(20):
            await pacer.wait()
            await asyncio.sleep(0.004)

    started_at = world.time()
    await asyncio.gather(*(send_in_turn() for _ in range(clients)))
    assert world.time() - started_at <= 20 * round_s


@on_virtual_clock
async def test_other_tasks_run_within_a_large_batch(world: World) -> None:
    pacer = SendPacer()
    passed: list[int] = []

    async def send(number: int) -> None:
        await pacer.wait()
        passed.append(number)
        if number == 1:
            await asyncio.sleep(0)
            assert len(passed) <= 1 + 2 * RELEASED_AT_ONCE_MAX

    await asyncio.gather(*map(send, range(1_000)))
    assert passed == list(range(1_000))


@on_virtual_clock
async def test_cancelled_call_does_not_affect_the_others(world: World) -> None:
    pacer = SendPacer()
    calls = [asyncio.create_task(pacer.wait()) for _ in range(3)]
    await asyncio.sleep(0.001)
    calls[1].cancel()
    await asyncio.sleep(WINDOW_S_MAX)
    assert [(call.done(), call.cancelled()) for call in calls] == [(True, False), (True, True), (True, False)]
