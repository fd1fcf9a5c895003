"""Tests of the public chaos API and of the drills that run on it, against a scripted cluster."""

import asyncio
import contextlib
import http.server
import itertools
import json
import math
import os
import signal
import threading
import time

import msgspec
import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.actors.hosts import signalling
from flashblocks.chaos import fault_lifecycle, recorder, runner
from flashblocks.chaos import target as target_module
from flashblocks.chaos.api import Chain, ClusterError, drill
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.faults.operator_actions import post_best_effort
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.history import (
    DrillAborted,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    ObservationEnded,
    ObservedBlock,
    ProcessReplaced,
    TransactionAcknowledged,
)
from flashblocks.chaos.reports.result_store import load_results
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from flashblocks.chaos.target import DrillTarget
from tests.waiting import until

TICK_S = 0.001
OUTAGE_S = 0.1


class ScriptedCluster(DrillTarget):
    """A cluster that streams one flashblock per block, each with one transaction of the load, unless it is silent."""

    silent_until = 0.0
    accepts_load = True
    load_is_running = False

    async def active_leader(self):
        return self.groups()[0], Status(epoch=1)

    async def is_in_sync(self, group):
        return True

    async def _problems(self):
        return ["silent"] if time.time() < self.silent_until else []

    async def head(self, url):
        return 2**60

    async def read_blocks(self, source, url, first, last):
        return [ObservedBlock(source, n, f"h{n}", f"h{n - 1}", (f"t{n}",)) for n in range(first, last + 1)]

    async def pause(self, seconds):
        self.silent_until = time.time() + seconds

    async def stream(self, record):
        for n in itertools.count(1):
            await asyncio.sleep(TICK_S)
            while time.time() < self.silent_until:  # noqa: ASYNC110 – the test may extend the silence
                await asyncio.sleep(TICK_S)
            record(
                FlashblockSeen(time.time(), "proxy", n, 0, f"id{n}", f"h{n - 1}", f"h{n}", (f"t{n}",), 1, deposits=0)
            )

    async def load(self, endpoints, tps, record):
        self.load_is_running = True
        try:
            if self.accepts_load:
                record(TransactionAcknowledged(time.time(), "t1"))
            await asyncio.Event().wait()
        finally:
            self.load_is_running = False


class NotedFault(Fault):
    """A fault without victims that notes whether it is in effect."""

    kind = "noted"

    def __init__(self, hold_s=math.inf):
        self.victims = []
        self.hold_s = hold_s
        self.in_effect = False

    async def inject(self):
        self.in_effect = True

    def abandon(self):
        self.in_effect = False


@pytest.fixture
def chain(target, monkeypatch):
    cluster = ScriptedCluster(target.endpoints_path)

    def observers(self):
        self._sources.append("proxy")
        return [cluster.stream(self.history.append)]

    monkeypatch.setattr(recorder.Recorder, "_create_observers", observers)
    monkeypatch.setattr(recorder, "drill_load", cluster.load)
    for module, names in {
        recorder: ("POLL_S", "LEADER_RETAINED_S"),
        fault_lifecycle: ("OBSERVE_S",),
        runner: ("PAUSE_S_MIN", "PAUSE_S_MAX"),
        target_module: ("HEALTHY_S_MIN", "HEALTH_POLL_S"),
    }.items():
        for name in names:
            monkeypatch.setattr(module, name, TICK_S)
    endpoints = msgspec.to_builtins(cluster.endpoints())
    with contextlib.closing(Chain("test", {**endpoints, "accounts": endpoints["accounts"] * 2}, cluster)) as chain:
        yield chain


def test_checked_lifts_and_reports_a_fault_that_the_block_left_in_effect(chain, tmp_path):
    fault = NotedFault()
    with chain.checked() as report:
        chain.inject(fault)
        assert fault.in_effect and chain.target.load_is_running
        with pytest.raises(RuntimeError, match="after the `with` block"):
            assert report.lost
    assert not fault.in_effect and not chain.target.load_is_running
    assert (report.passed, report.lost, report.result.kills) == (True, 0, 1), report
    assert "<svg" in report.save(tmp_path / "report").read_text()
    assert [result for _, _, result in load_results(tmp_path / "report")] == [report.result]


def test_checked_counts_every_restart_that_the_block_caused_by_other_means(chain):
    async def restart_builder():
        endpoints = msgspec.to_builtins(chain.target.endpoints())
        builder = endpoints["groups"][1]["actors"]["builder"]
        old = builder["pid"]
        builder["pid"] += 10_000
        chain.target.endpoints_path.write_text(json.dumps(endpoints))
        await until(lambda: any(isinstance(e, ProcessReplaced) and e.pid == old for e in report.history), "recorded")

    with chain.checked() as report:
        chain.loop.run(restart_builder())
        chain.loop.run(restart_builder())
    assert repr(report).startswith("PASS: 2 faults")
    assert "ray.kill or a crash: sequencer-1/builder, sequencer-1/builder" in repr(report)


def test_pause_that_outlasts_the_block_counts_in_full(chain):
    with chain.checked() as report:
        chain.loop.run(chain.target.pause(OUTAGE_S))
    assert report.gap_ms_max >= OUTAGE_S * 1000 - 1


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_exception_undoes_faults_and_stops_the_load(chain, error):
    fault = NotedFault()
    with pytest.raises(error), chain.checked() as report:
        chain.inject(fault)
        raise error
    assert not fault.in_effect and not chain.target.load_is_running
    assert not report.passed


def test_ctrl_c_during_an_injection_undoes_it(chain):
    class Interrupted(NotedFault):
        async def inject(self):
            self.in_effect = True
            os.kill(os.getpid(), signal.SIGINT)
            await asyncio.Event().wait()

    fault = Interrupted()
    with pytest.raises(KeyboardInterrupt), contextlib.closing(chain):
        chain.inject(fault)
    assert not fault.in_effect


def test_checked_raises_if_no_transaction_was_observed(chain, monkeypatch):
    monkeypatch.setattr(recorder, "LOAD_S_MAX", 0)
    chain.target.accepts_load = False
    with pytest.raises(ClusterError, match="nothing was tested"), chain.checked():
        pytest.fail("the block ran")


def test_checked_raises_if_no_flashblock_was_observed(chain, monkeypatch):
    monkeypatch.setattr(recorder, "STEADY_S_MAX", 0)
    monkeypatch.setattr(chain.target, "stream", lambda record: asyncio.Event().wait())
    check = chain.checked()
    with pytest.raises(ClusterError, match="not steady"), check:
        pytest.fail("the block ran")
    assert isinstance(check.report.history[-1], DrillAborted) and not check.report.passed


def test_faults_outside_checked_end_with_their_block_their_time_or_the_chain(chain):
    scoped, timed, forgotten = NotedFault(), NotedFault(), NotedFault()
    with chain.inject(scoped):
        assert scoped.in_effect
        with pytest.raises(ClusterError, match="lift it first"):
            chain.wait_until_healthy()
    chain.inject(timed, seconds=TICK_S)
    chain.wait_until_healthy()
    chain.inject(forgotten)
    assert (scoped.in_effect, timed.in_effect, forgotten.in_effect) == (False, False, True)
    chain.close()
    assert not forgotten.in_effect


def test_wait_until_healthy_names_the_problem(chain):
    chain.target.silent_until = math.inf
    with pytest.raises(ClusterError, match="not healthy after 0 s: silent"):
        chain.wait_until_healthy(0)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda chain: chain.kill("sequencer-9"), "choose from sequencer-0"),
        (lambda chain: chain.hang(chain.leader(), "geth"), "choose from conductor"),
        (lambda chain: chain.leader().actor("geth"), "choose from conductor"),
        (lambda chain: chain.hang("sequencer-0", seconds=0), "greater than 0"),
        (lambda chain: chain.transfer(to="nobody"), "no group named"),
        (lambda chain: chain.partition(*chain.groups()), "each side"),
        (lambda chain: chain.checked(tps=-1), "0 or more"),
        (lambda chain: chain.checked(expect="survives"), "choose from 'goes on', 'serves', 'unnoticed', 'halts'"),
    ],
)
def test_bad_argument_is_rejected(chain, call, message):
    with pytest.raises(ValueError, match=message):
        call(chain)


def test_restarting_process_is_not_mistaken_for_the_callers_process_group(monkeypatch):
    monkeypatch.setattr(signalling.os, "kill", lambda *_: pytest.fail("a signal was sent"))
    with pytest.raises(ClusterError, match="does not exist"):
        signalling.send_signal(0, signal.SIGCONT)


def test_built_in_drill_observes_each_fault_before_lifting_it(chain):
    lines = []
    noted = Drill(name="noted", title="", row="", fault=lambda context: NotedFault(hold_s=0))
    running = DrillRunner(chain, noted, DrillOptions(count=2), lines.append)
    running.run()
    marks = (FaultInjected, ObservationEnded, FaultLifted)
    assert [type(event) for event in running.report.history if isinstance(event, marks)] == [*marks, *marks]
    assert running.report.passed and running.report.result.kills == len(lines) == 2


def test_custom_drill_runs_count_times_and_fails_on_an_exception(chain):
    faults = []

    @drill
    def third_time_unlucky(chain):
        faults.append(NotedFault())
        chain.inject(faults[-1])
        assert len(faults) < 3, "my app broke"

    running = DrillRunner(chain, third_time_unlucky, DrillOptions(count=5), lambda text: None)
    with pytest.raises(AssertionError):
        running.run()
    assert [fault.in_effect for fault in faults] == [False] * 3
    assert any("my app broke" in text for text in running.report.violations)


def test_synchronous_calls_ignore_http_proxy(chain, monkeypatch):
    paths = []

    class Node(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            paths.append(self.path)  # a request through a proxy would carry the whole URL
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"result": "0x1"}')

    with http.server.HTTPServer(("127.0.0.1", 0), Node) as server:
        chain.url = f"http://127.0.0.1:{server.server_port}/"
        monkeypatch.setenv("http_proxy", chain.url)
        monkeypatch.setenv("no_proxy", "")
        serving = threading.Thread(target=server.serve_forever, args=(TICK_S,))
        serving.start()
        try:
            assert chain.call("eth_blockNumber") == "0x1"
            post_best_effort(chain.target, chain.url, b"{}")
        finally:
            server.shutdown()
            serving.join()
    assert paths == ["/", "/"]
