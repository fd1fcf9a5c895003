"""`flashblocks metrics` against real servers: merged metrics, discovery targets and unreachable components."""

import asyncio
import json
import socket

import structlog
from prometheus_client import CollectorRegistry, Counter
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.cli.main import main
from flashblocks.cli.metrics import collect, discovery_targets, scrape_addresses
from tests.support.endpoints import make_endpoints
from tests.support.ports import CLOSED_ADDRESS, CLOSED_PORT


def endpoints(port: int):
    return make_endpoints(
        name="c",
        groups=[{"name": "sequencer-0", "actors": {"conductor": {"rpc": f"http://127.0.0.1:{port}", "pid": 1}}}],
        proxies=[{"name": "proxy-0", "http": f"http://{CLOSED_ADDRESS}"}],
        ingress=[{"name": "ingress-0", "http": f"http://127.0.0.1:{port}"}],
    )


def test_every_component_is_a_target_with_its_name() -> None:
    found = discovery_targets(endpoints(7))
    assert [target["targets"] for target in found] == [["127.0.0.1:7"], [CLOSED_ADDRESS], ["127.0.0.1:7"]]
    assert found[0]["labels"] == {"component": "conductor", "name": "sequencer-0", "cluster": "c"}
    assert json.dumps(found)


async def test_merges_metrics_and_flags_unreachable_components() -> None:
    registry = CollectorRegistry()
    Counter("things", "Things", registry=registry).inc(3)
    server = RpcServer("127.0.0.1", 0, {}, name="t", log=structlog.get_logger(), registry=registry)
    await server.start()
    try:
        text = await collect(endpoints(server.port))
        families = list(text_string_to_metric_families(await collect(endpoints(server.port), openmetrics=True)))
    finally:
        await server.close()
    assert 'things_total{component="conductor",name="sequencer-0"} 3.0' in text.splitlines()
    assert text.count("# TYPE things_total counter") == 1
    assert 'flashblocks_scrape_up{component="websocket-proxy",name="proxy-0"} 0' in text.splitlines()
    assert {family.name for family in families} == {
        "things",
        "flashblocks_scrape_up",
        "flashblocks_telemetry_dropped",
        "flashblocks_log_lines_suppressed",
        "flashblocks_rpc_waiting_reads",
    }


def test_reports_scrape_status_when_all_components_are_down() -> None:
    text = asyncio.run(collect(endpoints(CLOSED_PORT)))
    assert text.count("flashblocks_scrape_up{") == len(list(scrape_addresses(endpoints(CLOSED_PORT)))) == 3
    assert "} 1" not in text


def test_fails_if_no_component_responds(monkeypatch, capsys) -> None:
    monkeypatch.setattr("flashblocks.cli.metrics.find_cluster", lambda name: None)
    monkeypatch.setattr("flashblocks.cli.metrics.load_endpoints", lambda run: endpoints(CLOSED_PORT))
    assert main(["metrics"]) == 1
    assert "no component responded" in capsys.readouterr().err
    assert main(["metrics", "--serve", "127.0.0.1:99999"]) == 1
    assert "--serve" in capsys.readouterr().err


def test_a_silent_scraper_is_disconnected(monkeypatch) -> None:
    received = []

    def serve_one_scraper(server) -> None:
        with socket.create_connection(server.server_address) as scraper:
            server.handle_request()
            received.append(scraper.recv(1))

    monkeypatch.setattr("flashblocks.cli.metrics.find_cluster", lambda name: None)
    monkeypatch.setattr("flashblocks.cli.metrics.load_endpoints", lambda run: endpoints(CLOSED_PORT))
    monkeypatch.setattr("flashblocks.cli.metrics.SCRAPER_SILENT_S_MAX", 0.01)
    monkeypatch.setattr("http.server.ThreadingHTTPServer.serve_forever", serve_one_scraper)
    assert main(["metrics", "--serve", "127.0.0.1:0"]) == 0
    assert received == [b""]
