"""`flashblocks run` serves its documented number of clients under a shell's limit on open files, or names its own."""

import socket
import subprocess
import sys
from contextlib import ExitStack, suppress

import orjson
import pytest

from flashblocks.actors.component.open_files import raise_open_files_limit
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_S_MAX

pytestmark = pytest.mark.extended

HARD_LIMIT = 8192
CLIENT_ADDRESSES = 8
HANDSHAKE = (
    b"GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
PROXY = (
    "websocket-proxy --upstream-ws ws://127.0.0.1:{unused} --instance-connection-limit 2000 "
    "--per-ip-connection-limit 500 --client-ping-enabled false"
)
PAGE = "page --endpoints-path /dev/null --connections-max 4096 --idle-s-max 3600"


def is_served(clients: ExitStack, port: int, number: int, request: bytes) -> bool:
    source = (f"127.0.0.{1 + number % CLIENT_ADDRESSES}", 0)
    with suppress(ConnectionError):
        client = clients.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_S_MAX, source))
        client.sendall(request)
        return client.recv(4096).startswith((b"HTTP/1.1 101", b"HTTP/1.1 200"))
    return False


@pytest.mark.parametrize("hard", [1024, HARD_LIMIT])
@pytest.mark.parametrize(
    ("arguments", "configured", "message"),
    [(PROXY, 2000, HANDSHAKE), (PAGE, 4096, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")],
    ids=["stream", "rpc"],
)
def test_connection_limit_holds_or_is_lowered_at_startup(arguments, configured, message, hard):
    hard = min(hard, raise_open_files_limit())
    port, unused = free_ports(2)
    command = [sys.executable, "-m", "flashblocks.cli.main", "run", *arguments.format(unused=unused).split()]
    shell = ["sh", "-c", f'ulimit -Sn 1024; ulimit -Hn {hard}; exec "$@"', "sh"]
    with subprocess.Popen([*shell, *command, f"--port={port}"], stderr=subprocess.PIPE) as process:
        with ExitStack() as clients:
            clients.callback(process.kill)
            limit = configured
            while (record := orjson.loads(process.stderr.readline()))["event"] != "serving":
                if record["event"] == "connection limit lowered":
                    limit = record["connections_max"]
                    assert record["connections_per_ip_max"] < limit
            assert limit == configured if hard == HARD_LIMIT else limit > 600
            assert sum(is_served(clients, port, number, message) for number in range(limit + 200)) == limit
        assert b"Traceback" not in process.stderr.read()
