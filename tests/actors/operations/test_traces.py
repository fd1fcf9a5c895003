"""The logs and traces of a period, as the hosts' agents send them."""

import asyncio
import json
import os
import time
from datetime import UTC, datetime

import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.operations import period_files
from flashblocks.actors.operations.host_traces import HostTraces
from flashblocks.chaos.reports.host_files import save_host_files
from flashblocks.chaos.reports.saved_traces import saved_failovers
from flashblocks.cli.trace.source import HostFiles
from flashblocks.tracing import names
from flashblocks.tracing.reader import read_files
from tests.tracing.tracer_harness import write_failover, write_fault

NOW = time.time()
SINCE = NOW - 100


class Agents:
    """Runs each request on a host's directory. The host `lost` does not respond."""

    def __init__(self, root):
        self.root = root

    async def ask(self, host, name, arguments, timeout_s):
        if host == "lost":
            raise ClusterError("no response")
        return await handle_host_request(HostPaths(self.root / host, self.root), name, arguments)


def log_line(at):
    return json.dumps({"event": "x", "time": f"{datetime.fromtimestamp(at, UTC):%Y-%m-%dT%H:%M:%S.%f}Z"}) + "\n"


@pytest.fixture
def hosts(tmp_path):
    for epoch, host in enumerate(("a", "b"), 2):
        (logs := tmp_path / host / "logs").mkdir(parents=True)
        for name in (f"conductor-{host}.jsonl", "Keeper-0.jsonl"):
            (logs / name).write_text(log_line(SINCE - 1000) + log_line(SINCE - 5) + log_line(NOW))
        write_failover(tmp_path / host, 10 + epoch, SINCE - 1000)
        write_failover(tmp_path / host, epoch, NOW - 10)
        next((tmp_path / host).glob("sequencer-*")).rename(tmp_path / host / f"sequencer-{host}")
    with asyncio.Runner() as runner:
        yield HostTraces(runner, Agents(tmp_path), ["a", "b", "lost"])


def test_the_period_of_every_host_is_saved_and_each_gap_is_named(hosts, tmp_path):
    (tmp_path / "a/logs/op-geth-0.log").write_text("no known time\n")
    for name in ("quiet-0.jsonl", "quiet-0.jsonl.1"):
        (tmp_path / "a/logs" / name).write_text(log_line(1000))
        os.utime(tmp_path / "a/logs" / name, (1000, 1000))
    fault = write_fault(tmp_path / "b", NOW - 11, NOW - 10)
    periods = hosts.read_periods(SINCE, NOW, with_logs=True)
    save_host_files(periods, hosts.describe_gaps(periods), tmp_path / "kept/logs", SINCE)

    logs = {path.name: path.read_text() for path in (tmp_path / "kept/logs").iterdir()}
    assert logs.pop("missing.txt").splitlines() == ["lost sent no files: no response"]
    own = ("conductor-a.jsonl", "conductor-b.jsonl", "a-Keeper-0.jsonl", "b-Keeper-0.jsonl")
    recent = dict.fromkeys(own, log_line(SINCE - 5) + log_line(NOW))
    assert logs == recent | {"op-geth-0.log": "no known time\n", "quiet-0.jsonl": ""}
    assert sorted(root.attributes[names.EPOCH] for root in saved_failovers(tmp_path / "kept")) == [2, 3]
    spans = read_files(tmp_path / "kept")
    assert fault in {span.trace_id for span in spans}
    assert len(spans) == len(read_files(tmp_path / "a")) + 2  # the fault and its event


def test_a_host_sends_only_the_newest_whole_lines_of_its_largest_files(hosts, tmp_path, monkeypatch):
    monkeypatch.setattr(period_files, "LOG_BYTES_MAX", 2000)
    lines = [log_line(SINCE + second) for second in range(100)]
    (tmp_path / "a/logs/builder-0.jsonl").write_text("".join(lines))
    periods = hosts.read_periods(SINCE, NOW, with_logs=True)
    logs = periods["a"].logs
    assert 2000 - len(lines[0]) < sum(map(len, logs.values())) <= 2000
    kept = logs["builder-0.jsonl"].decode().splitlines(keepends=True)
    assert kept == lines[-len(kept) :]
    assert logs["conductor-a.jsonl"].count(b"\n") == 2
    assert any(gap.startswith("a sent only the newest") for gap in hosts.describe_gaps(periods))


def test_the_time_around_a_trace_comes_from_every_host(hosts, tmp_path):
    period = HostFiles(tmp_path / "head", hosts).read_period(SINCE, NOW)
    assert sorted(span.attributes[names.EPOCH] for span in period.spans if span.name == names.FAILOVER) == [2, 3]
    assert period.notes[0] == "lost sent no files: no response"
