"""Runs each real Jaeger on the PATH or from `make jaeger`, v2 and 1.x, as `flashblocks up --jaeger` configures it."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.jaeger import (
    INSTALLED_JAEGER,
    JAEGER,
    JAEGER_V1,
    JaegerPorts,
    find_jaeger,
    jaeger_program,
)
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.reaper import descendants
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.external.actor import ProgramSpec
from flashblocks.actors.external.jaeger_failovers import STORE_S, FailoverKeeper, KeeperSpec
from flashblocks.actors.hosts.collector_relay import CollectorRelay
from flashblocks.actors.hosts.jaeger import StartOutcome, keep_running, read_trace_changes
from flashblocks.actors.hosts.jaeger_history import read_trace_history
from flashblocks.cli.main import main
from flashblocks.cli.output import CommandError
from flashblocks.cli.trace.command import _link
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.tracing import names
from flashblocks.tracing.collector_variables import collector_variables, jaeger_v1_variables
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import failover_root, set_run_name, transaction_root
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.reader import read_files, select_trace
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.summary import summarize
from flashblocks.tracing.tracer import create_tracer
from tests.actors.hosts.agents import StaticAgents
from tests.support.ports import free_ports
from tests.support.waiting import until, wait_until
from tests.system.browser import CHROMIUM, browser
from tests.tracing.jaeger import get_json
from tests.tracing.tracer_harness import hex_id, record_failover, record_send, write_failover

pytestmark = [pytest.mark.release, pytest.mark.timeout(240)]

HEAD_ADDRESS = "127.0.0.2"
BLOCK_SPANS = 228
TRACES_KEPT = 30
TRANSACTION_LEVELS = 7
ROWS = "[...document.querySelectorAll('.span-name')]"
IS_CUT = "row => row.lastElementChild.getBoundingClientRect().right > row.getBoundingClientRect().right"


def is_serving(url):
    try:
        get_json(f"{url}/api/services")
    except OSError:
        return False
    return True


@pytest.fixture(params=[JAEGER, JAEGER_V1])
def spec(request, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(INSTALLED_JAEGER.parent), prepend=os.pathsep)
    if shutil.which(request.param) is None:
        pytest.skip(f"no {request.param} on the PATH")
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "runs"))
    set_run_name(b"")
    monkeypatch.setattr("flashblocks.actors.cluster.jaeger.TRACES_KEPT", TRACES_KEPT)
    ports = JaegerPorts(*free_ports(2))
    program = jaeger_program(*find_jaeger(request.param), ports, tmp_path, tmp_path / "log", BLOCK_SPANS)
    (tmp_path / JAEGER / JAEGER).mkdir(parents=True)
    for name, content in program["files"].items():
        (tmp_path / JAEGER / JAEGER / name).write_text(content)
    spec = msgspec.convert(program["failover_keeper"], KeeperSpec)
    with subprocess.Popen(program["command"], env=os.environ | program["environment"]) as process:
        try:
            wait_until(lambda: is_serving(spec.query_url) and is_serving(spec.collector_url))
            yield spec
        finally:
            process.terminate()


def tracer_for(spec, component):
    url = spec.collector_url
    variables = jaeger_v1_variables(url) if spec.version == 1 else collector_variables({}, url)
    return create_tracer(component, "sequencer-1", Path(spec.cluster_dir, "sequencer-1", component), variables)


def contents(spans):
    return [
        (span.span_id, span.parent_id, span.name, span.instance, span.error, round(span.seconds, 4)) for span in spans
    ]


def test_a_failover_outlives_the_load_that_evicts_it(spec, capsys):
    jaeger = Jaeger(spec.query_url, None)
    trace_id = hex_id(failover_root(901, 4))
    conductor = tracer_for(spec, "conductor")
    record_failover(FailoverTrace(StageRecorder(conductor), 901, "sequencer-1"), 4, time.time() - 1)
    conductor.flush()
    conductor.close()
    written = select_trace(read_files(Path(spec.cluster_dir)), trace_id)
    keeper = FailoverKeeper(spec)
    keeper.poll(0.0)
    wait_until(lambda: len(jaeger.by_id(trace_id)) == len(written))

    node = tracer_for(spec, "rpc-node")
    for number in range(100):
        root = transaction_root(bytes([number]) * 32)
        node.record_root(root, names.SEND, time.time() - 0.25, time.time(), {names.SAMPLE_WEIGHT: 2.5})
    node.flush()
    node.close()
    wait_until(lambda: not jaeger.by_id(trace_id))

    def is_restored():
        keeper.poll(time.monotonic())
        return len(jaeger.by_id(trace_id)) == len(written)

    wait_until(is_restored)
    time.sleep(STORE_S)  # the end of the load may still be in Jaeger's queue
    wait_until(is_restored)

    found = select_trace(jaeger.by_id(trace_id), trace_id)
    assert contents(found) == contents(written)
    assert found[0].attributes.items() >= written[0].attributes.items()
    assert main(["trace", "summary", "--jaeger", spec.query_url, "--last", "5m", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["failovers"]["total"]["p50_ms"] == pytest.approx(500.0, abs=0.01)
    assert summary["transactions"]["estimated_count"] == round(2.5 * summary["transactions"]["count"]) > 0


def test_a_block_takes_the_room_of_many_transactions_and_an_evicted_trace_has_no_link(spec):
    jaeger = Jaeger(spec.query_url, None)
    node = tracer_for(spec, "rpc-node")
    root = transaction_root(bytes(32))
    node.record_root(root, names.SEND, time.time() - 90, time.time() - 30, {})
    node.flush()
    node.close()
    spans = wait_until(lambda: jaeger.by_id(hex_id(root)))
    files = SimpleNamespace(url=spec.query_url)
    assert _link(files, spans) == f"{spec.query_url}/trace/{hex_id(root)}"
    assert summarize(jaeger.read_window(time.time() - 60, time.time())).transactions.count == 1

    keeper = FailoverKeeper(spec)
    conductor = tracer_for(spec, "conductor")
    blocks = BlockTrace(StageRecorder(conductor), 901, "a")
    for number in range(3):
        blocks.on_sealed(number, "a", bytes([number]) * 8, bytes(32), 1, time.time())
    conductor.flush()
    conductor.close()
    keeper.poll(0.0)
    wait_until(lambda: not jaeger.by_id(hex_id(root)))
    assert _link(files, spans) is None


@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)")
async def test_nested_hops_keep_their_names_at_1280_px(spec):
    proxy = tracer_for(spec, "websocket-proxy")
    now = time.time()
    span = proxy.record_root(transaction_root(bytes(32)), names.SEND, now - 1, now, {})
    for _ in range(TRANSACTION_LEVELS - 1):
        span = proxy.record_span(span, names.FAN_OUT, now - 1, now, {}, links=[failover_root(901, 1)])
    proxy.flush()
    proxy.close()
    await until(lambda: len(Jaeger(spec.query_url).by_id(hex_id(span))) == TRANSACTION_LEVELS)
    async with browser() as tab:
        await tab.call("Network.setBlockedURLs", urls=["https://*"])  # Jaeger 1.x loads its icons from the internet
        await tab.set_viewport(1280, 800)
        await tab.open(f"{spec.query_url}/trace/{hex_id(span)}")
        await tab.wait_for(f"{ROWS}.length === {TRANSACTION_LEVELS} && !{ROWS}.some({IS_CUT})")
        await tab.set_viewport(640, 800)
        await tab.wait_for(f"{ROWS}.some({IS_CUT})")


@pytest.mark.parametrize("program", [JAEGER, JAEGER_V1])
async def test_the_heads_jaeger_is_restarted_and_gets_the_hosts_traces_again(program, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(INSTALLED_JAEGER.parent), prepend=os.pathsep)
    if shutil.which(program) is None:
        pytest.skip(f"no {program} on the PATH")
    ports = JaegerPorts(*free_ports(2))
    run_dir = tmp_path / "runs" / "x"
    spec = jaeger_program(*find_jaeger(program), ports, run_dir, run_dir / "log", BLOCK_SPANS)
    trace_id = write_failover(tmp_path / "host", 2, time.time())
    record_send(tmp_path / "host" / "rpc-0", bytes(32), time.time() - 60)
    jaeger = Jaeger(spec["failover_keeper"]["query_url"])
    others = set(descendants(os.getpid()))

    def poll_agents(_, arguments_for):
        return {"host": read_trace_changes(HostPaths(tmp_path / "host", run_dir), **arguments_for("host"))}

    def poll_history(_, arguments_for):
        return {"host": read_trace_history(HostPaths(tmp_path / "host", run_dir), **arguments_for("host"))}

    def pid_with_the_traces():
        with suppress(CommandError):
            if jaeger.by_id(trace_id) and jaeger.find_send_span(f"0x{bytes(32).hex()}"):
                return next(iter(set(descendants(os.getpid())) - others), None)
        return None

    relay = CollectorRelay(HEAD_ADDRESS, ports.otlp, StaticAgents({}))
    agents = SimpleNamespace(hosts=lambda: ["host"], poll=poll_history)
    running = asyncio.create_task(
        keep_running(run_dir, msgspec.convert(spec, ProgramSpec), poll_agents, StartOutcome(), relay, agents)
    )
    try:
        first = await until(pid_with_the_traces)
        assert [can_listen(host, ports.otlp) for host in ("127.0.0.1", HEAD_ADDRESS)] == [False, False]
        assert [can_listen(host, ports.ui) for host in ("127.0.0.1", HEAD_ADDRESS)] == [False, True]
        os.kill(first, signal.SIGKILL)
        await until(lambda: pid_with_the_traces() not in (None, first))
    finally:
        running.cancel()
        await asyncio.wait([running])
