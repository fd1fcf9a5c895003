"""Streams through the nginx and HAProxy files in examples/load-balancers, and the heartbeats that nginx needs."""

import asyncio
import re
import shutil
from contextlib import asynccontextmanager
from itertools import pairwise

import aiohttp
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from tests.actors.websocket_proxy.filtered_frames import BY_ADDRESS, frames, publish
from tests.actors.websocket_proxy.upstreams import ProxyHarness, position_of
from tests.support.ports import CLOSED_ADDRESS, free_ports
from tests.system.reverse_proxies import documented, running

KEY = "key1234"
KEYS = {"api_keys": [f"shop:{KEY}"], "public_access_enabled": True}
NGINX_SILENCE_S = 8


async def publish_blocks(cluster, numbers, interval_s):
    for number in numbers:
        await publish(cluster, frames([number]))
        await asyncio.sleep(interval_s)


@pytest.mark.parametrize(
    ("query", "interval_s", "settings"),
    [(BY_ADDRESS, 1, {}), (BY_ADDRESS, 1, {"client_ping_enabled": False}), ("", 10, {"stale_after_ms": 30_000})],
)
async def test_stream_is_silent_only_once_a_flashblock_is_overdue(query, interval_s, settings, idle_clock):
    idle_clock.speed = 100
    now = asyncio.get_running_loop().time
    received_at = []

    async def record(link):
        async for _ in link:
            received_at.append(now())

    async with (
        ProxyHarness(client_ping_interval_ms=600_000, subscriber_ping_interval_ms=600_000, **settings) as cluster,
        aiohttp.ClientSession() as session,
        session.ws_connect(f"{cluster.url}?{query}", autoping=False) as link,
    ):
        reader = asyncio.create_task(record(link))
        started_at = now()
        await publish_blocks(cluster, range(7, 7 + 20 // interval_s), interval_s)
        ended_at = now()
        await asyncio.sleep(NGINX_SILENCE_S)
        reader.cancel()
    times = sorted([started_at, *received_at, ended_at])
    assert max(later - earlier for earlier, later in pairwise(times)) < NGINX_SILENCE_S - 3
    assert times[-1] < ended_at + 1


@asynccontextmanager
async def behind(program, cluster, directory):
    """Run a shipped file with logging, in front of one proxy and one that is down. Yield its URL."""
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    (port,) = free_ports(1)
    text = re.sub(r"127.0.0.1:(8545|8555|8560)", CLOSED_ADDRESS, documented(program))
    text = text.replace(":8550", f":{cluster.proxy.port}")
    text = re.sub(r"(listen |bind :)8000", lambda found: f"{found[1].strip(':')}127.0.0.1:{port}", text)
    if program == "nginx":
        text = text.replace("server {", "server { access_log access.log;")
    else:
        text = text.replace("mode http", "mode http\n    log stderr local0\n    option httplog")
    with running(program, text, directory, port):
        yield f"ws://127.0.0.1:{port}"


@pytest.mark.extended
@pytest.mark.parametrize("program", ["nginx", "haproxy"])
async def test_every_path_is_served_and_no_key_is_logged(program, tmp_path, capfd):
    async with ProxyHarness(stale_after_ms=600_000, **KEYS) as cluster:
        await publish(cluster, frames([7, 8], [(7, 2)]))
        async with behind(program, cluster, tmp_path) as url:
            for path, first in {
                "/ws": (8, 0),
                "/ws?announce=true&from=7.1&rewind_epoch=0": (7, 1),
                f"/ws/{KEY}": (8, 0),
                f"/ws/{KEY}/filter?{BY_ADDRESS}&from=7.0&format=binary": (7, 2),
            }.items():
                async with connect(url + path) as stream:
                    assert position_of(await stream.recv()) == first, path
            for path, status in {f"/ws/{KEY}5": (401,), "/status": (403, 404), "/wsx": (403, 404)}.items():
                with pytest.raises(InvalidStatus) as refused:
                    await connect(url + path)
                assert refused.value.response.status_code in status, path
    logs = capfd.readouterr().err + "".join(each.read_text() for each in tmp_path.glob("*.log"))
    assert "/status" in logs
    assert KEY not in logs


@pytest.mark.release
@pytest.mark.timeout(60)
async def test_nginx_keeps_a_quiet_stream_until_its_proxy_is_stale(tmp_path):
    async with ProxyHarness(**KEYS) as cluster:
        await publish(cluster, frames([6]))
        async with (
            behind("nginx", cluster, tmp_path) as url,
            connect(f"{url}/ws/{KEY}/filter?{BY_ADDRESS}", ping_interval=None) as stream,
        ):
            await publish_blocks(cluster, range(7, 19), 1)
            await publish(cluster, frames([19], [(19, 1)]))
            assert position_of(await stream.recv()) == (19, 1)
            with pytest.raises(ConnectionClosed):
                await stream.recv()
