import asyncio
import time

import brotli
import msgspec
import orjson
import pytest
import structlog
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve
from websockets.exceptions import ConnectionClosed, InvalidStatus

from flashblocks.actors.links.websocket.connections import LinkClientConnection
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.stages import METRIC
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import (
    FlashblockLog,
    decode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import AnnounceGapFrame, RewindFrame, SealedFrame, decode_frame
from flashblocks.wire.jwt import bearer_header, derive_stream_secret
from tests.actors.websocket_proxy.upstreams import (
    ZERO,
    ZEROED_FIELDS,
    FakeConductor,
    ProxyHarness,
    alice,
    block_hash,
    flashblock_frame,
    last_index,
    position_of,
    text_of,
    token,
    topic,
)
from tests.support.waiting import until
from tests.wire.additions import frame_with_additions

pytestmark = pytest.mark.usefixtures("idle_clock")


@pytest.fixture(autouse=True)
def silence_logs():
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    yield
    structlog.reset_defaults()


async def test_the_stream_is_json_text_exactly_as_specified():
    async with ProxyHarness() as cluster, connect(cluster.url) as client:
        frames = [flashblock_frame(7, 0), flashblock_frame(7, 1)]
        cluster.conductors[0].publish(*frames)
        assert [await client.recv() for _ in frames] == [text_of(frames[0]), text_of(frames[1], (7, 0))]


@pytest.mark.parametrize("upstream", ["ours", "foreign"])
async def test_subblocks_dialect_applies_to_json_but_not_frames(upstream):
    frames = [flashblock_frame(n, i, epoch=int(upstream == "ours")) for n in (7, 8) for i in range(last_index + 1)]

    async def speak(connection):
        for frame, previous in zip(frames, [None, *frames], strict=False):
            await connection.send(text_of(frame, previous and previous.key))
        await connection.wait_closed()

    async with serve(speak, "127.0.0.1", 0) as foreign, ProxyHarness(stream_dialect="subblocks") as cluster:
        if upstream == "foreign":
            await cluster.replace_proxy(f"ws://127.0.0.1:{foreign.sockets[0].getsockname()[1]}", "subblocks")
        cluster.conductors[0].publish(*frames)
        async with connect(cluster.url + "?from=7.0") as reader:
            texts = [await reader.recv() for _ in frames]
        async with connect(cluster.url + "?from=7.0", subprotocols=["flashblocks.frame.v4"]) as ours:
            assert [decode_frame(await ours.recv()) for _ in frames] == frames
    messages = [orjson.loads(text) for text in texts]
    assert all(message["diff"][name] == ZERO for message in messages for name in ZEROED_FIELDS)
    ids = [message["metadata"].get("prev_flashblock_id") for message in messages]
    assert ids == [None, "7-0", "7-1", "7-2", "8-0", "8-1"]
    for text, frame in zip(texts, frames, strict=True):
        assert ExternalStreamDecoder().read(text).flashblock.metadata == decode_body(frame.body).metadata


async def test_appended_fields_reach_the_subscribers():
    frame = frame_with_additions(flashblock_frame(7, 0))
    async with ProxyHarness() as cluster:
        cluster.conductors[0].publish(frame)
        async with connect(cluster.url + "?from=7.0", subprotocols=["flashblocks.frame.v4"]) as client:
            assert decode_frame(await client.recv()) == frame


async def test_every_format_by_subprotocol_and_by_query():
    async with ProxyHarness() as cluster:
        frame = flashblock_frame(7, 0)
        text = text_of(frame)
        unpack = {
            "flashblocks.frame.v4": lambda m: text_of(decode_frame(m)),
            "flashblocks.json.v1": lambda m: m,
            "flashblocks.json-binary.v1": bytes.decode,
            "flashblocks.json-brotli.v1": lambda m: brotli.decompress(m).decode(),
        }
        for name, read in unpack.items():
            async with connect(cluster.url, subprotocols=[name]) as client:
                assert client.subprotocol == name
                if not cluster.proxy.status()["stream"]["delivered"]:
                    cluster.conductors[0].publish(frame)
                assert read(await client.recv()) == text
        async with connect(cluster.url + "?format=brotli", subprotocols=["soap"]) as client:
            assert client.subprotocol is None
            assert brotli.decompress(await client.recv()).decode() == text
        assert (await cluster.get("/ws?format=xml"))[0] == 400


@pytest.mark.parametrize("option", ["enable_compression", "binary_messages"])
async def test_default_format_is_configurable(option):
    async with ProxyHarness(**{option: True}) as cluster, connect(cluster.url) as client:
        cluster.conductors[0].publish(frame := flashblock_frame(7, 0))
        message = await client.recv()
        assert isinstance(message, bytes)
        unpacked = brotli.decompress(message) if option == "enable_compression" else message
        assert unpacked.decode() == text_of(frame)


@pytest.mark.parametrize("wanted", [False, True])
async def test_json_includes_traceparent_only_if_enabled(wanted):
    own = TraceContext(7 << 64, 9).traceparent
    frame = msgspec.structs.replace(flashblock_frame(7, 0), traceparent=f"{own} {'ab' * 32}")
    async with ProxyHarness(traceparent_in_metadata=wanted) as cluster, connect(cluster.url) as client:
        cluster.conductors[0].publish(frame)
        text = await client.recv()
    assert text == encode_json(decode_body(frame.body), own if wanted else "").decode()
    assert orjson.loads(text)["metadata"].get("traceparent") == (own if wanted else None)


async def test_fan_out_duration_has_trace_exemplar(tmp_path):
    own = TraceContext(7 << 64, 9)
    frame = msgspec.structs.replace(flashblock_frame(7, 0), traceparent=own.traceparent)
    async with ProxyHarness(data_dir=str(tmp_path)) as cluster, connect(cluster.url) as client:
        cluster.conductors[0].publish(frame)
        await client.recv()
        plain = (await cluster.get("/metrics"))[1].decode()
        text = (await cluster.get("/metrics", {"Accept": "application/openmetrics-text"}))[1].decode()
    assert "# TYPE websocket_proxy_sent_messages counter\n" in plain and "trace_id" not in plain
    assert "\nwebsocket_proxy_message_send_duration_count 1\n" in plain
    families = {family.name: family for family in text_string_to_metric_families(text)}
    assert families["websocket_proxy_sent_messages"].samples[0].value == 1
    exemplars = [sample.exemplar for sample in families[METRIC].samples if sample.exemplar is not None]
    assert [exemplar.labels for exemplar in exemplars] == [{"trace_id": f"{own.trace_id:032x}"}]


async def test_a_leader_dies_and_the_subscriber_sees_each_flashblock_once():
    async with ProxyHarness(conductors=2) as cluster, connect(cluster.url) as client:
        old, new = cluster.conductors
        old.publish(*(flashblock_frame(7, i) for i in range(2)))
        assert [position_of(await client.recv()) for _ in range(2)] == [(7, 0), (7, 1)]
        await old.server.close()
        new.publish(*(flashblock_frame(7, i, epoch=2) for i in range(3)), flashblock_frame(8, 0, epoch=2))
        assert [position_of(await client.recv()) for _ in range(2)] == [(7, 2), (8, 0)]
        status = cluster.proxy.status()
        assert (status["epoch"], status["stream"]["duplicates"]) == (2, 2)
        assert status["stream"]["gaps"] == 0


async def test_a_gap_is_filled_over_a_second_link_without_touching_the_first():
    async with ProxyHarness(conductors=1) as cluster, connect(cluster.url) as client:
        conductor = cluster.conductors[0]
        conductor.publish(flashblock_frame(7, 0))
        lost = flashblock_frame(7, 1)
        conductor.committed.append(lost)
        conductor.publish(flashblock_frame(7, 2))
        assert [position_of(await client.recv()) for _ in range(3)] == [(7, 0), (7, 1), (7, 2)]
        assert conductor.starts == [None, (0, 0), (7, 1)]  # the live stream, the startup history, the gap
        assert cluster.proxy.status()["stream"]["gaps_filled"] == 1


async def test_unfillable_gap_is_announced_to_opted_in_subscribers():
    async with (
        ProxyHarness(gap_wait_ms=30) as cluster,
        connect(cluster.url, subprotocols=["flashblocks.frame.v4"]) as ours,
        connect(cluster.url + "?announce=1") as opted_in,
        connect(cluster.url) as plain,
    ):
        conductor = cluster.conductors[0]
        conductor.resumable = False
        conductor.publish(flashblock_frame(7, 0), flashblock_frame(7, 3))
        assert decode_frame(await ours.recv()).key == (7, 0)
        assert decode_frame(await ours.recv()) == AnnounceGapFrame(7, 1, 2)
        assert decode_frame(await ours.recv()).key == (7, 3)
        await opted_in.recv()
        gap = {"gap": {"block_number": 7, "index_from": 1, "index_to": 2}}
        assert orjson.loads(await opted_in.recv()) == gap
        assert [position_of(await plain.recv()) for _ in range(2)] == [(7, 0), (7, 3)]
        for query, expected in (("", [(7, 0), gap, (7, 3)]), ("&from=7.1", [gap, (7, 3)]), ("&from=7.3", [(7, 3)])):
            async with connect(cluster.url + "?announce=1" + query) as late:
                replayed = [await late.recv() for _ in expected]
            assert [gap if orjson.loads(each) == gap else position_of(each) for each in replayed] == expected


async def test_joining_mid_block_and_resuming():
    async with ProxyHarness() as cluster:
        published = [flashblock_frame(n, i) for n in (7, 8) for i in range(3)]
        cluster.conductors[0].publish(*published)
        async with connect(cluster.url) as client:
            assert [position_of(await client.recv()) for _ in range(3)] == [(8, 0), (8, 1), (8, 2)]
            cluster.conductors[0].publish(flashblock_frame(9, 0))
            assert position_of(await client.recv()) == (9, 0)
        async with connect(cluster.url + "?from=7.1") as client:
            assert [position_of(await client.recv()) for _ in range(3)] == [(7, 1), (7, 2), (8, 0)]
        async with connect(cluster.url + "?from=3.0", subprotocols=["flashblocks.frame.v4"]) as client:
            assert decode_frame(await client.recv()) == AnnounceGapFrame(3, 0, 0)
            assert decode_frame(await client.recv()).key == (7, 0)


async def test_new_proxy_fetches_history_for_resuming_subscribers():
    """A subscriber can resume across a proxy restart, whichever conductor the proxy asks for the history."""
    conductors = [FakeConductor() for _ in range(3)]
    urls = [await conductor.start() for conductor in conductors]
    past = [flashblock_frame(n, i) for n in (5, 6, 7) for i in range(3)]
    conductors[0].committed, conductors[1].committed = list(past), list(past)  # the third conductor has lost its log
    proxy = WebsocketProxy(Settings(port=0, upstream_ws=urls, backlog_blocks=3), structlog.get_logger())
    await proxy.start()
    async with connect(f"ws://127.0.0.1:{proxy.port}/ws?from=6.2") as resuming:
        for conductor in conductors:
            await conductor.wait_for_peers(1)
        conductors[0].publish(flashblock_frame(8, 0))
        assert [position_of(await resuming.recv()) for _ in range(5)] == [(6, 2), (7, 0), (7, 1), (7, 2), (8, 0)]
    async with connect(f"ws://127.0.0.1:{proxy.port}/ws") as fresh:
        assert position_of(await fresh.recv()) == (8, 0)
    async with connect(f"ws://127.0.0.1:{proxy.port}/ws?from=5.1&announce=1") as late:
        assert orjson.loads(await late.recv())["gap"]["block_number"] == 5
        assert position_of(await late.recv()) == (6, 0)
    await proxy.close()
    for conductor in conductors:
        await conductor.server.close()


async def test_subscriber_that_resumed_before_the_first_flashblock_is_told_of_its_gap():
    async with (
        ProxyHarness(resume_wait_ms=1) as cluster,
        connect(cluster.url + "?from=3.2", subprotocols=["flashblocks.frame.v4"]) as client,
    ):
        await asyncio.sleep(0.02)  # longer than the proxy waits for its history
        cluster.conductors[0].publish(flashblock_frame(7, 0))
        assert decode_frame(await client.recv()) == AnnounceGapFrame(3, 2, 2)
        assert decode_frame(await client.recv()).key == (7, 0)


@pytest.mark.extended
async def test_subscriber_that_resumed_at_a_new_proxy_does_not_get_republished_flashblocks():
    async with ProxyHarness() as cluster, connect(cluster.url + "?from=7.2") as client:
        await asyncio.sleep(cluster.proxy._settings.resume_wait_ms / 1000 + 0.05)
        cluster.conductors[0].publish(*(flashblock_frame(7, index) for index in range(3)))
        assert position_of(await client.recv()) == (7, 2)


async def test_subscriber_that_leaves_before_the_first_flashblock_is_released():
    async with ProxyHarness() as cluster:
        async with connect(cluster.url + "?from=7.2"):
            pass
        await until(lambda: cluster.proxy._subscribers.counters.closed_connections == 1, "its handler has ended")


async def test_subscriber_resuming_ahead_of_proxy_gets_no_duplicates():
    async with ProxyHarness() as cluster:
        conductor = cluster.conductors[0]
        conductor.publish(flashblock_frame(7, 0))
        async with connect(cluster.url) as other, connect(cluster.url + "?from=7.2") as ahead:
            assert position_of(await other.recv()) == (7, 0)
            conductor.publish(flashblock_frame(7, 1))
            assert position_of(await other.recv()) == (7, 1)
            conductor.publish(flashblock_frame(7, 2))
            assert position_of(await ahead.recv()) == (7, 2)


async def test_subscriber_that_knows_the_rewind_and_is_ahead_of_proxy_gets_no_duplicates():
    async with ProxyHarness() as cluster:
        conductor = cluster.conductors[0]
        conductor.server.publish(RewindFrame(2, 6, block_hash(6, last_index), 1, "test"))
        conductor.publish(flashblock_frame(7, 0, epoch=2))
        async with connect(cluster.url) as other:
            assert position_of(await other.recv()) == (7, 0)
            async with connect(cluster.url + "?from=7.2&rewind_epoch=2") as ahead:
                conductor.publish(flashblock_frame(7, 1, epoch=2))
                assert position_of(await other.recv()) == (7, 1)
                conductor.publish(flashblock_frame(7, 2, epoch=2))
                assert position_of(await ahead.recv()) == (7, 2)


async def test_heads_reach_only_the_subscribers_of_frames_even_while_they_wait_to_resume():
    first, second = (SealedFrame(number, block_hash(number, last_index), 1) for number in (5, 6))
    async with ProxyHarness(resume_wait_ms=60_000) as cluster:
        conductor = cluster.conductors[0]
        conductor.server.publish(first)
        await until(lambda: cluster.proxy.core.ordering.lineage.head == first)
        async with (
            connect(cluster.url + "?announce=true") as json,
            connect(cluster.url + "?from=7.0", subprotocols=["flashblocks.frame.v4"]) as new,
        ):
            assert decode_frame(await new.recv()) == first
            conductor.server.publish(second)
            assert decode_frame(await new.recv()) == second
            conductor.publish(frame := flashblock_frame(7, 0))
            assert await json.recv() == text_of(frame)


async def test_a_slow_subscriber_is_closed_with_1013_and_can_resume():
    async with ProxyHarness(message_buffer_size=2) as cluster, connect(cluster.url, max_size=None) as quick:
        # This subscriber does not read, so its buffers fill up after a few messages.
        slow = await connect(cluster.url, max_queue=1, max_size=None, create_connection=LinkClientConnection)
        index = 0
        while not cluster.proxy.status()["serving"]["lagged_connections"]:
            assert index < 200
            cluster.conductors[0].publish(flashblock_frame(7, index, size=500_000))
            assert position_of(await quick.recv()) == (7, index)
            index += 1
        seen = []
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                seen.append(position_of(await slow.recv()))
        assert closed.value.rcvd is not None and closed.value.rcvd.code == 1013
        assert "resume" in closed.value.rcvd.reason
        assert seen == [(7, i) for i in range(len(seen))]
        async with connect(f"{cluster.url}?from=7.{len(seen)}", max_size=None) as again:
            assert position_of(await again.recv()) == (7, len(seen))


async def test_send_timeout_disconnects_stuck_subscriber():
    async with ProxyHarness(message_buffer_size=1000, client_send_timeout_ms=0) as cluster:
        stuck = await connect(cluster.url, max_queue=1, max_size=None, create_connection=LinkClientConnection)
        index = 0
        async with connect(cluster.url, max_size=None) as quick:
            while not cluster.proxy.status()["serving"]["lagged_connections"]:
                assert index < 200
                cluster.conductors[0].publish(flashblock_frame(7, index, size=500_000))
                assert position_of(await quick.recv()) == (7, index)
                index += 1
                await asyncio.sleep(0.001)  # the clock advances only while the loop waits
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                await stuck.recv()
        assert closed.value.rcvd is not None and closed.value.rcvd.code == 1013


async def test_proxies_can_be_chained():
    async with ProxyHarness() as cluster:
        second = WebsocketProxy(Settings(port=0, upstream_ws=[cluster.url]), structlog.get_logger())
        await second.start()
        conductor = cluster.conductors[0]
        async with connect(f"ws://127.0.0.1:{second.port}/ws", subprotocols=["flashblocks.frame.v4"]) as client:
            frames = [flashblock_frame(7, i) for i in range(3)]
            conductor.publish(*frames)
            assert [decode_frame(await client.recv()) for _ in frames] == frames
        assert second.status()["upstreams"][0]["frames"]
        await second.close()


async def test_limits_reject_before_upgrade_and_free_slots():
    keys = ["shop:k1:1", "desk:k2"]
    async with ProxyHarness(api_keys=keys, instance_connection_limit=3, per_ip_connection_limit=2) as cluster:
        assert await cluster.get("/ws") == (404, b'{"message":"not found"}')
        assert await cluster.get("/ws/guess") == (401, b'{"message":"Invalid API key"}')
        from_elsewhere = {"additional_headers": {"X-Forwarded-For": "10.0.0.1, 10.0.0.2"}}
        rejected = {}
        async with connect(cluster.url + "/k1"), connect(cluster.url + "/k2") as second:
            for key, extra in (("k1", from_elsewhere), ("k2", {})):
                with pytest.raises(InvalidStatus) as error:
                    await connect(f"{cluster.url}/{key}", **extra)
                rejected[key] = (error.value.response.status_code, orjson.loads(error.value.response.body)["message"])
            assert rejected == {"k1": (429, "App limit exceeded"), "k2": (429, "IP limit exceeded")}
            async with connect(cluster.url + "/k2", **from_elsewhere):
                with pytest.raises(InvalidStatus) as error:
                    await connect(cluster.url + "/k2", **from_elsewhere)
                assert orjson.loads(error.value.response.body)["message"] == "Global limit"
            await second.close()
            async with connect(cluster.url + "/k2"):
                pass
        metrics = (await cluster.get("/metrics"))[1].decode()
        assert "\nwebsocket_proxy_unauthorized_requests 1\n" in metrics
        assert "\nwebsocket_proxy_rate_limited_requests 3\n" in metrics
        assert "\nwebsocket_proxy_per_ip_rate_limited_requests 1\n" in metrics
        assert "\nwebsocket_proxy_global_rate_limited_requests 1\n" in metrics
        assert "\nwebsocket_proxy_broadcast_queue_size 0\n" in metrics
        assert "\nwebsocket_proxy_message_send_duration_count 0\n" in metrics
        assert '\nwebsocket_proxy_connections_by_app{app="shop"} 1\n' in metrics


async def test_reserved_slots_require_valid_token(tmp_path):
    secret = bytes(range(32))
    (tmp_path / "jwt.hex").write_text(secret.hex())
    token = bearer_header(derive_stream_secret(secret), time.time())
    settings = {"instance_connection_limit": 1, "jwt_secret_path": str(tmp_path / "jwt.hex")}
    async with ProxyHarness(**settings) as cluster, connect(cluster.url):
        for headers in (
            {},
            bearer_header(secret, time.time()),
            bearer_header(derive_stream_secret(bytes(32)), time.time()),
        ):
            with pytest.raises(InvalidStatus):
                await connect(cluster.url, additional_headers=headers)
        async with connect(cluster.url, additional_headers=token):
            pass


async def test_public_pages_hide_upstream_urls():
    async with ProxyHarness() as cluster:
        for path in ("/status", "/metrics", "/healthz", "/readyz"):
            page = (await cluster.get(path))[1]
            assert not any(str(conductor.server.port).encode() in page for conductor in cluster.conductors), page
        assert b'upstream_messages{upstream="upstream-0"}' in (await cluster.get("/metrics"))[1]


async def test_a_request_that_never_becomes_a_websocket_frees_its_slot():
    async with ProxyHarness(instance_connection_limit=1) as cluster:
        for _ in range(3):
            assert (await cluster.get("/ws"))[0] == 426
        async with connect(cluster.url):
            pass


async def test_filters_match_current_receipt_format():
    log = FlashblockLog(token, (topic,), b"")
    async with (
        ProxyHarness(api_keys=["desk:k"]) as cluster,
        connect(f"{cluster.url}/k/filter?addresses=0x{token.hex()}") as by_emitter,
        connect(f"{cluster.url}/k/filter?topics=0x{topic.hex()}&addresses=0x{alice.hex()}&match=all") as by_all,
    ):
        to_alice = b"\x02" + alice
        cluster.conductors[0].publish(
            flashblock_frame(7, 0),
            flashblock_frame(7, 1, logs=(log,)),
            flashblock_frame(7, 2, logs=(log,), transaction=to_alice),
        )
        assert position_of(await by_emitter.recv()) == (7, 1)
        assert position_of(await by_emitter.recv()) == (7, 2)
        assert position_of(await by_all.recv()) == (7, 2)
        assert (await cluster.get("/ws/k/filter?addresses=0x12"))[0] == 400


async def test_health_probes_reflect_upstream_state():
    async with ProxyHarness(stale_after_ms=60_000) as cluster:
        assert (await cluster.get("/healthz"))[0] == 200
        code, body = await cluster.get("/readyz")
        assert (code, orjson.loads(body)["reason"]) == (503, "no flashblock yet")
        async with connect(cluster.url) as client:
            cluster.conductors[0].publish(flashblock_frame(7, 0))
            await client.recv()
        assert (await cluster.get("/readyz"))[0] == 200
        status = orjson.loads((await cluster.get("/status"))[1])
        assert (status["number"], status["index"], status["epoch"]) == (7, 0, 1)
        await cluster.conductors[0].server.close()
        while cluster.proxy.status()["upstreams"][0]["connected"]:
            assert (await cluster.get("/livez"))[0] == 200
        assert await cluster.get("/healthz") == (200, b'{"upstreams":1,"connected":0}'), "healthy without upstreams"
        assert orjson.loads((await cluster.get("/readyz"))[1])["reason"] == "no upstream is connected"
        assert (await cluster.get("/livez"))[0] == 200


async def test_foreign_upstreams_text_binary_and_brotli_are_one_stream():
    frames = [flashblock_frame(7, i, epoch=0) for i in range(3)]
    texts = [text_of(frame) for frame in frames]
    send = asyncio.Event()

    async def speak(connection):
        form = connection.request.path
        await send.wait()
        await connection.send(b"not a flashblock")
        for text in texts:
            packed = brotli.compress(text.encode(), quality=1)
            await connection.send({"/text": text, "/binary": text.encode(), "/brotli": packed}[form])
        await connection.wait_closed()

    async with serve(speak, "127.0.0.1", 0, compression=None) as foreign:
        port = foreign.sockets[0].getsockname()[1]
        urls = [f"ws://127.0.0.1:{port}/{form}" for form in ("text", "binary", "brotli")]
        proxy = WebsocketProxy(Settings(port=0, upstream_ws=urls), structlog.get_logger())
        await proxy.start()
        async with connect(f"ws://127.0.0.1:{proxy.port}/ws") as client:
            send.set()
            assert [await client.recv() for _ in frames] == texts
        async with connect(f"ws://127.0.0.1:{proxy.port}/ws", subprotocols=["flashblocks.frame.v4"]) as client:
            assert [decode_frame(await client.recv()) for _ in frames] == frames
        await proxy.close()


async def test_repeated_headers_do_not_disconnect_subscribers():
    async with ProxyHarness() as cluster, connect(cluster.url) as client:
        for path in ("/healthz", "/metrics", "/ws", "/nothing"):
            reader, writer = await asyncio.open_connection("127.0.0.1", cluster.proxy.port)
            twice = b"".join(b"%s: a\r\n" % name * 2 for name in (b"Accept", b"X-Forwarded-For", b"Origin", b"Upgrade"))
            writer.write(b"GET %s HTTP/1.1\r\nHost: a\r\n%s\r\n" % (path.encode(), twice))
            assert (await reader.readline()).startswith(b"HTTP/1.1 ")
            writer.close()
        cluster.conductors[0].publish(flashblock_frame(7, 0))
        assert await client.recv()
