"""Large responses wait for room, small ones do not, and clients that do not read are disconnected."""

import asyncio
import socket
import time
from contextlib import AsyncExitStack

import aiohttp
import orjson
import pytest
import pytest_asyncio
import structlog

from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.response_budget import SMALL_BYTES_MAX, STALL_S, Allowance, claim_room
from flashblocks.actors.links.jsonrpc.server import Access, CallRules, RpcServer
from flashblocks.wire.jwt import create_token
from tests.support.waiting import until

PART_BYTES = 200_000
BUDGET_BYTES = 1_000_000
UNREAD_BYTES = 8_000_000  # more than the kernel buffers
AIOHTTP_PATH = {"Origin": "http://localhost"}


def call(method, *params):
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


BLOCK = call("eth_getBlockReceipts", PART_BYTES)
FILLING = call("eth_getBlockByHash")


class Node:
    """A server whose reads return as many bytes as they are asked for, and its clients."""

    def __init__(self, stack):
        self.stack = stack
        self.computed = []
        self.admitted = []
        self.peak_bytes = 0
        self.may_finish = asyncio.Event()

    async def start(self, secret=None, **limits):
        methods = {
            "eth_getBlockReceipts": self.known_size,
            "eth_getBlockByHash": self.fill_budget,
            "eth_getLogs": self.growing,
            **dict.fromkeys(("eth_call", "eth_getFilterChanges", "eth_sendRawTransactionSync"), self.compute),
        }
        self.server = RpcServer(
            "127.0.0.1",
            0,
            methods,
            name="test",
            log=structlog.get_logger(),
            rules=CallRules(admit=self.admitted.append),
            access=Access(jwt_secret=secret, cors_origins="*", trusted_proxies={"127.0.0.1"}),
            limits=ServerLimits(**{"unread_bytes_max": BUDGET_BYTES, **limits}),
        )
        await self.server.start()
        self.stack.push_async_callback(self.server.close)
        self.stack.callback(self.may_finish.set)
        self.http = await self.stack.enter_async_context(aiohttp.ClientSession(auto_decompress=True))

    async def compute(self, size_bytes):
        self.computed.append(size_bytes)
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)
        await asyncio.sleep(0)
        return "x" * size_bytes

    async def known_size(self, size_bytes):
        claim_room(size_bytes)
        return await self.compute(size_bytes)

    async def growing(self, size_bytes):
        Allowance(10 * PART_BYTES).check(size_bytes)
        return await self.compute(size_bytes)

    async def fill_budget(self):
        claim_room(BUDGET_BYTES)
        await self.may_finish.wait()

    @property
    def held_bytes(self):
        return self.server._response_budget.size_bytes

    async def until_waiting(self, count):
        await until(lambda: self.server.registry.get_sample_value("flashblocks_rpc_waiting_reads") == count)

    async def post(self, body, client=1, headers=()):
        """Return the size of the result, or those of a batch."""
        headers = {"X-Forwarded-For": f"10.0.0.{client}", "Accept-Encoding": "identity", **dict(headers)}
        async with self.http.post(self.server.url, json=body, headers=headers) as response:
            return sizes(await response.json())

    async def post_without_reading(self, body, client=1, header=""):
        connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.server.port)))
        raw = orjson.dumps(body)
        head = f"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Forwarded-For: 10.0.0.{client}\r\n{header}"
        connection.sendall(f"{head}Content-Length: {len(raw)}\r\n\r\n".encode() + raw)
        connection.setblocking(False)
        return connection

    async def fill(self):
        """Let the first client take all the room, until `may_finish` is set."""
        await self.post_without_reading(FILLING)
        await until(lambda: self.held_bytes)


def sizes(response):
    return list(map(sizes, response)) if isinstance(response, list) else len(response["result"])


async def read_up_to(connection, size_bytes):
    """Return how many bytes arrive before the connection ends, but stop at `size_bytes`."""
    read_bytes = 0
    try:
        while read_bytes < size_bytes and (
            piece := await asyncio.get_running_loop().sock_recv(connection, min(size_bytes - read_bytes, 1 << 20))
        ):
            read_bytes += len(piece)
    except ConnectionError:
        pass
    return read_bytes


@pytest_asyncio.fixture
async def node(idle_clock):
    async with AsyncExitStack() as stack:
        yield Node(stack)


@pytest.mark.parametrize(
    ("headers", "clients"), [({}, 1), ({}, 7), (AIOHTTP_PATH, 1), ({"Accept-Encoding": "gzip"}, 2)], ids=str
)
async def test_batches_beyond_the_budget_are_computed_once_and_all_answered(node, headers, clients):
    """Any two unfinished batches fill the budget."""
    await node.start()
    results = await asyncio.gather(*(node.post([BLOCK] * 4, each % clients, headers) for each in range(14)))
    assert results == [[PART_BYTES] * 4] * 14
    assert len(node.computed) == len(node.admitted) == 4 * 14
    assert node.peak_bytes < BUDGET_BYTES + min(clients, 2) * 6.1 * PART_BYTES
    await until(lambda: not node.held_bytes)


async def test_websocket_gets_more_than_its_own_limit_and_its_small_calls_pass_those_that_wait(node):
    await node.start(session_unread_bytes_max=PART_BYTES, calls_at_once_max=2)
    await node.fill()
    async with node.http.ws_connect(node.server.url, headers={"X-Forwarded-For": "10.0.0.1"}) as websocket:
        for each in *[BLOCK] * 20, call("eth_call", 5):
            await websocket.send_json(each)
        assert sizes(await websocket.receive_json()) == 5
        node.may_finish.set()
        assert [sizes(await websocket.receive_json()) for _ in range(20)] == [PART_BYTES] * 20
    await until(lambda: not node.held_bytes)


async def test_small_responses_sends_and_other_addresses_do_not_wait(node):
    await node.start()
    await node.fill()
    small = [call(method, SMALL_BYTES_MAX // 4) for method in ("eth_call", "eth_getLogs", "eth_getBlockReceipts")]
    assert await node.post(small) == [SMALL_BYTES_MAX // 4] * 3
    assert await node.post([call("eth_sendRawTransactionSync", PART_BYTES)] * 2) == [PART_BYTES] * 2
    assert await node.post([BLOCK] * 9, client=2) == [PART_BYTES] * 9


async def test_engine_api_does_not_wait(node):
    await node.start(secret := bytes(32))
    header = f"Bearer {create_token(secret, time.time())}"
    await node.post_without_reading(FILLING, header=f"Authorization: {header}\r\n")
    await until(lambda: node.admitted)
    assert await node.post(BLOCK, headers={"Authorization": header}) == PART_BYTES


@pytest.mark.parametrize(
    ("method", "computed_count"), [("eth_getBlockReceipts", 1), ("eth_getLogs", 1), ("eth_call", 2)]
)
async def test_large_result_waits_and_is_admitted_once(node, method, computed_count):
    await node.start()
    await node.fill()
    waiting = asyncio.create_task(node.post(call(method, PART_BYTES)))
    await node.until_waiting(1)
    node.may_finish.set()
    assert await waiting == PART_BYTES
    assert (len(node.computed), node.admitted.count(method)) == (computed_count, 1)


async def test_changes_of_a_filter_are_never_discarded(node):
    await node.start()
    await node.fill()
    assert await node.post(call("eth_getFilterChanges", PART_BYTES)) == PART_BYTES
    assert len(node.computed) == 1


async def test_waiting_does_not_count_against_the_time_of_a_batch(node, idle_clock):
    await node.start(batch_s_max=1.0, answer_s_max=1.0, request_s_max=1.0, idle_s_max=1.0)
    await node.fill()
    waiting = asyncio.create_task(node.post([BLOCK] * 2))
    await node.until_waiting(1)
    idle_clock.speed = 100
    await asyncio.sleep(5)
    idle_clock.speed = 1
    node.may_finish.set()
    assert await waiting == [PART_BYTES] * 2


@pytest.mark.parametrize("header", ["", "Origin: http://localhost\r\n"])
async def test_caller_that_leaves_frees_its_parts_and_gets_no_more_work(node, header):
    await node.start()
    await node.fill()
    before_bytes = node.held_bytes
    connection = await node.post_without_reading([call("eth_call", 100_000), BLOCK, BLOCK], header=header)
    await node.until_waiting(1)
    assert node.held_bytes > before_bytes + 100_000
    connection.close()
    await until(lambda: node.held_bytes == before_bytes)
    node.may_finish.set()
    await until(lambda: not node.held_bytes)
    assert node.computed == [100_000]


@pytest.mark.parametrize("client", [1, 2])
async def test_clients_that_do_not_read_make_way_for_one_that_does(node, idle_clock, client):
    await node.start(answer_s_max=600.0)
    idle_clock.speed = 50
    unread = call("eth_getBlockReceipts", UNREAD_BYTES)
    stalled = [await node.post_without_reading(unread) for _ in range(3)]
    await node.until_waiting(2)
    began = asyncio.get_running_loop().time()
    assert await node.post(BLOCK, client) == PART_BYTES
    assert asyncio.get_running_loop().time() - began < (STALL_S if client == 2 else 100)
    await until(lambda: len(node.computed) == 4 and not node.held_bytes, wait_s_max=100)
    assert [await read_up_to(each, UNREAD_BYTES) < UNREAD_BYTES for each in stalled] == [True] * 3


async def test_slow_reader_is_not_disconnected_for_one_that_waits(node, idle_clock):
    await node.start()
    idle_clock.speed = 50
    slow = await node.post_without_reading(call("eth_getBlockReceipts", 2 * UNREAD_BYTES))
    await until(lambda: node.computed)
    waiting = asyncio.create_task(node.post(BLOCK))
    for _ in range(16):
        assert await read_up_to(slow, UNREAD_BYTES // 8) == UNREAD_BYTES // 8
        await asyncio.sleep(STALL_S / 4)
    assert await waiting == PART_BYTES


async def test_client_may_pause_while_the_responses_are_within_the_budget(node, idle_clock):
    await node.start(unread_bytes_max=2 * UNREAD_BYTES + PART_BYTES)
    idle_clock.speed = 100
    paused = [await node.post_without_reading(call("eth_getBlockReceipts", UNREAD_BYTES)) for _ in range(2)]
    await asyncio.sleep(3 * STALL_S)
    assert [await read_up_to(each, UNREAD_BYTES) for each in reversed(paused)] == [UNREAD_BYTES] * 2


@pytest.mark.parametrize(("paused_count", "is_answered"), [(1, True), (2, False)])
async def test_pause_beside_a_heavy_reader_is_allowed_for_half_the_budget(node, idle_clock, paused_count, is_answered):
    await node.start(unread_bytes_max=3 * UNREAD_BYTES)
    unread = call("eth_getBlockReceipts", UNREAD_BYTES)
    paused = [await node.post_without_reading(unread, 2 + each) for each in range(paused_count)]
    await until(lambda: len(node.computed) == paused_count)
    await node.post_without_reading([unread, unread, unread, FILLING])
    await until(lambda: FILLING["method"] in node.admitted)
    idle_clock.speed = 100
    await asyncio.sleep(3 * STALL_S)
    idle_clock.speed = 1
    assert [await read_up_to(each, UNREAD_BYTES) == UNREAD_BYTES for each in paused] == [is_answered] * paused_count


async def test_parts_of_batches_that_cannot_wait_count_too(node):
    await node.start()
    with pytest.raises(aiohttp.ClientError):
        await node.post([call("eth_sendRawTransactionSync", PART_BYTES)] * 100)
    assert len(node.computed) == BUDGET_BYTES // PART_BYTES
