"""An OTEL_* value that the SDK rejects is ignored and named, and the other variables still apply."""

import os
import subprocess
import sys

import pytest

from flashblocks.tracing.tracer import create_tracer
from flashblocks.tracing.unusable_variables import ignoring_unusable_variables
from tests.support.ports import CLOSED_ADDRESS

GRPC = {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{CLOSED_ADDRESS}"}


@pytest.fixture(autouse=True)
def usable_variables(monkeypatch):
    for name, value in {**GRPC, "OTEL_BSP_SCHEDULE_DELAY": "5"}.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    "unusable",
    [
        {"OTEL_EXPORTER_OTLP_COMPRESSION": "zstd"},
        {"OTEL_EXPORTER_OTLP_TRACES_COMPRESSION": "brotli", "OTEL_EXPORTER_OTLP_COMPRESSION": "zstd"},
        {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://["},
    ],
)
def test_only_the_unusable_variables_are_ignored(unusable, monkeypatch, tmp_path, caplog):
    caplog.set_level("WARNING", "opentelemetry")
    usable = dict(os.environ)
    for name, value in unusable.items():
        monkeypatch.setenv(name, value)
    create_tracer("builder", "sequencer-0", tmp_path).close()
    assert dict(os.environ) == usable
    assert all(f"ignoring {name}," in caplog.text for name in unusable)


def test_other_errors_are_raised_and_cost_no_variable():
    before = dict(os.environ)
    with pytest.raises(ZeroDivisionError):
        ignoring_unusable_variables(lambda: 1 / 0)
    assert dict(os.environ) == before


@pytest.mark.extended
def test_variables_that_the_sdk_reads_on_import_are_ignored():
    unusable = {"OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT": "unlimited", "OTEL_PROPAGATORS": "tracecontext,unknown"}
    program = "from flashblocks.tracing.cluster_variables import check_variables; check_variables()"
    done = subprocess.run(
        [sys.executable, "-c", program], env=os.environ | unusable, capture_output=True, text=True, check=True
    )
    assert [line.split()[1] for line in done.stderr.splitlines()] == [f"{name}," for name in unusable]
