"""Tests of the rpc-node observer against a small fake rpc-node."""

import asyncio
from dataclasses import replace

import orjson
import pytest
from aiohttp import web

from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.history import ConnectionChanged, PendingRead, PreconfirmationInvalidated
from tests.support.ports import CLOSED_ADDRESS

WAIT_S_MAX = 20.0


@pytest.fixture
async def node():
    """Yield a fake rpc-node as (HTTP URL, WebSocket URL, mutable dict that holds its `pending` response)."""
    responses = {"pending": {"number": "0x8", "transactions": ["0xaa"]}}

    async def on_request(request):
        if request.headers.get("Upgrade", "").lower() == "websocket":
            return await subscribe(request)
        results = {"eth_blockNumber": "0x7", "eth_getBlockByNumber": responses["pending"]}
        calls = orjson.loads(await request.read())
        if responses["pending"] == "reject":
            error = {"code": -32000, "message": "not ready"}
            return web.json_response([{"jsonrpc": "2.0", "id": one["id"], "error": error} for one in calls])
        return web.json_response(
            [{"jsonrpc": "2.0", "id": one["id"], "result": results[one["method"]]} for one in calls]
        )

    async def subscribe(request):
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        subscription = orjson.loads((await websocket.receive()).data)
        assert subscription["params"] == ["flashblockInvalidations"]
        await websocket.send_str('{"jsonrpc":"2.0","id":1,"result":"0x1"}')
        invalidation = {"blockNumber": "0x9", "transactions": ["0xbb"]}
        note = {
            "jsonrpc": "2.0",
            "method": "eth_subscription",
            "params": {"subscription": "0x1", "result": invalidation},
        }
        await websocket.send_str(orjson.dumps(note).decode())
        await websocket.receive()
        return websocket

    application = web.Application()
    application.router.add_route("*", "/", on_request)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    host, port = runner.addresses[0]
    yield f"http://{host}:{port}", f"ws://{host}:{port}/", responses
    await runner.cleanup()


async def observe_until(node, predicate, platform=REAL_PLATFORM):
    """Run an observer until its events satisfy `predicate`, and return them."""
    events = []
    task = asyncio.create_task(RpcObserver("rpc-0", node[0], node[1], events.append, platform).run())
    try:
        async with asyncio.timeout(WAIT_S_MAX):
            while not predicate(events):  # noqa: ASYNC110 – events is filled by a task
                await asyncio.sleep(0.01)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    return events


async def test_observer_takes_its_connections_and_time_from_the_platform(node):
    opened = []

    def open_websocket(url, **options):
        opened.append(url)
        return REAL_PLATFORM.websocket_client(url, **options)

    platform = replace(REAL_PLATFORM, websocket_client=open_websocket, schedule_time=lambda: 12.5)
    events = await observe_until(node, lambda events: events_of_type(PreconfirmationInvalidated, events), platform)
    assert (set(opened), {event.at for event in events}) == ({node[1]}, {12.5})


def events_of_type(kind, events):
    return [event for event in events if isinstance(event, kind)]


async def test_records_pending_with_latest(node):
    events = await observe_until(node, lambda events: len(events_of_type(PendingRead, events)) >= 2)
    read = events_of_type(PendingRead, events)[0]
    assert (read.source, read.latest, read.number, read.transactions) == ("rpc-0", 7, 8, ("0xaa",))


async def test_records_null_pending(node):
    node[2]["pending"] = None
    events = await observe_until(node, lambda events: events_of_type(PendingRead, events))
    assert events_of_type(PendingRead, events)[0].number is None


async def test_skips_rejected_reads_and_records_invalidations(node):
    node[2]["pending"] = "reject"
    events = await observe_until(node, lambda events: events_of_type(PreconfirmationInvalidated, events))
    assert events_of_type(PendingRead, events) == []
    invalidation = events_of_type(PreconfirmationInvalidated, events)[0]
    assert (invalidation.source, invalidation.number, invalidation.transactions) == ("rpc-0", 9, ("0xbb",))
    assert events_of_type(ConnectionChanged, events)[0].up


async def test_retries_unreachable_node(node):
    events = await observe_until(
        (f"http://{CLOSED_ADDRESS}", f"ws://{CLOSED_ADDRESS}/"),
        lambda events: len(events_of_type(ConnectionChanged, events)) >= 2,
    )
    assert not any(link.up for link in events_of_type(ConnectionChanged, events))
