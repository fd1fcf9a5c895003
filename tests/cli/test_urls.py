"""Every command sends a URL's credentials, follows the proxy variables, and prints no password."""

import asyncio
import socketserver
import sys
import threading
from base64 import b64encode
from contextlib import suppress

import aiohttp
import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.cli.main import main
from flashblocks.client import StreamRefused, preconfirmed, stream
from flashblocks.tracing.exporter_config import create_otlp_exporter
from tests.support.names import PUBLIC_NAME
from tests.support.ports import CLOSED_ADDRESS, free_ports
from tests.support.waiting import WAIT_S_MAX, until

pytestmark = pytest.mark.usefixtures("own_names")

SECRET = "hunter2"
LOGIN = f"team:{SECRET}%40%2F%C3%A4%E2%82%AC"
AUTHORIZATION = "Basic " + b64encode(f"team:{SECRET}@/ä€".encode()).decode()
PROXY_LOGIN = f"office:{SECRET}%23"
PROXY_AUTHORIZATION = "Basic " + b64encode(f"office:{SECRET}#".encode()).decode()
TRACE_ID = "ab" * 16
COMMANDS = (
    "watch --url ws://{}/stream",
    "audit --stream ws://{}/stream --rpc http://{}/rpc --json --report report.html",
    "audit --stream ws://{}/stream --rpc http://{}/rpc --fault true --report report.html",
    "load --rpc http://{}/rpc --key-file key --yes",
    f"trace {TRACE_ID} --jaeger http://{{}}/jaeger",
    "status --conductor http://{}/rpc --json",
    "call conductor_leader --on http://{}/rpc --json",
    "call conductor_pause --conductor http://{}/rpc --jwt-secret key",
    "rewind 1 --reason test --conductor http://{}/rpc --jwt-secret key",
)


class Gateway(socketserver.ThreadingTCPServer):
    """An HTTP server and proxy that records each request's headers by its path's first segment, and answers with text.

    It answers only once it has all `expected` paths, because a command may end at its first failure.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), GatewayHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.expected = set()
        self.requests = {}
        self.is_complete = threading.Event()

    def header(self, name):
        return {path: headers.get(name) for path, headers in self.requests.items()}


class GatewayHandler(socketserver.StreamRequestHandler):
    def handle(self):
        headers = {}
        with suppress(OSError, ValueError):  # the client has left
            while True:
                method, target, _ = self.rfile.readline().decode().split()
                while line := self.rfile.readline().decode().strip():
                    name, _, value = line.partition(": ")
                    headers[name.lower()] = ", ".join(filter(None, [headers.get(name.lower()), value]))
                if method != "CONNECT":
                    break
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            self.rfile.read(int(headers.get("content-length", 0)))
            self.server.requests[target.removeprefix("http://").split("/")[1].partition("?")[0]] = headers
            if self.server.expected <= set(self.server.requests):
                self.server.is_complete.set()
            self.server.is_complete.wait(WAIT_S_MAX)
            self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello")


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "run"))
    (tmp_path / "key").write_text("11" * 32)
    (tmp_path / "netrc").write_text("default login other password other")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    with Gateway() as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.01,))).start()
        yield server
        server.is_complete.set()
        server.shutdown()
        thread.join()


def run(command, authority):
    try:
        return main(command.replace("{}", authority).split())
    except SystemExit as end:
        return end.code


def printed(capsys, directory):
    return "".join([*capsys.readouterr(), *(path.read_text() for path in directory.glob("*.html"))])


@pytest.mark.parametrize("route", ["HTTP_PROXY", "http_proxy", "private", "NO_PROXY"])
@pytest.mark.parametrize("command", COMMANDS)
def test_command_sends_credentials_by_the_right_route(command, route, gateway, monkeypatch, capsys, tmp_path):
    gateway.expected = {word.rpartition("/")[2] for word in command.split() if "{}" in word}
    is_proxied = route.lower() == "http_proxy"
    monkeypatch.setenv(route if is_proxied else "HTTP_PROXY", f"{PROXY_LOGIN}@{gateway.address}")
    if route == "NO_PROXY":
        monkeypatch.setattr("flashblocks.proxy_choice.bypasses_proxy", lambda _: False)  # as if loopback were public
        monkeypatch.setenv("NO_PROXY", "other.example, 127.0.0.0/8")
    assert run(command, f"{LOGIN}@{PUBLIC_NAME if is_proxied else gateway.address}") != 0
    assert gateway.header("authorization") == dict.fromkeys(gateway.expected, AUTHORIZATION)
    assert set(gateway.header("proxy-authorization").values()) == {PROXY_AUTHORIZATION if is_proxied else None}
    assert SECRET not in printed(capsys, tmp_path)


def test_a_quote_in_a_password_is_hidden_too(capsys):
    assert run("status --conductor http://{} --json", f'team:"{SECRET}@{CLOSED_ADDRESS}') != 0
    assert SECRET not in "".join(capsys.readouterr())


@pytest.mark.parametrize("command", [each for each in COMMANDS if "--jwt-secret" in each])
def test_a_jwt_is_not_shown_to_the_proxy(command, gateway, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", gateway.address)
    assert run(command, PUBLIC_NAME) != 0
    assert not gateway.requests


MISTAKES = (
    *COMMANDS,
    "up --fork http://{}/rpc --groups 0",
    "up --l1 http://{} --groups 0",
    "up --otlp ftp://{}",
    "call conductor_leader --on ftp://{}",
    "status --conductor {}",
    "status --conductr http://{}",
    "run websocket-proxy --upstream-ws ws://{} --port ws://{}",
    "http://{}",
)


@pytest.mark.parametrize(
    "authority",
    [f"team:{SECRET}/x@host.example", f"team:x#{SECRET}@host.example", f"{LOGIN}@host.example:x", f"{LOGIN}@[::1"],
)
@pytest.mark.parametrize("command", MISTAKES)
def test_malformed_url_is_refused_without_its_password(command, authority, gateway, capsys, tmp_path):
    assert run(command, authority) != 0
    assert (text := printed(capsys, tmp_path)) and SECRET not in text


@pytest.mark.parametrize("proxy", [f"ftp://{PROXY_LOGIN}@proxy.example", f"http://office:{SECRET}/x@proxy.example"])
@pytest.mark.parametrize(
    "command", [each for each in COMMANDS if each.startswith(("load", "trace", "call conductor_l"))]
)
def test_malformed_proxy_is_named_without_its_password(command, proxy, gateway, monkeypatch, capsys, tmp_path):
    monkeypatch.setenv("HTTP_PROXY", proxy)
    assert run(command, PUBLIC_NAME) != 0
    assert "HTTP_PROXY is not a URL" in (text := printed(capsys, tmp_path)) and SECRET not in text


@pytest.mark.parametrize("read", [lambda url: anext(stream(url)), lambda url: preconfirmed(url, bytes(32))])
async def test_python_client(read, gateway, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", f"{PROXY_LOGIN}@{gateway.address}")
    with pytest.raises(StreamRefused, match="not a flashblock stream"):
        await read(f"ws://{LOGIN}@{PUBLIC_NAME}/stream")
    assert gateway.header("authorization") == {"stream": AUTHORIZATION}
    with pytest.raises(ValueError, match="expected a WebSocket URL") as raised:
        await read(f"http://{LOGIN}@{PUBLIC_NAME}/stream")
    assert SECRET not in str(raised.value)


def test_collector_gets_credentials(gateway, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", f"{PROXY_LOGIN}@{gateway.address}")
    exporter = create_otlp_exporter({"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOGIN}@{PUBLIC_NAME}"})
    exporter.export([])
    exporter.shutdown()
    assert gateway.header("authorization") == {"v1": AUTHORIZATION}
    assert gateway.header("proxy-authorization") == {"v1": PROXY_AUTHORIZATION}


def test_collector_gets_the_login_of_netrc_if_it_has_no_other(gateway):
    exporter = create_otlp_exporter({"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{gateway.address}"})
    exporter.export([])
    exporter.shutdown()
    assert gateway.header("authorization") == {"v1": "Basic " + b64encode(b"other:other").decode()}


@pytest.mark.extended
async def test_component_sends_credentials_and_shows_none(gateway, monkeypatch, tmp_path):
    port, metrics_port = free_ports(2)
    upstreams = f"ws://{LOGIN}@{gateway.address}/stream,ws://{LOGIN}@{CLOSED_ADDRESS}/ws"
    words = f"run websocket-proxy --port {port} --upstream-ws {upstreams}"
    words += f" --metrics-addr 127.0.0.1:{metrics_port} --jwt-secret-path key --log-level debug"
    with (log := tmp_path / "log").open("w") as output:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "flashblocks.cli.main", *words.split(), stdout=output, stderr=output
        )
    try:
        await until(lambda: all(text in log.read_text() for text in ("serving", "not a flashblock stream")))
        async with aiohttp.ClientSession() as session:
            metrics = await (await session.get(f"http://127.0.0.1:{metrics_port}/metrics")).text()
    finally:
        process.terminate()
        await process.wait()
    assert gateway.header("authorization") == {"stream": AUTHORIZATION}
    assert all(gateway.address in text and SECRET not in text for text in (metrics, log.read_text()))
