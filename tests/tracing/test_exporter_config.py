"""Tests for the OTEL_* variables, alone and combined, and for export to a real gRPC collector."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from flashblocks.tracing import names
from flashblocks.tracing.cluster_variables import cluster_variables
from flashblocks.tracing.collector_check import check_collector
from flashblocks.tracing.collector_variables import collector_variables, parse_collector_url
from flashblocks.tracing.context import TraceContext, failover_root
from flashblocks.tracing.exporter_config import (
    BATCH_DELAY_MS,
    BATCH_SPANS_MAX,
    EXPORT_TIMEOUT_MS,
    GRPC,
    HTTP,
    QUEUE_SPANS_MAX,
    BatchConfig,
    create_exporters,
    is_sampled,
    is_tracing_enabled,
    read_batch_config,
    read_protocol,
    read_sample_ratio,
)
from flashblocks.tracing.otlp_json import FileExporter
from flashblocks.tracing.reader import read_files
from flashblocks.tracing.tracer import create_tracer
from tests.support.ports import CLOSED_ADDRESS
from tests.tracing.http_server import serving

COLLECTOR = "http://127.0.0.1:4318"


class GrpcCollector(trace_service_pb2_grpc.TraceServiceServicer):
    def __init__(self) -> None:
        self.requests: list[trace_service_pb2.ExportTraceServiceRequest] = []
        self.headers: dict[str, str] = {}
        self._server = grpc.server(ThreadPoolExecutor(2))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self, self._server)
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        self._server.start()

    def Export(self, request, context):
        self.requests.append(request)
        self.headers = dict(context.invocation_metadata())
        return trace_service_pb2.ExportTraceServiceResponse()

    def close(self) -> None:
        self._server.stop(None).wait()


@pytest.fixture
def grpc_collector() -> Iterator[GrpcCollector]:
    collector = GrpcCollector()
    yield collector
    collector.close()


@pytest.mark.parametrize("scheme", ["http://", ""])
def test_a_collector_gets_the_spans_over_grpc_with_the_headers(tmp_path, monkeypatch, grpc_collector, scheme):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"{scheme}127.0.0.1:{grpc_collector.port}")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=blocks")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_INSECURE", "true")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test,service.name=overruled")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "my-chain")
    for name, value in cluster_variables(os.environ, "blue").items():
        monkeypatch.setenv(name, value)
    tracer = create_tracer("conductor", "sequencer-3", tmp_path)
    root = failover_root(901, 4)
    tracer.record_root(root, "failover", 1.0, 1.2, {"epoch": 4})
    tracer.flush()
    tracer.close()
    (resource,) = grpc_collector.requests[0].resource_spans
    (span,) = resource.scope_spans[0].spans
    assert (span.name, span.trace_id.hex()) == ("failover", f"{root.trace_id:032x}")
    attributes = {each.key: each.value.string_value for each in resource.resource.attributes}
    assert attributes["service.name"] == "conductor"
    assert attributes["service.instance.id"] == "sequencer-3"
    assert attributes["service.namespace"] == "my-chain"
    assert attributes["deployment.environment.name"] == "test"
    assert grpc_collector.headers["x-tenant"] == "blocks"
    assert attributes[names.CLUSTER] == "blue"
    assert [(each.name, each.cluster) for each in read_files(tmp_path)] == [("failover", "blue")]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, HTTP),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, GRPC),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}, HTTP),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}, HTTP),
    ],
)
def test_protocol_selection(variables, expected):
    assert read_protocol(variables) == expected


@pytest.mark.parametrize(
    ("variables", "url"),
    [
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": COLLECTOR}, COLLECTOR + "/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": COLLECTOR + "/"}, COLLECTOR + "/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://no", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": COLLECTOR}, COLLECTOR),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, "http://localhost:4318/v1/traces"),
        ({"OTEL_TRACES_EXPORTER": "zipkin", "OTEL_EXPORTER_OTLP_ENDPOINT": COLLECTOR}, COLLECTOR + "/v1/traces"),
    ],
)
def test_http_endpoint_selection(tmp_path, variables, url):
    _, exporter = create_exporters(tmp_path / "spans.jsonl", variables)
    assert exporter._endpoint == url
    exporter.shutdown()


@pytest.mark.parametrize(
    "option", [COLLECTOR, COLLECTOR + "/", COLLECTOR + "/v1/traces", "127.0.0.1:4318", "127.0.0.1:4318/v1/traces/"]
)
@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://127.0.0.1:1/v1/traces"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:1", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"},
        {"OTEL_TRACES_EXPORTER": "none", "OTEL_SDK_DISABLED": "true"},
    ],
)
def test_the_otlp_option_wins_over_the_environment(option, variables):
    (exporter,) = create_exporters(None, variables | collector_variables(variables, parse_collector_url(option)))
    assert exporter._endpoint == COLLECTOR + "/v1/traces"
    exporter.shutdown()


def test_a_grpc_address_without_a_scheme_is_not_downgraded_to_plain_text():
    variables = {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}
    variables |= collector_variables(variables, parse_collector_url("collector.example:4317"))
    assert (read_protocol(variables), variables["OTEL_EXPORTER_OTLP_ENDPOINT"]) == (GRPC, "collector.example:4317")


@pytest.mark.parametrize("option", ["ftp://127.0.0.1", "http://", ":4318", "127.0.0.1:port", "127.0.0.1:0", "a b"])
def test_unusable_collector_urls_are_rejected(option):
    with pytest.raises(ValueError, match="expected an HTTP or HTTPS URL"):
        parse_collector_url(option)


def check_collector_at(monkeypatch, url):
    for name, value in collector_variables(os.environ, url).items():
        monkeypatch.setenv(name, value)
    return "\n".join(check_collector())


@pytest.mark.parametrize("status", [200, 401, 404])
def test_a_collector_that_rejects_spans_is_reported(monkeypatch, caplog, status):
    caplog.set_level("WARNING", "opentelemetry")
    monkeypatch.setattr("flashblocks.tracing.collector_check.RESPONSE_S_MAX", 60.0)
    with serving(lambda path, body: (status if path == "/v1/traces" else 400, b"")) as url:
        warning = check_collector_at(monkeypatch, url)
    assert (f"collector at {url} " in warning and str(status) in warning) if status != 200 else not warning


def test_an_absent_collector_is_reported_without_its_password(monkeypatch):
    monkeypatch.setattr("flashblocks.tracing.collector_check.RESPONSE_S_MAX", 0.1)
    warning = check_collector_at(monkeypatch, f"http://user:secret@{CLOSED_ADDRESS}")
    assert f"collector at http://{CLOSED_ADDRESS} does not answer" in warning
    assert "secret" not in warning


def test_a_grpc_collector_passes_the_check(monkeypatch, grpc_collector):
    monkeypatch.setattr("flashblocks.tracing.collector_check.RESPONSE_S_MAX", 60.0)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    assert not check_collector_at(monkeypatch, f"http://127.0.0.1:{grpc_collector.port}")
    assert len(grpc_collector.requests) == 1


def test_without_collector_spans_go_to_file_or_are_dropped(tmp_path):
    (exporter,) = create_exporters(tmp_path / "spans.jsonl", {})
    assert isinstance(exporter, FileExporter)
    assert create_exporters(None, {}) == []


@pytest.mark.parametrize(
    ("variables", "on"),
    [
        ({}, True),
        ({"OTEL_SDK_DISABLED": "TRUE"}, False),
        ({"OTEL_SDK_DISABLED": "false"}, True),
        ({"OTEL_TRACES_EXPORTER": "none", "OTEL_EXPORTER_OTLP_ENDPOINT": COLLECTOR}, False),
    ],
)
def test_tracing_can_be_disabled(tmp_path, variables, on):
    assert is_tracing_enabled(variables) == on
    assert bool(create_exporters(tmp_path / "spans.jsonl", variables)) == on


def test_batch_config_is_read_and_invalid_values_are_ignored():
    assert read_batch_config({}) == BatchConfig(
        queue_spans_max=QUEUE_SPANS_MAX,
        batch_spans_max=BATCH_SPANS_MAX,
        delay_ms=BATCH_DELAY_MS,
        timeout_ms=EXPORT_TIMEOUT_MS,
    )
    variables = {
        "OTEL_BSP_MAX_QUEUE_SIZE": "100",
        "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "200",
        "OTEL_BSP_SCHEDULE_DELAY": "250",
        "OTEL_BSP_EXPORT_TIMEOUT": "-1",
    }
    expected = BatchConfig(queue_spans_max=100, batch_spans_max=100, delay_ms=250, timeout_ms=EXPORT_TIMEOUT_MS)
    assert read_batch_config(variables) == expected


@pytest.mark.parametrize(
    ("sampler", "argument", "share"),
    [
        (None, None, 1.0),
        ("always_on", None, 1.0),
        ("always_off", None, 0.0),
        ("parentbased_always_off", "0.5", 0.0),
        ("traceidratio", "0.25", 0.25),
        ("parentbased_traceidratio", "0.25", 0.25),
        ("traceidratio", None, 1.0),
        ("traceidratio", "a quarter", 1.0),
        ("traceidratio", "1.5", 1.0),
        ("jaeger_remote", None, 1.0),
    ],
)
def test_sample_ratio_is_read_from_environment(sampler, argument, share):
    variables = {"OTEL_TRACES_SAMPLER": sampler, "OTEL_TRACES_SAMPLER_ARG": argument}
    assert read_sample_ratio({name: value for name, value in variables.items() if value is not None}) == share


def test_sample_ratio_selects_nested_subsets_of_trace_ids():
    ids = [failover_root(901, epoch).trace_id for epoch in range(2000)]
    kept = [{each for each in ids if is_sampled(each, ratio)} for ratio in (0.0, 0.1, 0.5, 1.0)]
    assert (len(kept[0]), len(kept[3])) == (0, 2000)
    assert kept[1] < kept[2]
    assert 0.07 < len(kept[1]) / 2000 < 0.13


def test_errors_and_slow_spans_of_unsampled_trace_are_recorded(tmp_path):
    tracer = create_tracer("builder", "sequencer-0", tmp_path, {"OTEL_TRACES_SAMPLER": "always_off"})
    root = tracer.apply_sampler(TraceContext(7 << 64, 7))
    assert root.traceparent.endswith("-00")
    tracer.record_span(root, "fine", 1.0, 1.1, {})
    tracer.record_root(root, "whole", 1.0, 3.0, {})
    tracer.record_span(root, "wrong", 1.0, 1.1, {}, error="it broke")
    tracer.record_span(root, "slow", 1.0, 2.0, {})
    tracer.close()
    (path,) = (tmp_path / "traces").iterdir()
    spans = [
        span
        for line in path.read_text().splitlines()
        for scope in json.loads(line)["resourceSpans"][0]["scopeSpans"]
        for span in scope["spans"]
    ]
    assert [span["name"] for span in spans] == ["wrong", "slow"]
    for span in spans:
        assert "parentSpanId" not in span
        assert span["traceId"] != f"{root.trace_id:032x}"
        assert [link["traceId"] for link in span["links"]] == [f"{root.trace_id:032x}"]


def test_a_component_without_a_collector_does_not_import_the_exporters():
    code = (
        "import sys, flashblocks.tracing.tracer; "
        "print([name for name in sys.modules if name.startswith(('grpc', 'requests', 'opentelemetry.exporter'))])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "[]"
