"""Tests of the public chaos API and of the drills that run on it, against a scripted cluster."""

import asyncio
import contextlib
import http.server
import json
import math
import os
import signal
import subprocess
import threading
import time
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.status import Failover, Status
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.hosts import signalling
from flashblocks.actors.local import ray_access
from flashblocks.chaos import chain as chain_module
from flashblocks.chaos import fault_lifecycle, recorder
from flashblocks.chaos.api import ClusterError, drill
from flashblocks.chaos.checking import fault_durations
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.faults.on_hosts import HostFault
from flashblocks.chaos.faults.operator_actions import post_best_effort
from flashblocks.chaos.faults.process import KILL, Fault, SignalFault, select_victims
from flashblocks.chaos.history import (
    DrillAborted,
    FailoverTraced,
    FaultInjected,
    FaultLifted,
    ObservationEnded,
    ProcessReplaced,
)
from flashblocks.chaos.reports.result_store import load_results
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from tests.chaos.scripted_cluster import TICK_S, NotedFault, scripted_chain
from tests.support.endpoints import record_components
from tests.support.waiting import until, wait_until

OUTAGE_S = 0.1
LIMIT_S = 0.01


@pytest.fixture
def chain(target, monkeypatch):
    with scripted_chain(target.endpoints_path, monkeypatch) as chain:
        yield chain


@pytest.fixture
def processes(chain):
    """Give two builders and the edge components real processes, and return those by name."""
    endpoints = msgspec.to_builtins(chain.target.endpoints())
    entries = {f"sequencer-{number}/builder": endpoints["groups"][number]["actors"]["builder"] for number in (1, 2)}
    for key, name in (("proxies", "proxy-0"), ("rpc_nodes", "rpc-0"), ("ingress", "ingress-0")):
        entries[name] = {"name": name}
        endpoints[key] = [entries[name]]
    with contextlib.ExitStack() as stack:
        started = {name: stack.enter_context(subprocess.Popen(["sleep", "600"])) for name in entries}
        for name, process in started.items():
            stack.callback(process.kill)
            entries[name]["pid"] = process.pid
            record_components(chain.target.endpoints_path, process.pid)
        chain.target.endpoints_path.write_text(json.dumps(endpoints))
        yield started


def suspended(processes):
    return {name for name, each in processes.items() if "State:\tT" in Path(f"/proc/{each.pid}/status").read_text()}


def test_checked_lifts_and_reports_a_fault_that_the_block_left_in_effect(chain, tmp_path, monkeypatch):
    monkeypatch.setattr(fault_durations, "EFFECTIVE_MS_MIN", 0)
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


@pytest.mark.parametrize("name", ["wait_ms_p99_max", "wait_ms_max", "failed_share_max", "unavailable_s_max"])
def test_limit_of_a_service_level_is_validated_first_and_needs_evidence(chain, name):
    useless = {"failed_share_max": [1, 5], "unavailable_s_max": []}.get(name, [0])
    for value in (-1, math.nan, math.inf, "0.5", True, *useless):
        with pytest.raises(ValueError, match=f"{name} must be"):
            chain.checked(**{name: value})
    with pytest.raises(ValueError, match="tps must be greater than 0"):
        chain.checked(tps=0, **{name: 0.5})
    with chain.checked(**{name: 0.5}) as report:  # the scripted load records no send
        pass
    assert [text.partition(":")[0] for text in report.result.doubts] == [name]


def lift_at_the_end_of_checked(chain):
    chain.inject(NotedFault())


def lift_at_the_end_of_its_own_block(chain):
    with chain.inject(NotedFault(), seconds=600):
        pass


@pytest.mark.parametrize("inject", [lift_at_the_end_of_checked, lift_at_the_end_of_its_own_block])
def test_fault_that_is_lifted_before_it_could_act_is_inconclusive(chain, inject, monkeypatch, tmp_path):
    monkeypatch.setattr(fault_durations, "EFFECTIVE_MS_MIN", math.inf)
    with chain.checked() as report:
        inject(chain)
    (warning,) = report.warnings
    assert (report.result.verdict, report.result.doubts) == ("inconclusive", [warning])
    assert f"not checked: {warning}" in repr(report) and "fault 1: noted for " in repr(report)
    assert warning in report.save(tmp_path / "report").read_text()


def test_fault_that_lasts_its_seconds_or_has_no_duration_gets_no_warning(chain, monkeypatch):
    monkeypatch.setattr(fault_durations, "EFFECTIVE_MS_MIN", math.inf)
    with chain.checked() as report:
        chain.inject(NotedFault(), seconds=0.02)
        chain.inject(NotedFault(hold_s=0)).lift()
    timed, instant = report.result.faults
    assert timed.held_ms >= 19 and instant.held_ms is None
    assert report.warnings == []


@pytest.mark.parametrize(
    ("arguments", "victims"),
    [
        (lambda chain: ["proxy-0"], {"proxy-0"}),
        (lambda chain: ["proxy-0/websocket-proxy"], {"proxy-0"}),
        (
            lambda chain: [["rpc-0", "ingress-0", "rpc-0", "sequencer-1/builder"]],
            {"rpc-0", "ingress-0", "sequencer-1/builder"},
        ),
        (lambda chain: [chain.followers()[:2], "builder"], {"sequencer-1/builder", "sequencer-2/builder"}),
        (lambda chain: ["sequencer-2", ["builder"]], {"sequencer-2/builder"}),
    ],
)
def test_hang_and_kill_take_edge_components_and_lists(chain, processes, arguments, victims):
    with chain.hang(*arguments(chain)):
        wait_until(lambda: suspended(processes) == victims)
    wait_until(lambda: not suspended(processes))
    chain.kill(*arguments(chain))
    wait_until(lambda: {name for name, each in processes.items() if each.poll() == -signal.SIGKILL} == victims)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([["proxy-0", "proxy-7"]], "choose from sequencer-0, .*, proxy-0, rpc-0, ingress-0"),
        (["sequencer-1/geth"], "choose from sequencer-1/conductor"),
        (["proxy-0", "builder"], "proxy-0 is one process"),
        (["proxy-0", "rpc-0"], "as one list"),
        ([[]], "nothing to kill"),
        (["sequencer-1", []], "nothing to kill"),
    ],
)
def test_kill_with_a_mistake_kills_nothing(chain, processes, arguments, message):
    with pytest.raises(ValueError, match=message):
        chain.kill(*arguments)
    assert all(each.poll() is None for each in processes.values())


def test_actor_takes_the_names_of_status(chain, processes, monkeypatch):
    monkeypatch.setattr(ray_access, "get_actor", lambda directory, name: name)
    names = ["proxy-0", "rpc-0", "sequencer-0/builder", "page-0/page"]
    assert list(map(chain.actor, names)) == ["proxy-0/websocket-proxy", "rpc-0/rpc-node", *names[2:]]
    for name in ("sequencer-0", "sequencer-0/geth"):
        with pytest.raises(ValueError, match="choose from sequencer-0/conductor"):
            chain.actor(name)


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


def test_report_after_ctrl_c_counts_its_preconfirmations_as_unchecked(chain):
    with pytest.raises(KeyboardInterrupt), chain.checked(expect="halts") as report:
        raise KeyboardInterrupt
    assert report.result.verdict == "inconclusive"
    assert report.result.unchecked == report.result.preconfirmations > 0
    assert "the run ended before their sealed blocks were read" in repr(report)
    assert "nothing was tested" not in repr(report)


class Outage(NotedFault):
    """Silences the scripted cluster, and leaves it without a leader."""

    def __init__(self, cluster, hold_s=math.inf):
        super().__init__(hold_s)
        self._cluster = cluster

    async def inject(self):
        self._cluster.silent_until = math.inf

    def abandon(self):
        self._cluster.silent_until = 0.0


class Restart(NotedFault):
    """Like a killed component, it recovers only on a cluster that has a leader."""

    def __init__(self, cluster):
        super().__init__(hold_s=0)
        self._cluster = cluster

    async def recovered(self, run):
        await self._cluster.wait_for_leader(LIMIT_S)
        return await super().recovered(run)


@pytest.fixture
def short_limits(chain, monkeypatch):
    """Shorten every limit while the cluster is silent. Otherwise a slow machine could exceed them."""

    class Limit(float):
        def __radd__(self, now):
            return now + (float(self) if chain.target.silent_until else 600)

    async def active_leader():
        return None if chain.target.silent_until else await type(chain.target).active_leader(chain.target)

    monkeypatch.setattr(chain.target, "active_leader", active_leader)
    monkeypatch.setattr(fault_lifecycle, "RETRY_S", TICK_S)
    for module, name in (
        (recorder, "NEXT_FLASHBLOCK_S_MAX"),
        (recorder, "STEADY_S_MAX"),
        (fault_lifecycle, "STEADY_S_MAX"),
        (chain_module, "LEADER_S_MAX"),
    ):
        monkeypatch.setattr(module, name, Limit(LIMIT_S))


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda chain: None,
        lambda chain: chain.leader(),
        lambda chain: chain.wait_until_steady(),
        lambda chain: chain.inject(Restart(chain.target)).wait(),
    ],
    ids=["nothing", "leader", "steady", "another fault"],
)
def test_no_limit_expires_during_an_outage_that_the_test_asked_for(chain, meanwhile):
    with chain.checked() as report:
        chain.inject(Outage(chain.target), seconds=3 * OUTAGE_S)
        meanwhile(chain)
    assert report.passed and report.result.faults[0].held_ms >= 3000 * OUTAGE_S - 1, report


def test_only_the_default_timeout_of_wait_until_healthy_outlasts_a_timed_fault(chain, monkeypatch):
    monkeypatch.setattr(chain_module, "HEALTHY_S_MAX", 0)
    with chain.inject(NotedFault(), seconds=600), pytest.raises(ClusterError, match="a noted is in effect"):
        chain.wait_until_healthy(0)
    fault = NotedFault()
    chain.inject(fault, seconds=OUTAGE_S)
    chain.wait_until_healthy()
    assert not fault.in_effect


@pytest.mark.usefixtures("short_limits")
def test_outage_without_an_end_lasts_until_it_is_lifted_but_excuses_no_wait_of_the_test(chain):
    with chain.checked() as report, chain.inject(Outage(chain.target)):
        time.sleep(3 * OUTAGE_S)
        with pytest.raises(ClusterError, match="no leader"):
            chain.leader()
    assert report.passed, report


@pytest.mark.usefixtures("short_limits")
def test_stream_that_does_not_go_on_fails_a_drill(chain):
    stuck = Drill(name="stuck", title="", row="", fault=lambda context: Outage(context.target, hold_s=1))
    running = DrillRunner(chain, stuck, DrillOptions(count=1), lambda text: None)
    with pytest.raises(ClusterError, match="no flashblock within"):
        running.run()
    assert running.report.result.verdict == "fail"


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
    assert any(isinstance(event, DrillAborted) for event in check.report.history) and not check.report.passed


def test_failure_of_the_observers_is_an_error_and_no_outage(chain):
    with pytest.raises(ClusterError, match="was killed"), chain.checked(gap_ms_max=60_000) as report:
        chain.target.observers_failure = "was killed"
        chain.inject(NotedFault(hold_s=0))
    assert report.result.verdict == "inconclusive" and "was killed" in report.result.doubts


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
        (lambda chain: chain.partition("sequencer-0", from_=[]), "each side"),
        (lambda chain: chain.partition("sequencer-0", from_=chain.groups()), "sequencer-0 cannot be on both sides"),
        (lambda chain: chain.partition("sequencer-0; flush ruleset"), "no host, group or edge component"),
        (lambda chain: chain.partition("sequencer-0", direction="up"), "choose from both, in, out"),
        (lambda chain: chain.slow("sequencer-0"), "needs `delay_ms`, `loss` or `mbit`"),
        (lambda chain: chain.slow("sequencer-0", loss=1), "use `partition`"),
        (lambda chain: chain.slow("sequencer-0", loss=5), r"<= 1\.0 - at `\$\.loss`"),
        (lambda chain: chain.slow("sequencer-0", delay_ms=math.nan), r"at `\$\.delay_ms`"),
        (lambda chain: chain.slow("sequencer-0", mbit="1mbit burst 1"), "is invalid"),
        (lambda chain: chain.checked(tps=-1), "0 or more"),
        (lambda chain: chain.checked(expect="survives"), "choose from 'goes on', 'serves', 'unnoticed', 'halts'"),
    ],
)
def test_bad_argument_is_rejected(chain, call, message):
    with pytest.raises(ValueError, match=message):
        call(chain)


def test_restarting_process_is_not_mistaken_for_the_callers_process_group(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "kill", lambda *_: pytest.fail("a signal was sent"))
    with pytest.raises(ClusterError, match="does not exist"):
        signalling.send_signal(tmp_path, 0, signal.SIGCONT)


def test_built_in_drill_observes_each_fault_before_lifting_it(chain):
    lines = []
    noted = Drill(name="noted", title="", row="", fault=lambda context: NotedFault(hold_s=0))
    running = DrillRunner(chain, noted, DrillOptions(count=2), lines.append)
    running.run()
    marks = (FaultInjected, ObservationEnded, FaultLifted)
    assert [type(event) for event in running.report.history if isinstance(event, marks)] == [*marks, *marks]
    assert running.report.passed and running.report.result.kills == len(lines) == 2


def drill_whose_setup_moves_leadership(chain, times):
    """Return a drill, its faults, and for each injection the group that was chosen and the one that led."""
    faults, injections = [], []
    groups = chain.target.groups()

    async def active_leader():
        moves = min(times, sum(fault.is_prepared for fault in faults))
        return groups[moves % len(groups)], Status(epoch=1 + moves)

    class SlowFault(NotedFault, HostFault):
        is_prepared = False

        def __init__(self, context):
            HostFault.__init__(self, context.target, "noted", {})
            super().__init__(hold_s=0)
            self.chosen = context.leader.name
            faults.append(self)

        async def start_holders(self):
            self.is_prepared = self.in_effect = True

        async def inject(self):
            injections.append((self.chosen, (await active_leader())[0].name))

    chain.target.active_leader = active_leader
    return Drill(name="slow", title="", row="", fault=SlowFault), faults, injections


def test_built_in_drill_chooses_its_victim_again_if_leadership_moves_during_the_setup(chain):
    lines = []
    slow, faults, injections = drill_whose_setup_moves_leadership(chain, times=2)
    running = DrillRunner(chain, slow, DrillOptions(count=1), lines.append)
    running.run()
    assert injections == [("sequencer-2", "sequencer-2")]
    assert [fault.in_effect for fault in faults] == [False] * 3
    assert [line.split()[0] for line in lines] == ["sequencer-0", "sequencer-1", "1/1"]
    assert running.report.passed and [run.leader for run in running.report.result.runs] == ["sequencer-2"]


@pytest.mark.parametrize(("first_health", "setups"), [("healthy", 2), ("starved", 1)])
def test_built_in_drill_is_prepared_again_only_if_the_leader_has_become_unhealthy(chain, first_health, setups):
    slow, faults, injections = drill_whose_setup_moves_leadership(chain, times=0)

    async def active_leader():
        return chain.target.groups()[0], Status(epoch=1, health="starved" if faults else first_health)

    chain.target.active_leader = active_leader
    DrillRunner(chain, slow, DrillOptions(count=1), lambda text: None).run()
    assert (len(faults), len(injections)) == (setups, 1)


def test_built_in_drill_waits_once_for_a_stake_after_the_setup(chain):
    slow, faults, _ = drill_whose_setup_moves_leadership(chain, times=0)
    waits = []
    chain.wait_for_stake = lambda phase: waits.append([fault.is_prepared for fault in faults])
    DrillRunner(chain, slow, DrillOptions(count=1), lambda text: None).run()
    assert waits == [[True]]


@pytest.mark.parametrize("was_down", [False, True])
def test_built_in_drill_kills_the_new_process_of_a_victim_that_has_restarted(chain, processes, was_down):
    first, second = processes["sequencer-1/builder"], processes["sequencer-2/builder"]
    path, lines = chain.target.endpoints_path, []
    before, after = (path.read_text().replace(f'"pid": {first.pid}', f'"pid": {pid}') for pid in (0, second.pid))
    if was_down:
        path.write_text(before)

    class Kill(SignalFault):
        recovered = Fault.recovered  # nothing restarts these processes

    def create(context):
        fault = Kill(context.target, KILL, select_victims(context.followers[:1], ["builder"]))
        path.write_text(after)
        return fault

    DrillRunner(chain, Drill(name="kill", title="", row="", fault=create), DrillOptions(count=1), lines.append).run()
    assert (second.wait(), first.poll()) == (-signal.SIGKILL, None)
    assert lines[0].strip() == "sequencer-1/builder has restarted; preparing again"


@pytest.mark.parametrize(("cause", "violations"), [("leader lost", 0), ("transfer", 1)])
def test_built_in_drill_checks_a_failover_whose_summary_a_later_one_has_replaced(chain, cause, violations):
    target, asked = chain.target, set()

    async def conductor_status(group):
        asked.add(target.epoch)
        summary = {"cause": {2: cause}.get(target.epoch, "unhealthy"), "failed_component": "conductor", "reason": ""}
        failover = Failover(epoch=target.epoch, to=group.name, took_ms=0.0, steps_ms={}, trace_id="", **summary)
        return Status(component="conductor", last_failover=failover) if group.name == "sequencer-0" else None

    class Kill(NotedFault):
        async def inject(self):
            target.epoch = 2

        async def recovered(self, run):
            await until(lambda: 2 in asked, "the conductor was asked")
            target.epoch = 3
            return await super().recovered(run)

    target.conductor_status = conductor_status
    kill = Drill(name="kill-conductor", title="", row="", fault=lambda context: Kill(hold_s=0))
    running = DrillRunner(chain, kill, DrillOptions(count=1), lambda text: None)
    running.run()
    assert [each.epoch for each in running.report.history if isinstance(each, FailoverTraced)] == [2, 3]
    assert sum(text.startswith("wrong trace") for text in running.report.result.violations) == violations


def test_built_in_drill_gives_up_if_leadership_moves_during_every_setup(chain):
    slow, faults, injections = drill_whose_setup_moves_leadership(chain, times=math.inf)
    running = DrillRunner(chain, slow, DrillOptions(count=1), lambda text: None)
    with pytest.raises(ClusterError, match="during each of 10 attempts"):
        running.run()
    assert injections == [] and not any(fault.in_effect for fault in faults)
    assert not running.report.passed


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
            post_best_effort(None, chain.url, b"{}")
        finally:
            server.shutdown()
            serving.join()
    assert paths == ["/", "/"]


def test_numbers_may_be_subclasses_of_float_as_those_of_numpy_are(chain):
    class Number(float):
        def __radd__(self, other):
            return Number(other + float(self))

    fault = NotedFault()
    fault.whole_undo = Undo
    with chain.checked(tps=Number(10)) as report:
        chain.inject(fault, seconds=Number(OUTAGE_S))
    assert report.passed, report
