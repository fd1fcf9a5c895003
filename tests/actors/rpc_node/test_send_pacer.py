"""Batching of an rpc-node's transactions, on the virtual clock."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from flashblocks.actors.rpc_node.send_pacer import (
    CATCH_UP_FACTOR_MAX,
    EXTENSION_S,
    RELEASED_AT_ONCE_MAX,
    SATURATED_AFTER_S,
    WINDOW_S_MAX,
    SendPacer,
)
from tests.support.virtual_clock import World, on_virtual_clock


@on_virtual_clock
async def test_transactions_do_not_wait_at_200_a_second(world: World) -> None:
    pacer = SendPacer(partial(asyncio.sleep, 0))
    for _ in range(20):
        arrived_at = world.time()
        await pacer.wait(int)
        assert world.time() == arrived_at
        await asyncio.sleep(0.005)


@on_virtual_clock
async def test_450_transactions_a_second_pass_in_order_and_in_batches(world: World) -> None:
    pacer = SendPacer(partial(asyncio.sleep, 0))
    passed: list[tuple[float, float]] = []

    async def send(after_s: float) -> None:
        await asyncio.sleep(after_s)
        arrived_at = world.time()
        await pacer.wait(int)
        passed.append((arrived_at, world.time()))

    await asyncio.gather(*(send(number / 450) for number in range(200)))
    assert passed == sorted(passed)
    assert max(at - arrived_at for arrived_at, at in passed) <= WINDOW_S_MAX + EXTENSION_S + 0.001
    assert len(Counter(round(at, 3) for _, at in passed)) < 200 / 4


@pytest.mark.parametrize(("clients", "round_s"), [(1, 0.01), (2, 0.02), (20, WINDOW_S_MAX)])
@on_virtual_clock
async def test_clients_that_wait_for_responses_get_no_extension(world: World, clients: int, round_s: float) -> None:
    pacer = SendPacer(partial(asyncio.sleep, 0))

    async def send_in_turn() -> None:
        for _ in range(20):
            await pacer.wait(int)
            await asyncio.sleep(0.004)

    started_at = world.time()
    await asyncio.gather(*(send_in_turn() for _ in range(clients)))
    assert world.time() - started_at <= 20 * round_s


@on_virtual_clock
async def test_other_tasks_run_within_a_large_batch(world: World) -> None:
    pacer = SendPacer(partial(asyncio.sleep, 0))
    passed: list[int] = []

    async def send(number: int) -> None:
        await pacer.wait(int)
        passed.append(number)
        if number == 1:
            await asyncio.sleep(0)
            assert len(passed) <= 1 + 2 * RELEASED_AT_ONCE_MAX

    await asyncio.gather(*map(send, range(1_000)))
    assert passed == list(range(1_000))


@on_virtual_clock
async def test_cancelled_call_does_not_affect_the_others(world: World) -> None:
    pacer = SendPacer(partial(asyncio.sleep, 0))
    calls = [asyncio.create_task(pacer.wait(int)) for _ in range(3)]
    await asyncio.sleep(0.001)
    calls[1].cancel()
    await asyncio.sleep(WINDOW_S_MAX)
    assert [(call.done(), call.cancelled()) for call in calls] == [(True, False), (True, True), (True, False)]


DECODE_S = 0.002
EXECUTE_S = 0.003


class SlowNode:
    """Has the CPU time for 200 transactions a second."""

    def __init__(self, world: World, *, is_stuck: bool = False) -> None:
        self.unexecuted = self.unexecuted_max = 0
        self._world = world
        self._pacer = SendPacer(asyncio.Event().wait if is_stuck else self._execute)

    async def _execute(self) -> None:
        while self.unexecuted:
            await asyncio.sleep(EXECUTE_S)
            self.unexecuted -= 1

    async def offer(self, tips: list[int], per_s: float) -> list[tuple[int, float, float | None]]:
        """Return each send's tip, arrival and wait, which is None if it was rejected."""
        world = self._world
        started_at = world.time()

        async def send(at: float, tip: int) -> tuple[int, float, float | None]:
            await asyncio.sleep(at)
            if not await self._pacer.wait(lambda: tip):
                return tip, at, None
            world.clock.now += DECODE_S
            self.unexecuted += 1
            self.unexecuted_max = max(self.unexecuted_max, self.unexecuted)
            return tip, at, world.time() - started_at - at

        return await asyncio.gather(*(send(number / per_s, tip) for number, tip in enumerate(tips)))


@on_virtual_clock
async def test_saturated_node_keeps_up_with_the_chain_rejects_the_excess_and_serves_bids(world: World) -> None:
    node = SlowNode(world)
    sends = await node.offer(([1] * 24 + [2]) * 300, 500)
    assert node.unexecuted_max <= 2 * RELEASED_AT_ONCE_MAX
    assert all(wait_s is not None for tip, _, wait_s in sends if tip == 2)
    assert max(wait_s or 0 for _, _, wait_s in sends) < 5
    late = [wait_s for _, at, wait_s in sends if at > 10 and wait_s is not None]
    assert max(late) < 1.5
    assert 190 * 5 < len(late) < 230 * 5


@on_virtual_clock
async def test_unverified_tips_do_not_lock_out_the_others(world: World) -> None:
    sends = await SlowNode(world).offer([10**18, 10**18, 1] * 2_500, 500)
    assert sum(wait_s is not None for tip, at, wait_s in sends if tip == 1 and at > 10) > 100


@pytest.mark.parametrize(("count", "per_s"), [(2_000, 1e9), (1_000, 300), (3_000, 190)])
@on_virtual_clock
async def test_slow_node_rejects_neither_a_burst_nor_what_it_can_carry(world: World, count: int, per_s: float) -> None:
    assert all(wait_s is not None for _, _, wait_s in await SlowNode(world).offer([1] * count, per_s))


@on_virtual_clock
async def test_saturation_ends_with_its_cause(world: World) -> None:
    node = SlowNode(world)
    await node.offer([1] * 3_000, 500)
    await asyncio.sleep(SATURATED_AFTER_S)
    assert all(wait_s is not None for _, _, wait_s in await node.offer([1] * 1_000, 1e9))


@pytest.mark.parametrize(("count", "per_s", "ahead"), [(500, 20, 1), (1_000, 1e9, 1_000)])
@on_virtual_clock
async def test_stuck_execution_delays_sends_only_in_proportion_to_their_cost(world, count, per_s, ahead) -> None:
    sends = await SlowNode(world, is_stuck=True).offer([1] * count, per_s)
    assert max(wait_s for _, _, wait_s in sends) <= ahead * (1 + CATCH_UP_FACTOR_MAX) * DECODE_S
