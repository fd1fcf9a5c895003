"""No port of any component retains a partial request after its connection closes."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from flashblocks.chaos.faults.sockets import ESTABLISHED, parse_sockets
from tests.actors.links.partial_requests import SENT_BYTES, send_partial_frame, send_partial_message, send_post
from tests.fuzz.target import running_group
from tests.support.waiting import until

CLOSE_WAIT = 0x08
CONNECTIONS = 15
GROWTH_MIB_MAX = 20
"""Allowed memory growth after sending 45 MiB to a port; the running chain accounts for some."""
RPC_PORT_CASES = {
    "partial message": send_partial_message,
    "partial frame on the lifeline": partial(send_partial_frame, path="/lifeline"),
    "partial POST body": partial(send_post, body=bytes(SENT_BYTES), length=SENT_BYTES + 1),
}
STREAM_PORT_CASES = {
    name: partial(half, path="/ws") for name, half in (("message", send_partial_message), ("frame", send_partial_frame))
}


def open_peers(port):
    """Return the client port of each connection that the server at *port* has not closed."""
    sockets = parse_sockets(Path("/proc/net/tcp").read_text())
    return [each.remote_port for each in sockets if each.local_port == port and each.state in (ESTABLISHED, CLOSE_WAIT)]


async def connect_and_abort(port, behave):
    """Return once the server has closed its ends too. Until then, the data may wait in the kernel's buffers."""
    clients = set()
    for _ in range(CONNECTIONS):
        # The server may reject the connection.
        with suppress(OSError, AssertionError, TimeoutError, asyncio.IncompleteReadError):
            writer = await behave(port)
            clients.add(writer.get_extra_info("sockname")[1])
            try:
                async with asyncio.timeout(1.0):
                    await writer.drain()
            finally:
                writer.transport.abort()
    await until(lambda: clients.isdisjoint(open_peers(port)), f"port {port} has closed its connections")


@pytest.mark.release
@pytest.mark.timeout(300)
async def test_no_port_retains_partial_requests(tmp_path, monkeypatch):
    # Otherwise glibc raises this threshold, and freed buffers stay resident: more of them, the further the server lags.
    monkeypatch.setenv("MALLOC_MMAP_THRESHOLD_", str(128 * 1024))
    grown = {}
    async with running_group(tmp_path) as victim:
        ports = [(each.name, each.port, RPC_PORT_CASES) for each in victim.listening.rpc]
        ports += [(name, port, STREAM_PORT_CASES) for name, port in victim.listening.streams.items()]
        for name, port, behaviours in ports:
            for how, behave in behaviours.items():
                await connect_and_abort(port, behave)  # warm-up, so that one-time buffers are not counted
                before = victim.rss_mib
                await connect_and_abort(port, behave)
                with suppress(AssertionError):  # a handler may outlive its connection
                    await until(lambda: victim.rss_mib - before <= GROWTH_MIB_MAX, wait_s_max=15.0)  # noqa: B023
                grown[name, how] = victim.rss_mib - before
        assert victim.log_problems() == []
    assert {where: mib for where, mib in grown.items() if mib > GROWTH_MIB_MAX} == {}
