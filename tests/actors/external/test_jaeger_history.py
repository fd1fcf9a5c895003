"""A new Jaeger gets the earlier traces. tests/system/test_trace_comparison.py checks this with the real Jaeger."""

import json
import time

import pytest

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.external import jaeger_history
from flashblocks.actors.external.jaeger_failovers import KeeperSpec
from flashblocks.actors.external.jaeger_history import HistorySender
from flashblocks.actors.hosts import jaeger_history as of_hosts
from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.reader import spans_from_otlp
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from tests.tracing.http_server import serving
from tests.tracing.tracer_harness import record_send, write_failover

SPANS_PER_SEND = 2


class Collector:
    def __init__(self):
        self.spans = []
        self.failures_left = 0

    def respond(self, _, body):
        if self.failures_left:
            self.failures_left -= 1
            return 503, b""
        self.spans += spans_from_otlp(json.loads(body))
        return 200, b"{}"

    def sends(self):
        return [span.start for span in self.spans if span.name == names.SEND]


@pytest.fixture
def collector():
    return Collector()


@pytest.fixture
def spec(tmp_path, collector, monkeypatch):
    for module, name in ((jaeger_history, "STEP_PAUSE_S"), (jaeger_history, "RETRY_S"), (of_hosts, "POLL_S")):
        monkeypatch.setattr(module, name, 0)
    monkeypatch.setattr(jaeger_history, "SPANS_PER_STEP", SPANS_PER_SEND)
    with serving(collector.respond) as url:
        yield KeeperSpec(
            cluster_dir=str(tmp_path), query_url=url, collector_url=url, version=2, failovers_max=1, padding_per_block=3
        )


def write_sends(directory, *starts):
    for start in starts:
        record_send(directory / "rpc-node", int(start).to_bytes(32), start)


async def test_the_newest_traces_that_fit_arrive_oldest_first(spec, collector, tmp_path, monkeypatch):
    monkeypatch.setattr(jaeger_history, "RESTORED_SPANS_MAX", 4 * SPANS_PER_SEND)
    write_sends(tmp_path / "rpc-0", 10, 30, 50)
    write_sends(tmp_path / "rpc-1", 20, 40)
    await HistorySender(spec).send_directory()
    assert collector.sends() == [20, 30, 40, 50]


async def test_what_the_components_or_the_keeper_of_failovers_send_is_not_repeated(spec, collector, tmp_path):
    sender = HistorySender(spec)
    write_sends(tmp_path / "rpc-0", 10, time.time())
    write_failover(tmp_path, 2, 10)
    await sender.send_directory()
    assert sorted(span.name for span in collector.spans) == [names.SEND, names.PRECONFIRM]


async def test_a_block_is_padded_like_a_new_one(spec, collector, tmp_path):
    tracer = create_tracer("conductor", "sequencer-0", tmp_path / "sequencer-0" / "conductor", {})
    blocks = BlockTrace(StageRecorder(tracer), 901, "a")
    for number in range(3):  # a root is recorded at the next seal
        blocks.on_sealed(number, "a", bytes([number]) * 8, bytes(32), 1, 10.0)
    tracer.flush()
    tracer.close()
    await HistorySender(spec).send_directory()
    assert sorted(span.name for span in collector.spans if not span.parent_id) == 2 * [names.BLOCK] + 6 * ["padding"]


async def test_a_corrupt_line_and_a_busy_jaeger_lose_no_other_trace(spec, collector, tmp_path):
    write_sends(tmp_path / "rpc-0", 10)
    with next(tmp_path.rglob("*.jsonl")).open("ab") as file:
        file.write(b'{"resourceSpans": [{"endTimeUnixNano": "15000000000"\n{"endTimeUnixNano": "15000000000"}\n')
    write_sends(tmp_path / "rpc-0", 20)
    collector.failures_left = 2
    await HistorySender(spec).send_directory()
    assert collector.sends() == [10, 20]


class LateAgents:
    """There is no agent at first. Host `b` responds only to the tenth poll."""

    def __init__(self, root):
        self._root = root
        self._polls = 0

    def hosts(self):
        return ["a", "b"] if self._polls > 1 else []

    def poll(self, _, arguments_for):
        self._polls += 1
        return {
            host: None
            if host == "b" and self._polls < 10
            else of_hosts.read_trace_history(HostPaths(self._root / host, self._root), **arguments_for(host))
            for host in self.hosts()
        }


@pytest.mark.parametrize(("wait_s", "sends"), [(1e6, [25, 30]), (0, [20, 30, 25])])
async def test_the_hosts_share_the_capacity_and_a_late_one_completes_the_same_period(
    spec, collector, tmp_path, monkeypatch, wait_s, sends
):
    monkeypatch.setattr(jaeger_history, "RESTORED_SPANS_MAX", 2 * SPANS_PER_SEND)
    monkeypatch.setattr(of_hosts, "OTHER_HOSTS_S_MAX", wait_s)
    write_sends(tmp_path / "a" / "rpc-0", 10, 20, 30)
    write_sends(tmp_path / "b" / "rpc-1", 15, 25)
    await of_hosts.send_history_of_hosts(spec, LateAgents(tmp_path))
    assert collector.sends() == sends
