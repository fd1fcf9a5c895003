"""Overload ends with its cause, and patient clients are served. A model of one shared CPU executes the calls."""

import asyncio
from contextlib import suppress

import pytest

from flashblocks.actors.execution.rpc import call_queue
from flashblocks.actors.execution.rpc.call_executor import CONCURRENT_CALLS_PER_CALLER, THREADS_MAX
from flashblocks.actors.execution.rpc.call_queue import INTERVAL_S, CallQueue
from flashblocks.actors.links.jsonrpc.abandoned_reads import REQUEST, RequestState
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.virtual_clock import now, on_virtual_clock

SLICE_S = 0.02
RECOVERY_S = 10


class Node:
    def __init__(self, cost_s, *, run_s_max=5, timeout_s=10, transport="http", batch=1):
        self.queue = CallQueue(THREADS_MAX, CONCURRENT_CALLS_PER_CALLER)
        self.cost_s = cost_s
        self.failed_at = []
        self._run_s_max = run_s_max
        self._timeout_s = timeout_s
        self._transport = transport
        self._batch = batch
        self._cpu = asyncio.Lock()
        self._session = asyncio.Semaphore(ServerLimits().calls_at_once_max)

    async def execute(self, address):
        call = await self.queue.enter(address)
        deadline = now() + self._run_s_max
        left_s = self.cost_s
        try:
            while left_s > 0:
                async with self._cpu:
                    if call.must_stop or now() > deadline:
                        raise RpcError(SERVER_ERROR, "execution aborted")
                    await asyncio.sleep(min(SLICE_S, left_s))
                left_s -= SLICE_S
        except asyncio.CancelledError:
            call.must_stop = True
            raise
        finally:
            self.queue.leave(call, has_failed=left_s > 0)

    async def serve(self, address="a"):
        """Serve one request, and return whether all of its calls succeeded."""
        is_websocket = self._transport == "websocket"
        REQUEST.set(RequestState(waiting_since=now() if is_websocket else None))
        succeeded = 0
        async with self._session if is_websocket else asyncio.Lock():
            for _ in range(self._batch):
                with suppress(RpcError):
                    await self.execute(address)
                    succeeded += 1
        return succeeded == self._batch

    async def request_with_retries(self, address):
        for attempt in range(4):
            serving = asyncio.create_task(self.serve(address))
            await asyncio.wait([serving], timeout=self._timeout_s)
            if serving.done() and serving.result():
                return
            if self._transport == "http":  # elsewhere the node does not learn of a client's timeout
                serving.cancel()
            self.failed_at.append(now())
            await asyncio.sleep(0.15 * 2**attempt)

    async def recovery_s(self, addresses):
        """Return when the last attempt failed, after a burst beside a load of 40 %."""
        burst_at = now()
        requests = [asyncio.create_task(self.request_with_retries(str(each % addresses))) for each in range(200)]
        while now() < burst_at + 2 * RECOVERY_S:
            requests.append(asyncio.create_task(self.request_with_retries(str(len(requests) % addresses))))
            await asyncio.sleep(self._batch * self.cost_s / 0.4)
        await asyncio.gather(*requests)
        return max(self.failed_at) - burst_at


@pytest.mark.parametrize("addresses", [1, *(pytest.param(each, marks=pytest.mark.extended) for each in (10, 1000))])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"cost_s": 0.12}, id="calls"),
        pytest.param({"cost_s": 0.6}, id="calls that time out together"),
        pytest.param({"cost_s": 0.3, "run_s_max": 10}, id="traces"),
        pytest.param({"cost_s": 1, "run_s_max": 10}, id="long traces"),
        pytest.param({"cost_s": 0.12, "timeout_s": 2}, id="impatient clients"),
        pytest.param({"cost_s": 0.06, "batch": 5}, id="batches"),
        pytest.param({"cost_s": 0.12, "transport": "proxy"}, id="a proxy hides disconnections"),
    ],
)
@on_virtual_clock
async def test_no_attempt_fails_ten_seconds_after_a_burst(options, addresses):
    node = Node(**options)
    assert await node.recovery_s(addresses) < RECOVERY_S
    assert node.queue.call_count == 0


@pytest.mark.parametrize("cost_s", [0.06, 0.12])
@on_virtual_clock
async def test_backlog_in_a_websocket_counts_as_waiting(cost_s):
    assert await Node(cost_s, transport="websocket").recovery_s(1) < RECOVERY_S


@on_virtual_clock
async def test_retries_prolong_the_overload_without_the_shorter_wait(monkeypatch):
    monkeypatch.setattr(call_queue, "TARGET_WAIT_S", INTERVAL_S)
    assert await Node(0.12).recovery_s(1) > RECOVERY_S


@pytest.mark.parametrize(
    ("requests", "options"),
    [
        pytest.param(300, {"cost_s": 0.01}, id="a burst of three seconds"),
        pytest.param(1, {"cost_s": 0.02, "batch": 1000}, id="a long batch"),
        pytest.param(32, {"cost_s": 0.1, "batch": 6}, id="workers that keep a backlog"),
        pytest.param(1200, {"cost_s": 0.007, "transport": "websocket"}, id="a pipeline of cheap calls"),
    ],
)
@on_virtual_clock
async def test_patient_client_gets_every_result(requests, options):
    node = Node(**options)
    assert all(await asyncio.gather(*(node.serve() for _ in range(requests))))


@on_virtual_clock
async def test_overloaded_address_does_not_shorten_the_wait_of_another():
    node = Node(0.06)
    flood = asyncio.gather(*(node.request_with_retries("flood") for _ in range(200)))
    await asyncio.sleep(INTERVAL_S - 1)
    assert all(await asyncio.gather(*(node.serve() for _ in range(40))))
    await flood
    assert node.failed_at


@on_virtual_clock
async def test_callers_that_leave_a_brief_backlog_do_not_harm_the_others():
    node = Node(0.1)
    requests = [asyncio.create_task(node.serve()) for _ in range(60)]
    await asyncio.sleep(1)
    for each in requests[::2]:
        each.cancel()
    assert all(await asyncio.gather(*requests[1::2]))


@on_virtual_clock
async def test_caller_that_leaves_at_once_does_not_harm_busy_workers():
    node = Node(0.04, batch=20)
    workers = asyncio.gather(*(node.serve() for _ in range(10)))
    await asyncio.sleep(INTERVAL_S + 1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.serve(), 0.1)
    assert all(await workers)


@on_virtual_clock
async def test_call_does_not_start_if_its_caller_has_just_left():
    queue = CallQueue(1, 1)
    first = await queue.enter("a")
    REQUEST.set(RequestState(lambda: True, is_reading=True))
    second = asyncio.create_task(queue.enter("a"))
    await asyncio.sleep(1)
    queue.leave(first, has_failed=False)
    with pytest.raises(RpcError, match="disconnected"):
        await second
    assert not queue.running


@pytest.mark.parametrize(("interval_s", "is_served"), [(INTERVAL_S, False), (600, True)])
@on_virtual_clock
async def test_long_interval_serves_the_whole_burst_of_a_patient_client(interval_s, is_served):
    node = Node(cost_s=0.06)
    node.queue = CallQueue(THREADS_MAX, CONCURRENT_CALLS_PER_CALLER, interval_s)
    assert all(await asyncio.gather(*(node.serve() for _ in range(256)))) == is_served
