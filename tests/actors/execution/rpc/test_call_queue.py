"""Overload ends with its cause, and patient clients are served. A model of one shared CPU executes the calls."""

import asyncio
from contextlib import suppress

import pytest

from flashblocks.actors.execution.rpc import call_queue
from flashblocks.actors.execution.rpc.call_executor import CONCURRENT_CALLS_PER_CALLER, THREADS_MAX
from flashblocks.actors.execution.rpc.call_queue import BACKLOG_S, CallQueue
from flashblocks.actors.links.jsonrpc.abandoned_reads import REQUEST, RequestState
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.session_calls import QueuedReads, SessionCalls
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.support.virtual_clock import now, on_virtual_clock

SLICE_S = 0.02
RECOVERY_S = 10
RETRIES = 3
ADDRESS_COUNTS = [1, *(pytest.param(each, marks=pytest.mark.extended) for each in (10, 1000))]


class Node:
    def __init__(self, cost_s, *, run_s_max=5, timeout_s=10, transport="http", batch=1):
        self.queue = CallQueue(THREADS_MAX, CONCURRENT_CALLS_PER_CALLER)
        self.cost_s = cost_s
        self.failure_count = 0
        self._attempts = []
        self._run_s_max = run_s_max
        self._timeout_s = timeout_s
        self._transport = transport
        self._batch = batch
        self._cpu = asyncio.Lock()
        self._socket = asyncio.Lock()
        self._session = SessionCalls(ServerLimits().calls_at_once_max, QueuedReads(ServerLimits().connections_max))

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
        results = []

        async def handle(state):
            REQUEST.set(state)
            for _ in range(self._batch):
                with suppress(RpcError):
                    results.append(await self.execute(address))

        if self._transport == "websocket":
            state = RequestState(waiting_since=now(), queued=self._session.queued)
            async with self._socket:
                await self._session.wait_for_room()
                earlier = set(self._session.tasks)
                self._session.start(handle(state))
            await asyncio.wait(self._session.tasks - earlier)
        else:
            await handle(RequestState())
        return len(results) == self._batch

    async def request_with_retries(self, address):
        """Return whether the first attempt succeeded."""
        for attempt in range(1 + RETRIES):
            serving = asyncio.create_task(self.serve(address))
            self._attempts.append(serving)
            await asyncio.wait([serving], timeout=self._timeout_s)
            if serving.done() and serving.result():
                return attempt == 0
            if self._transport == "http":  # elsewhere the node does not learn of a client's timeout
                serving.cancel()
            self.failure_count += 1
            await asyncio.sleep(0.15 * 2**attempt)
        return False

    async def failures_after_recovery(self, addresses):
        """Return how many requests of a load of 40 % fail, among those sent from ten seconds after a burst."""
        burst_at = now()
        requests = [asyncio.create_task(self.request_with_retries(str(each % addresses))) for each in range(200)]
        late = []
        while now() < burst_at + 4 * RECOVERY_S:
            requests.append(asyncio.create_task(self.request_with_retries(str(len(requests) % addresses))))
            if now() >= burst_at + RECOVERY_S:
                late.append(requests[-1])
            await asyncio.sleep(self._batch * self.cost_s / 0.4)
        await asyncio.gather(*requests)
        await asyncio.wait(self._attempts)
        assert self.queue.call_count == 0
        return sum(not each.result() for each in late)


@pytest.mark.parametrize("addresses", ADDRESS_COUNTS)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"cost_s": 0.12}, id="calls"),
        pytest.param({"cost_s": 0.6}, id="calls that time out together"),
        pytest.param({"cost_s": 0.3, "run_s_max": 10}, id="traces"),
        pytest.param({"cost_s": 1, "run_s_max": 10}, id="long traces"),
        pytest.param({"cost_s": 0.12, "timeout_s": 2}, id="impatient clients"),
    ],
)
@on_virtual_clock
async def test_new_requests_succeed_ten_seconds_after_a_burst(options, addresses):
    assert await Node(**options).failures_after_recovery(addresses) == 0


@pytest.mark.parametrize("addresses", ADDRESS_COUNTS)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"cost_s": 0.06, "batch": 5}, id="batches"),
        pytest.param({"cost_s": 0.12, "transport": "proxy"}, id="a proxy hides disconnections"),
        pytest.param({"cost_s": 0.12, "transport": "websocket"}, id="a WebSocket hides timeouts"),
    ],
)
@on_virtual_clock
async def test_only_a_request_that_waits_when_retries_arrive_is_late(options, addresses):
    assert await Node(**options).failures_after_recovery(addresses) <= RETRIES


@pytest.mark.extended
@on_virtual_clock
async def test_retries_prolong_the_overload_if_calls_start_in_order(monkeypatch):
    monkeypatch.setattr(call_queue, "OLDEST_EVERY_TURNS", 1)
    assert await Node(0.12, transport="proxy").failures_after_recovery(1) > 50


@pytest.mark.parametrize(
    ("requests", "options"),
    [
        pytest.param(300, {"cost_s": 0.01}, id="a burst of three seconds"),
        pytest.param(200, {"cost_s": 0.031}, id="a burst of six seconds"),
        pytest.param(256, {"cost_s": 0.2}, id="a burst of nearly a minute"),
        pytest.param(200, {"cost_s": 0.06, "transport": "websocket"}, id="a burst in a WebSocket"),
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
async def test_overloaded_address_does_not_delay_another():
    node = Node(0.06)
    flood = asyncio.gather(*(node.request_with_retries("flood") for _ in range(200)))
    await asyncio.sleep(BACKLOG_S - 1)
    assert all(await asyncio.gather(*(node.request_with_retries("a") for _ in range(40))))
    await flood
    assert node.failure_count


@pytest.mark.parametrize("after_s", [1, 2 * BACKLOG_S])
@on_virtual_clock
async def test_callers_that_leave_do_not_harm_the_others(after_s):
    node = Node(0.1)
    requests = [asyncio.create_task(node.serve()) for _ in range(200)]
    await asyncio.sleep(after_s)
    for each in requests[::2]:
        each.cancel()
    assert all(await asyncio.gather(*requests[1::2]))


@pytest.mark.extended
@pytest.mark.parametrize(("worker_count", "timeout_s"), [(70, BACKLOG_S), (120, 30)], ids=["in order", "newest first"])
@on_virtual_clock
async def test_busy_workers_do_not_starve_each_other(worker_count, timeout_s):
    node = Node(0.04, timeout_s=timeout_s)
    ends_at = now() + timeout_s + 5

    async def work():
        while now() < ends_at:
            await node.request_with_retries("a")

    await asyncio.gather(*(work() for _ in range(worker_count)))
    assert node.failure_count == 0


@on_virtual_clock
async def test_caller_that_leaves_at_once_does_not_harm_busy_workers():
    node = Node(0.04, batch=20)
    workers = asyncio.gather(*(node.serve() for _ in range(10)))
    await asyncio.sleep(BACKLOG_S + 1)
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


@on_virtual_clock
async def test_call_is_rejected_after_the_configured_wait():
    node = Node(cost_s=0.06)
    node.queue = CallQueue(THREADS_MAX, CONCURRENT_CALLS_PER_CALLER, wait_s_max=2)
    started_at = now()
    results = await asyncio.gather(*(node.serve() for _ in range(256)))
    assert 2 / 0.06 < sum(results) <= 2 / 0.06 + CONCURRENT_CALLS_PER_CALLER
    assert now() - started_at < 3
