"""Which destinations bypass the HTTP proxy, and that every client follows that rule."""

import asyncio
import socketserver
import sys
import threading
from contextlib import aclosing, contextmanager, suppress

import pytest
from websockets.exceptions import WebSocketException

from flashblocks.actors.cluster.endpoints import decode_endpoints
from flashblocks.actors.fork.transport import HttpTransport
from flashblocks.actors.links.websocket.dial import connect_websocket
from flashblocks.cli.output import CommandError
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.http_proxy import bypasses_proxy
from flashblocks.proxy_choice import internal_proxy_for, proxy_for
from flashblocks.tracing.exporter_config import create_otlp_exporter
from flashblocks.tracing.jaeger_thrift import send_request
from tests.support.endpoints import make_endpoints
from tests.support.names import PUBLIC_NAME
from tests.support.waiting import WAIT_S_MAX, wait_until
from tests.system.namespaces import loopback_only

pytestmark = pytest.mark.usefixtures("own_names")

VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "grpc_proxy", "ws_proxy", "wss_proxy")


@pytest.mark.parametrize(
    "url",
    [
        *("http://127.0.0.2:4318", "https://localhost", "http://[::1]:4318/v1/traces", "http://0.0.0.0:4318"),
        *("http://user:secret@10.1.2.3", "100.64.0.9:4317", "ws://[fd00::1]", "http://[::ffff:192.168.0.1]"),
        *("http://jaeger:4318", "dns:///jaeger:4317", "https://Otel.Corp.Internal./", "otel.tracing.svc:4317"),
    ],
)
def test_private_destinations_bypass_the_proxy(url):
    assert bypasses_proxy(url)


async def test_a_name_is_private_from_its_first_private_lookup_on(own_names, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy.example")
    assert await internal_proxy_for("https://otel.example") == "http://proxy.example"
    own_names["otel.example"] = "10.1.2.3"
    assert await internal_proxy_for("https://otel.example") is None
    own_names.clear()
    assert await internal_proxy_for("https://otel.example") is None


def test_the_hosts_in_endpoints_json_bypass_the_proxy():
    decode_endpoints(make_endpoints(stream=["ws://edge.example:8550/ws"], ray_address="head.example:6379").encode())
    assert bypasses_proxy("http://edge.example:4318") and bypasses_proxy("http://head.example:4318")
    assert not bypasses_proxy(f"http://{PUBLIC_NAME}/edge.example")


@pytest.mark.extended
def test_a_public_address_bypasses_the_proxy_only_on_this_machine_or_a_host_of_the_cluster():
    program = (
        "import sys; from flashblocks.http_proxy import *; add_cluster_hosts(['11.0.0.2', '2a00::2']);"
        "print(*(bypasses_proxy(f'http://{each}') for each in sys.argv[1:]))"
    )
    with loopback_only() as network:
        network.run("ip", "address", "add", "11.0.0.1/32", "dev", "lo")
        assert network.run(sys.executable, "-c", program, "11.0.0.1", "11.0.0.2", "[2a00::2]") == "True True True\n"
        assert network.run(sys.executable, "-c", program, "11.0.0.3", "[2a00::3]") == "False False\n"


@contextmanager
def listening():
    """Yield the port of a server that rejects every request, and the list of their first bytes."""
    requests = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            requests.append(self.request.recv(65536))
            self.request.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_address[1], requests
        finally:
            server.shutdown()
            thread.join()


def export(url, protocol="http/protobuf"):
    # With this timeout, the exporter does not try again.
    exporter = create_otlp_exporter({"OTEL_EXPORTER_OTLP_ENDPOINT": url, "OTEL_EXPORTER_OTLP_PROTOCOL": protocol}, 0.5)
    exporter.export([])
    exporter.shutdown()


def export_over_grpc(url):
    export(url, "grpc")


def query_jaeger(url):
    Jaeger(url).by_id("0" * 32)


def read_stream(url):
    async def connect():
        async with connect_websocket(url.replace("http", "ws", 1), open_timeout=WAIT_S_MAX):
            pass

    asyncio.run(connect())


def call_fork_endpoint(url):
    class Transport(HttpTransport):
        aclose = HttpTransport.close

    async def post():
        async with aclosing(Transport()) as transport:
            await transport.post(url, b"{}")

    asyncio.run(post())


def post_to_jaeger(url):
    send_request(url, b"", "application/x-thrift")


CLIENTS = (export, post_to_jaeger, query_jaeger, read_stream, call_fork_endpoint)


def first_receiver(client, url, monkeypatch, spell=str.lower):
    """Return whether the proxy or the server gets the request of *client* for *url*, in which {} is the port."""
    with listening() as (proxy_port, proxied), listening() as (port, received):
        for name in VARIABLES:
            monkeypatch.setenv(spell(name), f"http://127.0.0.1:{proxy_port}")

        def is_sent():
            with suppress(OSError, CommandError, WebSocketException):
                client(url.format(port))
            return proxied or received

        wait_until(is_sent)
        return "proxy" if proxied else "server"


@pytest.mark.parametrize(("scheme", "spell"), [("http", str.lower), ("https", str.upper)])
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("host", ["127.0.0.1", PUBLIC_NAME])
def test_clients_use_the_proxy_only_for_a_public_host(client, host, scheme, spell, monkeypatch):
    expected = "proxy" if host == PUBLIC_NAME else "server"
    assert first_receiver(client, f"{scheme}://{host}:{{}}", monkeypatch, spell) == expected


@pytest.mark.parametrize("client", CLIENTS)
def test_a_name_with_a_private_address_is_exempt_only_for_spans(client, own_names, monkeypatch):
    """An office may resolve a chain's name to an address that only its proxy can reach."""
    own_names["private.example"] = "127.0.0.1"
    expected = "server" if client in (export, post_to_jaeger) else "proxy"
    assert first_receiver(client, "http://private.example:{}", monkeypatch) == expected


@pytest.mark.parametrize("spell", [str.lower, str.upper])
@pytest.mark.parametrize(("host", "expected"), [("a:b@127.0.0.1", "server"), (PUBLIC_NAME, "proxy")])
def test_grpc_uses_the_proxy_only_for_a_public_host(host, expected, spell, monkeypatch):
    assert first_receiver(export_over_grpc, f"http://{host}:{{}}", monkeypatch, spell) == expected


@pytest.mark.parametrize(
    ("url", "is_internal", "variables", "expected"),
    [
        ("http://public.example", True, {"HTTP_PROXY": "a:1", "HTTPS_PROXY": "b:2"}, None),
        ("ws://public.example", True, {"HTTP_PROXY": "a:1", "HTTPS_PROXY": "b:2"}, None),
        ("https://public.example", True, {"HTTP_PROXY": "a:1", "HTTPS_PROXY": "b:2"}, "http://b:2"),
        ("wss://public.example", False, {"HTTP_PROXY": "a:1"}, None),
        ("wss://public.example", False, {"ALL_PROXY": "http://c:3/"}, "http://c:3"),
        ("http://public.example", False, {"ALL_PROXY": "socks5://c:3"}, None),
        ("ws://a:b@x.public.example:1", False, {"HTTP_PROXY": "a:1", "no_proxy": "public.example"}, None),
        ("http://public.example", False, {"HTTP_PROXY": "a:1", "NO_PROXY": "*"}, None),
    ],
)
async def test_the_proxy_for_a_url(url, is_internal, variables, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert (await internal_proxy_for(url) if is_internal else proxy_for(url)) == expected
