"""No port of any component retains a partial request after its connection closes."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from tests.actors.links.partial_requests import SENT_BYTES, send_partial_frame, send_partial_message, send_post
from tests.fuzz.target import running_group
from tests.waiting import until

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


async def connect_and_abort(port, behave):
    for _ in range(CONNECTIONS):
        # The server may reject the connection.
        with suppress(OSError, AssertionError, TimeoutError, asyncio.IncompleteReadError):
            writer = await behave(port)
            try:
                async with asyncio.timeout(1.0):
                    await writer.drain()
            finally:
                writer.transport.abort()


@pytest.mark.long
@pytest.mark.timeout(300)
# Raised for connections that a port rejected half-way.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_no_port_retains_partial_requests(tmp_path):
    grown = {}
    async with running_group(tmp_path) as victim:
        ports = [(each.name, each.port, RPC_PORT_CASES) for each in victim.listening.rpc]
        ports += [(name, port, STREAM_PORT_CASES) for name, port in victim.listening.streams.items()]
        for name, port, behaviours in ports:
            for how, behave in behaviours.items():
                await connect_and_abort(port, behave)  # warm-up, so that one-time buffers are not counted
                before = victim.rss_mib
                await connect_and_abort(port, behave)
                with suppress(AssertionError):  # on a busy machine the last connections take a while to close
                    await until(lambda: victim.rss_mib - before <= GROWTH_MIB_MAX, wait_s_max=15.0)  # noqa: B023
                grown[name, how] = victim.rss_mib - before
        assert victim.log_problems() == []
    assert {where: mib for where, mib in grown.items() if mib > GROWTH_MIB_MAX} == {}
