"""Every port of every component, all in one process: what was half said on it is gone with its connection."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from tests.actors.links.partial_requests import SENT_BYTES, send_partial_frame, send_partial_message, send_post
from tests.fuzz.target import running_group
from tests.waiting import until

CONNECTIONS = 15
GROWTH_MIB_MAX = 20
"""Of 45 MiB that were sent to a port; the chain goes on, and takes some meanwhile."""
RPC_PORT_CASES = {
    "half a message": send_partial_message,
    "half a frame on a lifeline": partial(send_partial_frame, path="/lifeline"),
    "half an upload": partial(send_post, body=bytes(SENT_BYTES), length=SENT_BYTES + 1),
}
STREAM_PORT_CASES = {
    name: partial(half, path="/ws") for name, half in (("message", send_partial_message), ("frame", send_partial_frame))
}


async def connect_and_abort(port, behave):
    for _ in range(CONNECTIONS):
        with suppress(OSError, AssertionError, TimeoutError, asyncio.IncompleteReadError):  # it may refuse us
            writer = await behave(port)
            try:
                async with asyncio.timeout(1.0):
                    await writer.drain()
            finally:
                writer.transport.abort()


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # where a port refused us in between
async def test_no_port_retains_partial_requests(tmp_path):
    grown = {}
    async with running_group(tmp_path) as victim:
        ports = [(each.name, each.port, RPC_PORT_CASES) for each in victim.listening.rpc]
        ports += [(name, port, STREAM_PORT_CASES) for name, port in victim.listening.streams.items()]
        for name, port, behaviours in ports:
            for how, behave in behaviours.items():
                await connect_and_abort(port, behave)  # buffers that are made once are there
                before = victim.rss_mib
                await connect_and_abort(port, behave)
                with suppress(AssertionError):  # on a busy machine the last of them take a while to be over
                    await until(lambda: victim.rss_mib - before <= GROWTH_MIB_MAX, wait_s_max=15.0)  # noqa: B023
                grown[name, how] = victim.rss_mib - before
        assert victim.log_problems() == []
    assert {where: mib for where, mib in grown.items() if mib > GROWTH_MIB_MAX} == {}
