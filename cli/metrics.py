"""``flashblocks metrics``: merge all components' metrics, or list targets for Prometheus HTTP discovery."""

import argparse
import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.placement import LOOPBACK, http_url
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_notice
from flashblocks.wire.host_port import split_host_port

SCRAPER_SILENT_S_MAX = 10.0
SCRAPE_S_MAX = 2.0
TEXT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS = "application/openmetrics-text"
OPENMETRICS_TYPE = f"{OPENMETRICS}; version=1.0.0; charset=utf-8"


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks metrics`` to *parser*."""
    add_name_option(parser)
    parser.add_argument(
        "--targets",
        action="store_true",
        help="print the scrape targets in Prometheus HTTP service discovery format, instead of the metrics",
    )
    parser.add_argument(
        "--serve",
        metavar="HOST:PORT",
        help="serve the merged /metrics and /targets at this address until Ctrl-C (default: print once)",
    )


def run(options: argparse.Namespace) -> int:
    """Print the metrics or the targets, or serve both over HTTP."""
    found = load_endpoints(find_cluster(options.name))
    if options.serve is not None:
        return _serve(options.serve, lambda: load_endpoints(find_cluster(options.name)))
    if options.targets:
        print_json(discovery_targets(found))
    else:
        silent: list[str] = []
        print(asyncio.run(collect(found, on_failure=silent.append)).rstrip())
        if silent and len(silent) == len(found.components()):
            raise CommandError("no component responded; check: flashblocks status")
        if silent:
            print_notice(f"no metrics from: {', '.join(silent)}")
    return 0


def scrape_addresses(found: Endpoints) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield (host:port, labels) for every component in ``endpoints.json``."""
    for instance, component, process in found.components():
        url = process.metrics or process.rpc or process.engine or process.http
        yield urlsplit(url).netloc, {"component": component, "name": instance}


def discovery_targets(found: Endpoints) -> list[dict[str, Any]]:
    """Return the response for Prometheus HTTP service discovery (`http_sd_config`)."""
    return [
        {"targets": [address], "labels": {**labels, "cluster": found.name}}
        for address, labels in scrape_addresses(found)
    ]


async def collect(
    found: Endpoints, *, openmetrics: bool = False, on_failure: Callable[[str], None] = lambda name: None
) -> str:
    """Scrape all components and merge their metrics into one labelled exposition.

    A component that does not respond has only `flashblocks_scrape_up 0`, and *on_failure* gets its name. With
    *openmetrics*, trace ids are included as exemplars.
    """
    import aiohttp

    from flashblocks.tracing.exposition import merge

    async def scrape(session: aiohttp.ClientSession, address: str) -> str | None:
        try:
            accept = {"Accept": OPENMETRICS_TYPE} if openmetrics else {}
            async with session.get(f"http://{address}/metrics", headers=accept) as response:
                text: str = await response.text()
                return text if response.status == 200 else None
        except TimeoutError, aiohttp.ClientError, OSError:
            return None

    addresses = list(scrape_addresses(found))
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=SCRAPE_S_MAX)) as session:
        texts = await asyncio.gather(*(scrape(session, address) for address, _ in addresses))
    parts = []
    for (_, labels), text in zip(addresses, texts, strict=True):
        if text is None:
            on_failure(f"{labels['name']}/{labels['component']}")
        parts.append((labels, f"flashblocks_scrape_up {int(text is not None)}\n{text or ''}"))
    return merge(parts, openmetrics=openmetrics)


def _serve(address: str, find_endpoints: Callable[[], Endpoints]) -> int:
    import orjson

    class Handler(BaseHTTPRequestHandler):
        timeout = SCRAPER_SILENT_S_MAX  # each connection has a thread

        def handle(self) -> None:
            """Serve a connection, without a traceback if the scraper leaves early."""
            with suppress(ConnectionError):
                super().handle()

        def do_GET(self) -> None:
            """Serve /metrics or /targets."""
            try:
                self._route()
            except CommandError as error:  # the cluster has stopped
                self._answer(503, "text/plain", f"{error}\n".encode())

        def _route(self) -> None:
            if self.path == "/metrics":
                openmetrics = OPENMETRICS in self.headers.get("Accept", "")
                text = asyncio.run(collect(find_endpoints(), openmetrics=openmetrics))
                self._answer(200, OPENMETRICS_TYPE if openmetrics else TEXT_TYPE, text.encode())
            elif self.path == "/targets":
                self._answer(200, "application/json", orjson.dumps(discovery_targets(find_endpoints())))
            else:
                self._answer(404, "text/plain", b"/metrics or /targets\n")

        def _answer(self, status: int, content_type: str, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            """Suppress per-request logging."""

    class Server(ThreadingHTTPServer):
        def server_bind(self) -> None:
            if self.address_family == socket.AF_INET6:
                self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` accepts IPv4 too
            super().server_bind()

    try:
        host, port = split_host_port(address)
        host = host or LOOPBACK
        Server.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        server = Server((host, port), Handler)
    except (OSError, ValueError, TypeError) as error:
        raise CommandError(f"--serve {address}: {error}") from None
    print_notice(f"serving {http_url(host, server.server_port)}/metrics and /targets until Ctrl-C")
    with server:
        server.serve_forever()
    return 0
