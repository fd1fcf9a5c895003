"""Spans that a collector answers but does not take are counted as dropped, and the log says why."""

import os
import subprocess
import sys

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

from flashblocks.tracing.collector_check import check_collector
from flashblocks.tracing.collector_variables import collector_variables
from flashblocks.tracing.sink_queue import Sink, dropped
from flashblocks.tracing.tracer import create_tracer
from tests.support.ports import CLOSED_ADDRESS
from tests.tracing.http_server import serving

SPANS = 10


@pytest.fixture
def export_to(monkeypatch, caplog):
    """Return a function that exports SPANS spans to a URL in one batch, and returns how many counted as dropped."""
    caplog.set_level("WARNING", "opentelemetry")
    monkeypatch.setattr("flashblocks.tracing.collector_check.RESPONSE_S_MAX", 60.0)
    monkeypatch.setitem(dropped, Sink.COLLECTOR, 0)

    def export(url):
        for name, value in (collector_variables(os.environ, url) | {"OTEL_BSP_SCHEDULE_DELAY": "60000"}).items():
            monkeypatch.setenv(name, value)
        tracer = create_tracer("conductor", "a", None)
        for _ in range(SPANS):
            tracer.record_standalone("span", 1, 2, {})
        tracer.flush(60)
        tracer.close()
        return dropped[Sink.COLLECTOR]

    return export


def partial_success(rejected):
    outcome = {"rejected_spans": rejected, "error_message": "over quota"}
    return ExportTraceServiceResponse(partial_success=outcome).SerializeToString()


@pytest.mark.parametrize("status", [307, 308])
def test_redirected_spans_arrive_or_are_counted_and_warned_of(export_to, status):
    arrived = []

    def respond(path, body):
        if path == "/v1/traces":
            return status, b""
        arrived.append(body)
        return 200, b""

    with serving(respond, Location="/moved?key=secret") as url:
        count = export_to(url)
        warning = "\n".join(check_collector())
    if any(arrived):  # the lowest versions of the exporter follow a redirect
        assert (count, warning) == (0, "")
    else:
        assert count == SPANS
        assert f"redirects to /moved (HTTP {status})" in warning
        assert "secret" not in warning


@pytest.mark.parametrize(("rejected", "counted"), [(3, 3), (SPANS, SPANS), (SPANS + 1, SPANS), (0, 0), (-1, 0)])
def test_spans_that_a_partial_success_rejects_are_counted(export_to, caplog, rejected, counted):
    with serving(lambda path, body: (200, partial_success(rejected))) as url:
        assert export_to(url) == counted
    assert (f"rejected {counted} of {SPANS} spans: over quota" in caplog.text) == bool(counted)


@pytest.mark.parametrize("response", [(200, b""), (200, b'{"partialSuccess":{}}'), (202, b"OK"), (204, b"")])
def test_other_successes_drop_nothing(export_to, response):
    with serving(lambda path, body: response) as url:
        assert export_to(url) == 0
        assert not check_collector()


@pytest.mark.extended
def test_a_credential_provider_supplies_the_session(tmp_path):
    (tmp_path / "signer.py").write_text(
        "import requests\ndef create():\n    session = requests.Session()\n"
        "    session.params = {'signed': 1}\n    return session\n"
    )
    (info := tmp_path / "signer-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: signer\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[opentelemetry_otlp_credential_provider]\nsigner = signer:create\n")
    program = "import flashblocks.tracing.collector_check as it; it.RESPONSE_S_MAX = 60; it.check_collector()"
    paths = []
    with serving(lambda path, body: (paths.append(path) or 200, b"")) as url:
        variables = collector_variables({}, url) | {"OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER": "signer"}
        variables |= {"http_proxy": f"http://{CLOSED_ADDRESS}", "no_proxy": ""}
        # In a new process, because OpenTelemetry reads the entry points only once.
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=os.environ | variables, check=True)
    assert set(paths) == {"/v1/traces?signed=1"}
