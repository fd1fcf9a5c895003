"""What the proxy does with bad input and its own bugs, and what its public port does not reveal."""

import asyncio

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from flashblocks.actors.links.websocket.connections import Query
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.protocol import PROTOCOL
from tests.actors.websocket_proxy.upstreams import ProxyHarness, flashblock_frame
from tests.support.stubs import raising


async def test_public_port_reveals_neither_the_story_nor_the_address_of_any_upstream():
    async with ProxyHarness(conductors=2) as cluster:
        assert (await cluster.get("/story"))[0] == 403
        status, body = await cluster.get("/status")
        assert status == 200 and b"ws://" not in body


@pytest.mark.parametrize("versions", [[999], [2, 1]])
async def test_subscriber_with_only_unknown_frame_versions_is_told_to_upgrade(versions):
    async with ProxyHarness() as cluster:
        with pytest.raises(InvalidStatus, match="426") as rejected:
            await connect(cluster.url, subprotocols=[f"flashblocks.frame.v{each}" for each in versions], proxy=None)
    assert f"but this process speaks version {PROTOCOL}; stop the whole" in rejected.value.response.body.decode()


async def test_malformed_message_is_counted_and_an_empty_ping_is_not():
    async with ProxyHarness() as cluster:
        for message in ("", "not a flashblock"):
            cluster.proxy._on_foreign_message(0, ExternalStreamDecoder(), message)
        assert (cluster.proxy._upstreams[0].malformed, cluster.proxy.core.ordering.last) == (1, None)


async def test_bug_in_a_tick_crashes_the_proxy(monkeypatch):
    async with ProxyHarness() as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(cluster.proxy, "_handle_event", raising(ZeroDivisionError))
            cluster.proxy._tick()
        with pytest.raises(ZeroDivisionError):
            await asyncio.wait_for(cluster.proxy.run(), 1)


async def test_closing_proxy_announces_no_gap_that_another_proxy_could_fill():
    query = Query("/ws", (6, 0), {})
    async with ProxyHarness() as cluster:
        cluster.proxy._on_frame(0, False, flashblock_frame(7, 0))
        assert cluster.proxy._initial_messages(query)
    assert not cluster.proxy._initial_messages(query)
