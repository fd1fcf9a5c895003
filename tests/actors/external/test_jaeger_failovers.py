"""A failover that Jaeger evicts is sent again. tests/tracing/test_jaeger.py checks this with the real Jaeger."""

import json
from collections import Counter

import pytest

from flashblocks.actors.external.jaeger_failovers import FailoverKeeper, KeeperSpec
from flashblocks.actors.external.jaeger_padding import BlockCounter
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import failover_root
from flashblocks.tracing.events import Event, Kind, read_events
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.reader import spans_from_otlp
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from tests.tracing.http_server import serving
from tests.tracing.tracer_harness import hex_id, record_failover, write_events, write_fault

NEWEST_TWO = {hex_id(failover_root(901, epoch)): 9 for epoch in (3, 4)}


class FakeJaeger:
    """Counts the spans of each trace."""

    def __init__(self):
        self.spans = Counter()
        self.is_failing = False
        self.headers = []

    def respond(self, path, body):
        if self.is_failing:
            return 503, b""
        if path == "/v1/traces":
            self.spans.update(span.trace_id for span in spans_from_otlp(json.loads(body)))
            return 200, b"{}"
        return 200 if path.removeprefix("/api/v3/traces/") in self.spans else 404, b"{}"


@pytest.fixture
def jaeger():
    return FakeJaeger()


@pytest.fixture
def keeper(tmp_path, jaeger):
    """A keeper of two failovers that has just read the files of three."""
    for epoch in (2, 3, 4):
        tracer = create_tracer("conductor", "sequencer-1", tmp_path / f"sequencer-{epoch % 2}" / "conductor", {})
        record_failover(FailoverTrace(StageRecorder(tracer), 901, "sequencer-1"), epoch, 10.0 * epoch)
        tracer.flush()
        tracer.close()
    with serving(jaeger.respond, jaeger.headers.append) as url:
        spec = KeeperSpec(cluster_dir=str(tmp_path), query_url=url, collector_url=url, version=2, failovers_max=2)
        keeper = FailoverKeeper(spec)
        keeper.poll(0.0)
        yield keeper


def test_the_newest_failovers_are_sent_once_after_each_eviction(keeper, jaeger):
    assert not jaeger.spans  # the conductor's own export may be under way
    for now in (2.0, 6.0):
        jaeger.spans.clear()
        keeper.poll(now)
        keeper.poll(now + 2)
        assert jaeger.spans == NEWEST_TWO


def test_faults_are_kept_too_and_displace_no_failover(keeper, jaeger, tmp_path):
    _, *newest = [write_fault(tmp_path, start, start + 1) for start in (50, 60, 70)]
    keeper.poll(2.0)
    keeper.poll(4.0)
    assert jaeger.spans == NEWEST_TWO | dict.fromkeys(newest, 2)


def test_stalls_and_faults_displace_no_crash(keeper, jaeger, tmp_path):
    write_events(tmp_path, Event(Kind.CRASH, "a", 1, 1), *(Event(Kind.STALL, "a", at, at + 1) for at in range(5, 10)))
    for start in (50, 60, 70):
        write_fault(tmp_path, start, start + 1)
    keeper.poll(2.0)
    keeper.poll(4.0)
    kept = [span.attributes["event.kind"] for span in read_events(tmp_path, 0) if span.trace_id in jaeger.spans]
    assert sorted(kept) == ["crash", *["failover"] * 2, *["fault"] * 2, *["stall"] * 2]


def test_poll_does_not_make_jaeger_compress(keeper, jaeger):
    jaeger.spans.update(NEWEST_TWO)
    keeper.poll(2.0)
    assert {headers["Accept-Encoding"] for headers in jaeger.headers} == {"identity"}


def test_a_failure_of_jaeger_is_retried(keeper, jaeger):
    jaeger.is_failing = True
    keeper.poll(2.0)
    jaeger.is_failing = False
    keeper.poll(2.1)
    assert jaeger.spans == NEWEST_TWO


def test_each_new_block_is_counted_once_also_across_a_rotation(tmp_path):
    def record(count):
        tracer = create_tracer("conductor", "sequencer-0", tmp_path / "sequencer-0" / "conductor", {})
        blocks = BlockTrace(StageRecorder(tracer), 901, "a")
        for number in range(count + 1):  # a root is recorded at the next seal
            blocks.on_sealed(number, "a", bytes([number]) * 8, bytes(32), 1, 10.0)
        tracer.flush()
        tracer.close()

    record(2)
    counter = BlockCounter(tmp_path)
    record(3)
    assert [counter.count_new(), counter.count_new()] == [3, 0]
    next(tmp_path.rglob("*.jsonl")).unlink()
    record(1)
    assert counter.count_new() == 1
