"""A component's servers survive a lack of file descriptors, and leave some to the rest of the process."""

import asyncio
import os
import resource
import socket
from contextlib import ExitStack, suppress

import pytest
import structlog
from structlog.testing import capture_logs

from flashblocks.actors.component import event_loop
from flashblocks.actors.component.open_files import first_reserved_descriptor
from flashblocks.actors.component.process import create_runner
from tests.support.waiting import WAIT_S_MAX


@pytest.mark.parametrize("is_reserve_used", [False, True])
def test_client_waits_until_a_descriptor_is_free(is_reserve_used, monkeypatch):
    monkeypatch.setattr(event_loop, "ACCEPT_RETRY_S", 0)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    errors = []

    async def connect_during_shortage():
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
        accepted = asyncio.Queue()
        server = await asyncio.start_server(lambda reader, writer: accepted.put_nowait(writer), "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()) as client:
            with ExitStack() as files:
                files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
                resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
                descriptor = 0
                with suppress(OSError):
                    while is_reserve_used or descriptor < first_reserved_descriptor():
                        files.callback(os.close, descriptor := os.dup(client.fileno()))
                for _ in range(50):
                    await asyncio.sleep(0)
                assert accepted.empty()
            (await asyncio.wait_for(accepted.get(), WAIT_S_MAX)).close()
        server.close()

    with capture_logs() as logs, create_runner(structlog.get_logger()) as runner:
        runner.run(connect_during_shortage())
    assert not errors
    assert [each["event"] for each in logs if each["log_level"] == "warning"] == ["cannot accept connections"]
