"""`flashblocks trace` on files written by real tracers."""

import io
import json
import os
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest
from rich.console import Console

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name
from flashblocks.cli.main import main
from flashblocks.cli.trace import jaeger
from flashblocks.cli.trace.command import as_json, render_trace
from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import block_root, failover_root, transaction_root
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.reader import (
    outline,
    read_files,
    select_trace,
    spans_from_jaeger,
    spans_from_otlp,
    spans_to_jaeger,
    spans_to_otlp,
)
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from flashblocks.tracing.transaction_spans import SendTrace
from tests.actors.hosts.example_spec import cluster_spec
from tests.support.endpoints import write_endpoints
from tests.support.ports import CLOSED_ADDRESS
from tests.tracing.http_server import serving
from tests.tracing.tracer_harness import record_failover

PAYLOAD = b"\3" * 8
TX = b"\x11" * 32
BLOCK_HASH = b"\x22" * 32
V3_PARAMETERS = {
    f"query.{name}" for name in ("serviceName", "operationName", "startTimeMin", "startTimeMax", "searchDepth")
}


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    conductor = StageRecorder(create_tracer("conductor", "sequencer-1", tmp_path / "sequencer-1", {}))
    blocks = BlockTrace(conductor, 901, "a")
    failover = FailoverTrace(conductor, 901, "sequencer-1")
    blocks.on_seal_requested(22, None, 1.0, 2.9)
    blocks.on_sealed(22, "a", PAYLOAD, BLOCK_HASH, 4, 3.0)
    blocks.on_sealed(23, "a", None, b"\x23" * 32, 4, 5.0)
    failover.on_leadership_changed(True, 9.0)
    failover.on_local_claim(1, 9.1)
    failover.on_committed("sequencer-1", 1, 1, 0, 9.2)
    failover.on_leadership_changed(False, 9.3)
    record_failover(failover, 4, 10.0)
    node = StageRecorder(create_tracer("rpc-node", "rpc-0", tmp_path / "rpc-0", {}))
    sends = SendTrace(node, names.SEND)
    sends.on_accepted(TX, 1.0, 1.0, "")
    sends.on_included("", 22, 3, [TX], 1.19, 1.2)
    conductor.close()
    node.close()
    return tmp_path


@pytest.mark.parametrize(
    ("what", "trace_id", "name"),
    [
        ("22", block_root(901, PAYLOAD).trace_id, names.BLOCK),
        (" 022", block_root(901, PAYLOAD).trace_id, names.BLOCK),
        (BLOCK_HASH.hex(), block_root(901, PAYLOAD).trace_id, names.BLOCK),  # it has only decimal digits
        (f"0X{TX.hex()}\n", transaction_root(TX).trace_id, names.SEND),
        (f"0x{transaction_root(TX).trace_id:032X}", transaction_root(TX).trace_id, names.SEND),
        ("0x16", block_root(901, PAYLOAD).trace_id, names.BLOCK),
        ("0x" + BLOCK_HASH.hex(), block_root(901, PAYLOAD).trace_id, names.BLOCK),
        ("0x" + TX.hex(), transaction_root(TX).trace_id, names.SEND),
        ("last-failover", failover_root(901, 4).trace_id, names.FAILOVER),
    ],
)
def test_each_kind_of_trace_is_found(data_dir, capsys, what, trace_id, name):
    assert main(["trace", what, "--data-dir", str(data_dir), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["trace_id"], found["name"], found["complete"]) == (f"{trace_id:032x}", name, True)
    assert found["spans"][0]["parent_id"] is None
    assert found["stages"]


@pytest.mark.parametrize("what", ["9" * 5000, "9" * 20, "0x", "1_0", "²", "ab" * 20])
def test_odd_subject_is_refused(data_dir, capsys, what):
    assert main(["trace", what, "--data-dir", str(data_dir)]) == 2
    assert "is not a transaction hash" in capsys.readouterr().err


def test_a_saved_trace_is_otlp_json_of_the_same_spans(data_dir, tmp_path, capsys):
    saved = tmp_path / "trace.json"
    assert main(["trace", "last-failover", "--data-dir", str(data_dir), "--json", "--save", str(saved)]) == 0
    shown = json.loads(capsys.readouterr().out)["spans"]
    again = outline(list(spans_from_otlp(json.loads(saved.read_text()))))
    for_jaeger_v1 = outline(list(spans_from_jaeger(json.loads(saved.read_text()))))
    assert [(one.span_id, one.name, one.error) for one in for_jaeger_v1] == [
        (one.span_id, one.name, one.error) for one in again
    ]
    expected = [
        (one["span_id"], one["parent_id"] or "", one["name"], one["service"], one["attributes"]) for one in shown
    ]
    assert [(one.span_id, one.parent_id, one.stage, one.service, one.attributes) for one in again] == expected
    assert [round(1000 * one.seconds, 3) for one in again] == [one["duration_ms"] for one in shown]
    assert main(["trace", "last-failover", "--data-dir", str(data_dir), "--save", str(tmp_path)]) == 1
    assert "--save" in capsys.readouterr().err


def test_waterfall_shows_stages_in_order(data_dir, capsys):
    assert main(["trace", "last-failover", "--data-dir", str(data_dir)]) == 0
    shown = capsys.readouterr().out
    steps = [names.FAILOVER, names.DETECT, names.ELECT, names.CLAIM, names.CATCH_UP, names.RESUME]
    places = [shown.index(f"{step} ") for step in steps]
    assert places == sorted(places)
    assert "leader lost" in shown
    assert shown.startswith("failover pause 500.0 ms, ")


def test_stage_totals_are_shown_only_if_stages_repeat(data_dir):
    spans = select_trace(read_files(data_dir), f"{failover_root(901, 4).trace_id:032x}")
    assert "where the time went" not in rendered(spans, 80)
    repeated = [msgspec.structs.replace(span, span_id=f"{span.span_id}0") for span in spans[1:]]
    assert "where the time went" not in rendered([*spans, repeated[0]], 80)
    assert "where the time went" in rendered([*spans, *repeated], 80)


def test_failover_is_readable_at_80_columns(data_dir):
    shown = rendered(select_trace(read_files(data_dir), f"{failover_root(901, 4).trace_id:032x}"), 80)
    assert "█" * 18 in shown
    assert f"{names.FIRST_FLASHBLOCK} " in shown


def rendered(spans, width):
    console = Console(width=width, record=True, file=io.StringIO())
    for part in render_trace(spans, None, width):
        console.print(part)
    return console.export_text()


def test_reports_missing_root_span(data_dir):
    trace_id = f"{failover_root(901, 4).trace_id:032x}"
    spans = [span for span in select_trace(read_files(data_dir), trace_id) if span.parent_id]
    assert not as_json(spans, None)["complete"]
    console = Console(file=io.StringIO(), width=140)
    for part in render_trace(spans, "http://j/trace/1", console.width):
        console.print(part)
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert "the root span is missing" in text
    assert "http://j/trace/1" in text


@pytest.mark.parametrize(
    ("what", "status", "text"),
    [("23", 1, "no trace of 23"), ("0x" + "00" * 32, 1, "no trace"), ("newest", 2, "is not a transaction hash")],
)
def test_missing_trace_is_a_one_line_error(data_dir, capsys, what, status, text):
    assert main(["trace", what, "--data-dir", str(data_dir)]) == status
    error = capsys.readouterr().err
    assert text in error
    assert error.count("\n") == 1


def test_reports_unreachable_jaeger(capsys, monkeypatch, tmp_path):
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    assert main(["trace", "22", "--jaeger", f"http://{CLOSED_ADDRESS}"]) == 1
    assert "did not respond" in capsys.readouterr().err


def test_skips_corrupt_lines_in_trace_file(data_dir):
    (path,) = (data_dir / "rpc-0").rglob("*.jsonl")
    path.write_bytes(b'{"resourceSpans":[{' + b"\n" + path.read_bytes() + b'{"resourceSp')
    assert len(read_files(data_dir / "rpc-0")) == 2


class _FakeJaeger(BaseHTTPRequestHandler):
    """Fake Jaeger query service with the API of versions before 2.12, after 2.20, or neither."""

    spans: ClassVar[list[dict[str, Any]]] = []
    version: ClassVar[str] = ""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        spans = self.spans
        new = self.version == "new"
        found = url.path
        path = "/api/v3/traces" if new else "/api/traces"
        if self.version == "none" or not found.startswith(path):
            self.send_error(404)
            return
        if found == path:
            assert not new or query.keys() - {"query.attributes"} == V3_PARAMETERS
            tagged = "query.attributes" if new else "tags"
            wanted = json.loads(query[tagged][0]) if tagged in query else {}
            tags = [{tag["key"]: tag["value"] for tag in span["tags"]} for span in spans]
            hit = any(wanted.items() <= {key: str(value) for key, value in own.items()}.items() for own in tags)
            spans = spans if hit else []
        elif found != f"{path}/{spans[0]['traceID']}":
            spans = []
        answer: Any = {"data": [{"processes": {"p": {"serviceName": "conductor"}}, "spans": spans}]}
        if new:
            answer = {"result": spans_to_otlp(spans_from_jaeger(answer))}
        body = json.dumps(answer if spans else {"error": "no such trace"}).encode()
        self.send_response(200 if spans else 404)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None: ...


@contextmanager
def fake_jaeger():
    with ThreadingHTTPServer(("127.0.0.1", 0), _FakeJaeger) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("version", ["old", "new"])
def test_queries_jaeger_instead_of_files(capsys, monkeypatch, tmp_path, version):
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))  # no cluster is running, so traces of any run match
    monkeypatch.setenv("http_proxy", f"http://{CLOSED_ADDRESS}")  # must not be used for loopback
    _FakeJaeger.version = version
    root = failover_root(901, 4)
    span = {"traceID": f"{root.trace_id:x}".zfill(32), "processID": "p", "references": []}
    parent = {"refType": "CHILD_OF", "traceID": span["traceID"], "spanID": f"{root.span_id:016x}"}
    cause = [{"key": names.CAUSE, "value": "leader lost"}, {"key": names.BLOCK_NUMBER, "value": 22}]
    whole = {"spanID": f"{root.span_id:016x}", "operationName": names.FAILOVER, "startTime": 10**6, "duration": 200}
    claim = {"spanID": "2", "operationName": names.CLAIM, "startTime": 10**6 + 20, "duration": 50}
    _FakeJaeger.spans = [{**span, **whole, "tags": cause}, {**span, **claim, "tags": [], "references": [parent]}]
    with fake_jaeger() as url:
        assert main(["trace", "last-failover", "--jaeger", url, "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert (found["name"], found["complete"], found["stages"][0]["total_ms"]) == (names.FAILOVER, True, 0.05)
        assert found["jaeger"] == f"{url}/trace/{found['trace_id']}"
        assert main(["trace", "0x" + "00" * 32, "--jaeger", url]) == 1
        assert main(["trace", "23", "--jaeger", url]) == 1
        assert "no trace of 23" in capsys.readouterr().err
        _FakeJaeger.version = "none"
        assert main(["trace", "23", "--jaeger", url]) == 1
        assert "port 16686" in capsys.readouterr().err


def test_jaeger_query_asks_for_a_name_if_several_clusters_run(monkeypatch, capsys):
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/flashblocks-two-{os.getpid()}")  # short enough for Ray's socket paths
    claims = [claim_name(name) for name in ("default", "other")]
    try:
        assert main(["trace", "last-failover", "--jaeger", f"http://{CLOSED_ADDRESS}"]) == 1
    finally:
        for claim in claims:
            claim.release()
            claim.directory.remove()
    assert "choose one with --name: default, other" in capsys.readouterr().err


def test_links_to_the_clusters_own_jaeger_and_names_the_failure(data_dir, capsys):
    def show():
        assert main(["trace", "last-failover", "--data-dir", str(data_dir)]) == 0
        return capsys.readouterr().out

    trace_id = f"{failover_root(901, 4).trace_id:032x}"
    _FakeJaeger.version = "old"
    _FakeJaeger.spans = spans_to_jaeger(select_trace(read_files(data_dir), trace_id))["data"][0]["spans"]
    _FakeJaeger.spans = [{**span, "processID": "p"} for span in _FakeJaeger.spans]
    with fake_jaeger() as url:
        write_endpoints(data_dir / "endpoints.json", jaeger=url)
        shown = show()
        assert f"{url}/trace/{trace_id}" in shown
        assert "sequencer-0/conductor failed: connection closed" in shown
        _FakeJaeger.spans[0]["traceID"] = "evicted"
        assert url not in show()
    assert url not in show(), "a Jaeger that has stopped has no traces"


def test_suggests_jaeger_when_there_are_no_files(tmp_path, capsys):
    assert main(["trace", "23", "--data-dir", str(tmp_path)]) == 1
    assert "--jaeger URL" in capsys.readouterr().err


@pytest.mark.parametrize("width", [80, 60, 200])
def test_narrow_terminal_does_not_truncate_numbers(data_dir, width):
    spans = select_trace(read_files(data_dir), read_files(data_dir)[0].trace_id)
    far = [msgspec.structs.replace(spans[1], span_id="1", start=spans[0].start + 12_345.6789)]
    shown = rendered([*spans, *far], width)
    assert "12345678.9" in shown
    assert all(len(line) <= width for line in shown.splitlines())


def test_suggests_leader_kill_before_first_failover(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["trace", "last-failover", "--data-dir", str(tmp_path)]) == 1
    assert "flashblocks leader kill" in capsys.readouterr().err


def test_a_transactions_hops_are_shown_as_a_sum(data_dir, capsys):
    assert main(["trace", "0x" + TX.hex(), "--data-dir", str(data_dir)]) == 0
    assert "preconfirm 10.0 + rest 190.0 = 200.0 ms" in capsys.readouterr().out


def test_summary_of_a_stopped_cluster_ends_at_its_last_span(data_dir, capsys):
    assert main(["trace", "summary", "--data-dir", str(data_dir), "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    totals = [summary[kind]["total"]["p50_ms"] for kind in ("transactions", "blocks", "failovers")]
    assert (summary["until"], totals) == (10.5, [200.0, 2200.0, 500.0])
    assert main(["trace", "summary", "--data-dir", str(data_dir), "--last", "2s"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert "transactions: none traced" in lines
    assert ["detect", "1", "200.0", "–", "200.0", "█" * 7] in [line.split() for line in lines]
    assert max(map(len, lines)) <= 80


def test_the_summarys_example_is_a_command_that_shows_the_slow_trace(data_dir, capsys):
    node = StageRecorder(create_tracer("rpc-node", "rpc-1", data_dir / "rpc-1", {}))
    sends = SendTrace(node, names.SEND)
    sends.on_accepted(bytes(32), 2.0, 2.0, "")
    sends.on_included("", 23, 1, [bytes(32)], 2.19, 2.9)
    node.close()
    assert main(["trace", "summary", "--data-dir", str(data_dir)]) == 0
    shown = capsys.readouterr().out
    assert "most extra time in preconfirm: +700.0 ms" in shown
    command = shown.partition("Example (900 ms): flashblocks ")[2].splitlines()[0]
    assert main([*command.split(), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["hops_ms"] == {"preconfirm": 710.0, "rest": 190.0}


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [(["summary"], 1, "no traces in"), (["summary", "noon"], 2, "14:03"), (["7", "--last", "5"], 2, "only")],
)
def test_summary_errors(tmp_path, capsys, words, status, text):
    assert main(["trace", *words, "--data-dir", str(tmp_path)]) == status
    assert text in capsys.readouterr().err


@pytest.mark.parametrize("traces_kept", [1000, 25])
def test_a_window_of_jaeger_has_more_traces_than_one_search_returns(monkeypatch, traces_kept):
    monkeypatch.setattr(jaeger, "TRACES_PER_SLICE_MAX", 30)
    starts_us = [100_000_000 + 12_500 * number for number in range(min(80, traces_kept))]

    def respond(path, _):
        query = {key: value for key, (value,) in parse_qs(urlsplit(path).query).items()}
        if int(query["limit"]) > traces_kept:
            return 500, b'{"errors": [{"msg": "search depth must be greater than 0 and less than max traces"}]}'
        found = [at for at in starts_us if int(query["start"]) <= at <= int(query["end"])][: int(query["limit"])]
        root = {"spanID": "1", "processID": "p", "operationName": names.SEND, "duration": 5}
        traces = [
            {
                "processes": {"p": {"serviceName": "rpc-node"}},
                "spans": [{**root, "traceID": f"{at:x}", "startTime": at}],
            }
            for at in found
        ]
        return 200, json.dumps({"data": traces if query["service"] == "rpc-node" else []}).encode()

    with serving(respond) as url:
        window = jaeger.Jaeger(url, None).read_window(41.0, 101.0)
    assert len({span.trace_id for span in window.spans}) == len(starts_us)
    assert window.notes[0].startswith("Jaeger has blocks and transactions of only the last 1 s")


def test_a_command_pasted_on_another_machine_says_where_to_run_it(tmp_path, capsys):
    assert main(["trace", "1" * 32, "--data-dir", str(tmp_path / "kept"), "--open"]) == 1
    error = " ".join(capsys.readouterr().err.split())
    assert "does not exist on this machine" in error and "ray attach" in error and "sampled" not in error


@pytest.mark.parametrize("has_the_time_before", [True, False])
def test_open_links_to_the_heads_jaeger_only_if_it_has_the_time_around_the_trace(
    data_dir, monkeypatch, capsys, has_the_time_before
):
    failover = f"{failover_root(901, 4).trace_id:032x}"
    spans = [span for span in read_files(data_dir) if has_the_time_before or span.trace_id == failover]

    def respond(path, _):
        found = [span for span in spans if span.trace_id == path.rpartition("/")[2]]
        return (200, json.dumps(spans_to_jaeger(found)).encode()) if found else (404, b"{}")

    monkeypatch.setenv(ROOT_VARIABLE, str(data_dir / "runs"))
    cluster = RunDirectory("x")
    cluster.create()
    cluster.state.write_bytes(msgspec.json.encode(cluster_spec().run_state()))
    with serving(respond) as url:
        host = {"address": "10.0.0.10", "for": "edge", "alive": True, "instances": []}
        write_endpoints(cluster.endpoints, jaeger=url, hosts=[host])
        status = main(["trace", failover, "--data-dir", str(data_dir), "--open", str(data_dir / "second-jaeger")])
    output = capsys.readouterr()
    if has_the_time_before:
        assert status == 0 and f"{url}/trace/{failover}" in output.out
    else:
        assert status == 1 and "second-jaeger" in output.err
