"""The simulated links, driven through the virtual-clock harness that component tests use."""

import asyncio
import threading

import pytest

from flashblocks.actors.links.http.fast_path import PostResponse
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.operator_methods import require_token
from flashblocks.actors.links.jsonrpc.server import ExtraPaths
from flashblocks.wire.transactions import PATH, ForwardedTransaction, ForwardResult
from tests.support.virtual_clock import START_UNIX_S, World, on_virtual_clock

SECRET = bytes(range(32))


async def echo(*params):
    return params


@on_virtual_clock
async def test_time_is_virtual_and_blocking_work_runs_inline(world: World):
    await asyncio.sleep(600)
    assert await asyncio.to_thread(threading.get_ident) == threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        await asyncio.to_thread(divmod, 1, 0)
    assert world.time() == START_UNIX_S + 600


@pytest.mark.extended
def test_a_test_that_never_ends_fails_with_the_place_where_it_waits():
    async def stuck():
        await asyncio.Event().wait()

    with pytest.raises(AssertionError, match="still waiting in stuck"):
        World().run(stuck())


@on_virtual_clock
async def test_calls_are_json_and_carry_the_token(world: World):
    methods = {"echo": echo, **require_token(SECRET, {"admin_echo": echo})}
    server = await world.start(world.platform.rpc_server("127.0.0.1", 0, methods))
    client = world.platform.rpc_client(server.url)
    assert await client.call("echo", (1, 2)) == [[1, 2]]
    with pytest.raises(RpcRejected, match="for operators"):
        await client.call("admin_echo")
    assert await world.platform.rpc_client(server.url, jwt_secret=SECRET).call("admin_echo", 3) == [3]
    await server.close()
    with pytest.raises(RpcNoResponse):
        await client.call("echo")


@on_virtual_clock
async def test_a_binary_post_returns_its_body_or_is_rejected_with_its_status(world: World):
    async def reverse(body):
        return PostResponse(body[::-1]) if body else PostResponse.text(400, "empty")

    server = await world.start(
        world.platform.rpc_server("127.0.0.1", 0, {}, paths=ExtraPaths(posts={"/reverse": reverse}))
    )
    client = world.platform.rpc_client(server.url)
    assert await client.post_binary("/reverse", b"abc") == b"cba"
    with pytest.raises(RpcRejected, match=r"empty.*400"):
        await client.post_binary("/reverse", b"")


class Pool:
    def __init__(self, platform):
        self.received = []
        endpoint = platform.forwarding_endpoint(self.receive, SECRET)
        self.start = platform.rpc_server("", 1, {}, paths=ExtraPaths(links={PATH: endpoint})).start
        self.run = asyncio.Event().wait

    async def receive(self, batch, trusted, respond):
        self.received += [(each.raw, trusted) for each in batch]
        respond([ForwardResult(each.number) for each in batch])


@on_virtual_clock
async def test_a_transaction_link_fails_what_is_in_flight_and_reconnects_after_a_restart(world: World):
    pool = world.spawn("pool", Pool)
    changes = []
    link = world.platform.forwarding_client("http://pool:1", changes.append, secret=SECRET)
    link.start()
    await asyncio.sleep(1)
    assert await link.forward([ForwardedTransaction(0, b"one")]) == [ForwardResult(1)]
    in_flight = link.forward([ForwardedTransaction(0, b"two")])
    pool.kill()
    with pytest.raises(RpcNoResponse):
        await in_flight
    await asyncio.sleep(10)
    pool.start()
    await asyncio.sleep(1)
    await link.forward([ForwardedTransaction(0, b"three")])
    assert pool.component.received == [(b"three", True)]
    assert changes == [True, False, True]
    await link.close()
