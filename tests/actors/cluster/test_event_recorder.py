"""A host's crashes, restarts and stalls become spans. The components are real processes with pid files."""

import asyncio
import os
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import msgspec
import pytest
import structlog

from flashblocks.actors.cluster.endpoints import Process, describe_endpoints
from flashblocks.actors.cluster.event_recorder import EventRecorder
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.ray_actor import format_pid_file, mark_planned_stop
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, PID_FILES_DIRECTORY
from flashblocks.actors.component.event_reports import report_event, watch_stalls
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.event_links import LINK_EVENT_METHOD, EventLinks
from flashblocks.tracing.events import Event, Kind, read_events
from flashblocks.wire.durable import write_file
from tests.support.waiting import until, wait_until
from tests.tracing.tracer_harness import TracerHarness

RPC = "rpc-0/rpc-node"


class Host:
    def __init__(self, root):
        self.paths = HostPaths(root / "data", root)
        self.pid_file = root / PID_FILES_DIRECTORY / "rpc-0.rpc-node"
        self.pid_file.parent.mkdir()
        self.recorder = EventRecorder(self.paths)
        self.process = None

    def start_process(self, serving=True):
        self.process = subprocess.Popen(["sleep", "600"])
        write_file(self.pid_file, format_pid_file(self.process.pid, serving).encode(), durable=False)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def events(self, count):
        wait_until(lambda: len(read_events(self.paths.data_dir, 0)) >= count)
        return read_events(self.paths.data_dir, 0)

    def wait_until_watched(self):
        """The recorder reads the pid files before it records a stall."""
        report_event(self.paths.run_dir, Event(Kind.STALL, RPC, 1, 2))
        self.events(1)


@pytest.fixture
def host(monkeypatch):
    monkeypatch.setattr("flashblocks.actors.cluster.event_recorder.POLL_S", 0.02)
    with tempfile.TemporaryDirectory() as root:  # a socket's path must be short
        host = Host(Path(root))
        host.start_process()
        host.recorder.start()
        host.wait_until_watched()
        yield host
        host.recorder.stop()
        host.kill()


def test_crash_is_an_error_at_once_and_its_restart_lasts_until_the_component_serves(host):
    before = time.time()
    host.kill()
    _, crash = host.events(2)
    assert (crash.service, crash.name) == ("events", f"crash {RPC}")
    assert crash.error
    assert before <= crash.start <= time.time()

    host.start_process(serving=False)
    host.kill()
    host.start_process()
    _, _, restart = host.events(3)
    assert (restart.name, restart.attributes["event.detail"]) == (f"restart {RPC}", "after a crash")
    assert restart.start == crash.start


def test_process_that_was_asked_to_stop_has_not_crashed(host):
    mark_planned_stop(host.pid_file, host.process.pid)
    host.kill()
    host.start_process()
    _, restart = host.events(2)
    assert (restart.name, restart.attributes["event.detail"]) == (f"restart {RPC}", "planned")


def test_crash_right_after_the_start_is_recorded(monkeypatch):
    has_crashed = threading.Event()
    monkeypatch.setattr("flashblocks.actors.cluster.event_recorder.load_variables", lambda _: has_crashed.wait())
    with tempfile.TemporaryDirectory() as root:
        host = Host(Path(root))
        host.start_process()
        host.recorder.start()
        host.kill()
        has_crashed.set()
        try:
            assert [span.name for span in host.events(1)] == [f"crash {RPC}"]
        finally:
            host.recorder.stop()


def test_report_is_dropped_without_a_recorder(tmp_path):
    report_event(tmp_path, Event(Kind.STALL, RPC, 1, 2))
    assert not os.listdir(tmp_path)


async def test_blocked_event_loop_is_reported_with_its_time():
    stalls = asyncio.Queue()
    probe = watch_stalls(RPC, stalls.put_nowait)
    before = time.time()
    time.sleep(0.6)  # noqa: ASYNC251
    after = time.time()
    stall = await stalls.get()
    probe.stop()
    assert (stall.kind, stall.target) == (Kind.STALL, RPC)
    assert stall.start < before + 0.25
    assert stall.end >= after


async def test_rpc_node_links_a_delayed_transaction_to_own_and_reported_events(host):
    harness = TracerHarness()
    links = EventLinks(harness.tracer)
    links.on_delayed(TraceContext(1, 1), time.time(), time.time() + 600)
    methods = {LINK_EVENT_METHOD: links.link}
    server = RpcServer("127.0.0.1", 0, methods, name="rpc-node", log=structlog.get_logger())
    await server.start()
    try:
        ports = cluster_ports(groups=1, proxies=1, rpc_nodes=1, ingresses=1)
        options = ClusterOptions(groups=1, proxies=1)
        data_dir = host.paths.data_dir
        plan = build_plan(options, ports, data_dir)
        endpoints = describe_endpoints(options, plan, pids={}, restarts={}, data_dir=data_dir, chain={})
        endpoints = msgspec.structs.replace(endpoints, rpc_nodes=[Process(http=server.url)], ingress=[])
        (host.paths.run_dir / ENDPOINTS_FILE).write_bytes(endpoints.encode())
        fault = Event(Kind.FAULT, "proxy-0", time.time(), time.time(), "kill", TraceContext(7, 7).traceparent)
        report_event(host.paths.run_dir, fault)
        host.kill()
        await until(lambda: sum(event.start > 2 for event in links._events) == 2, "both events have arrived")
    finally:
        await server.close()
    _, crash = host.events(2)
    assert {span.name: span.links[0][0] for span in harness.spans()} == {
        "waits during fault kill proxy-0": f"{7:032x}",
        f"waits during crash {RPC}": crash.trace_id,
    }
