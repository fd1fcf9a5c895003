"""Tests that a real Jaeger accepts our spans over both protocols and that `flashblocks trace --jaeger` reads them."""

import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.cli.output import CommandError
from flashblocks.cli.trace import command as trace
from flashblocks.tracing import names, reader
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import block_root, failover_root, set_run_name
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from tests.tracing import jaeger
from tests.tracing.tracer_harness import hex_id, record_failover

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(jaeger.find_binary() is None, reason=jaeger.SKIP_REASON),
    pytest.mark.timeout(240),
]

ARRIVAL_S_MAX = 30.0
PAYLOAD = b"\3" * 8
BLOCK_HASH = b"\5" * 32
NUMBER = 7
FLASHBLOCKS = Path(sys.executable).with_name("flashblocks")


@pytest.fixture(scope="module")
def server() -> Iterator[jaeger.Jaeger]:
    instance = jaeger.Jaeger()
    yield instance
    instance.close()


@pytest.fixture(autouse=True)
def no_running_cluster(monkeypatch, tmp_path) -> None:
    """Hide any cluster that runs on this machine, whose run `flashblocks trace` would select."""
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    set_run_name(b"")


def record_block_and_failover(
    group: str, payload: bytes, epoch: int, started: float, variables: dict[str, str]
) -> None:
    """Record one block and the preceding failover, as a conductor would."""
    tracer = create_tracer("conductor", group, None, variables)
    stages = StageRecorder(tracer)
    record_failover(FailoverTrace(stages, 901, group), epoch, started)
    text = block_root(901, payload).traceparent
    stages.record_flashblock(text, names.COMMIT, started, started + 0.1, number=NUMBER, index=1, payload_id=payload)
    stages.record_flashblock(
        text, names.COMMIT, started, started + 0.1, number=NUMBER, index=2, payload_id=payload, error="index_gap"
    )
    blocks = BlockTrace(stages, 901, group)
    blocks.on_seal_requested(NUMBER, None, started, started + 1.9)
    blocks.on_sealed(NUMBER, group, payload, BLOCK_HASH, epoch, started + 2.0)
    blocks.on_sealed(NUMBER + 1, group, payload[::-1], BLOCK_HASH, epoch, started + 4.0)
    tracer.flush()
    tracer.close()


def wait_for_result(query: Callable[[], Any], what: str) -> Any:
    deadline = time.monotonic() + ARRIVAL_S_MAX
    while not (found := query()):
        assert time.monotonic() < deadline, f"Jaeger never showed {what}"
        time.sleep(0.1)
    return found


@pytest.mark.parametrize("protocol", ["http/protobuf", "grpc"])
def test_jaeger_finds_traces_by_attributes(server, monkeypatch, capsys, protocol):
    url = server.grpc_url if protocol == "grpc" else server.otlp_url
    payload = protocol.encode()[:4] * 2
    epoch = len(protocol)
    started = time.time() - 10.0
    cluster = protocol[:4]
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", f"{names.CLUSTER}={cluster}")
    variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": url, "OTEL_EXPORTER_OTLP_PROTOCOL": protocol}
    record_block_and_failover("sequencer-1", payload, epoch, started, variables)

    def search(operation: str, attributes: dict[str, str]) -> list[reader.Span]:
        return wait_for_result(lambda: server.search("conductor", operation, attributes), f"{operation} {attributes}")

    by_payload = {names.PAYLOAD_ID: "0x" + payload.hex(), names.BLOCK_NUMBER: str(NUMBER)}
    block_id = hex_id(block_root(901, payload))
    spans = search(names.BLOCK, by_payload)
    assert "conductor" in server.services()
    assert {(span.trace_id, span.instance, span.cluster) for span in spans} == {(block_id, "sequencer-1", cluster)}
    assert reader.root_span(spans).name == names.BLOCK
    assert not reader.orphan_spans(spans)
    assert not [key for span in spans for key in span.attributes if "warning" in key]
    assert search(f"{names.COMMIT} sequencer-1", {names.ERROR_TYPE: "_OTHER", **by_payload})[0].trace_id == block_id
    cause = {names.CAUSE: "leader lost", names.FAILED_COMPONENT: "conductor", names.CLUSTER: cluster}
    failover_id = hex_id(failover_root(901, epoch))
    assert {span.trace_id for span in search(names.FAILOVER, cause)} == {failover_id}

    options = trace.argparse.Namespace(
        what="last-failover", jaeger=server.url, json=True, save=None, name=cluster, data_dir=None
    )
    assert trace.run(options) == 0
    output = json.loads(capsys.readouterr().out)
    assert (output["complete"], output["cluster"], output["trace_id"]) == (True, cluster, failover_id)
    assert output["jaeger"] == f"{server.url}/trace/{output['trace_id']}"
    assert [stage["stage"] for stage in output["stages"]] == [
        names.DETECT,
        names.ELECT,
        names.CLAIM,
        names.CATCH_UP,
        names.RESUME,
        names.FIRST_FLASHBLOCK,
    ]
    options.what = str(NUMBER)
    assert trace.run(options) == 0
    assert json.loads(capsys.readouterr().out)["name"] == names.BLOCK


def test_traces_of_two_stopped_clusters_need_a_name(server, monkeypatch):
    for epoch, cluster in ((21, "blue"), (23, "green")):
        monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", f"{names.CLUSTER}={cluster}")
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": server.otlp_url}
        record_block_and_failover("sequencer-1", bytes([epoch]) * 8, epoch, time.time() - 10.0, variables)
        wait_for_result(partial(server.search, "conductor", names.FAILOVER, {names.CLUSTER: cluster}), cluster)
    options = trace.argparse.Namespace(
        what="last-failover", jaeger=server.url, json=True, save=None, name=None, data_dir=None
    )
    with pytest.raises(CommandError, match=r"--name: blue, green"):
        trace.run(options)
    options.name = "red"
    with pytest.raises(CommandError, match="no trace of last-failover"):
        trace.run(options)


def test_jaeger_upload_accepts_trace_files(server, tmp_path):
    """The UI's "JSON File" upload merges a file's lines, posts them to `/api/transform` and shows the response."""
    for _ in range(2):  # one batch per iteration
        tracer = create_tracer("conductor", "sequencer-0", tmp_path, {})
        top = block_root(901, PAYLOAD)
        tracer.record_stage(top, names.SEAL, 10.0, 11.0, {})
        tracer.record_root(top, names.BLOCK, 9.0, 11.0, {names.BLOCK_NUMBER: NUMBER})
        tracer.close()
    (path,) = (tmp_path / "traces").iterdir()
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert len(lines) == 2
    together = {"resourceSpans": [resource for line in lines for resource in line["resourceSpans"]]}
    saved = reader.spans_to_otlp(reader.read_files(tmp_path))
    for otlp in (lines[0], together, saved):
        request = urllib.request.Request(server.url + "/api/transform", json.dumps(otlp).encode(), method="POST")
        with urllib.request.urlopen(request, timeout=10) as response:
            body = json.load(response)
        spans = list(reader.spans_from_jaeger(body))
        assert {span.stage for span in spans} == {names.BLOCK, names.SEAL}
        assert {span.trace_id for span in spans} == {f"{block_root(901, PAYLOAD).trace_id:032x}"}


@pytest.mark.cluster
def test_up_runs_jaeger_until_the_cluster_stops(monkeypatch):
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/flashblocks-jaeger-{os.getpid()}")  # short enough for Ray's socket paths

    def run(*words: str) -> Any:
        result = subprocess.run([FLASHBLOCKS, *words, "--json"], capture_output=True, check=False)
        return json.loads(result.stdout) if result.returncode == 0 else None

    try:
        url = run("up", "--name", "jaeger", "--groups", "3", "--jaeger", "--detach")["jaeger"]
        run("leader", "transfer")
        from_files = wait_for_result(lambda: run("trace", "last-failover"), "the failover")
        assert from_files["jaeger"] == f"{url}/trace/{from_files['trace_id']}"
        wait_for_result(lambda: jaeger.get_json(f"{url}/api/v3/traces/{from_files['trace_id']}"), "the linked trace")
        assert wait_for_result(lambda: run("trace", "last-failover", "--jaeger"), "the failover")["cluster"] == "jaeger"
    finally:
        subprocess.run([FLASHBLOCKS, "down", "--name", "jaeger"], capture_output=True, check=True)
    with pytest.raises(OSError, match="refused"):
        jaeger.get_json(url)
