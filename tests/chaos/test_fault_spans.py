"""Every injected fault becomes a span in the cluster's traces, and its delivery never holds up a fault."""

import asyncio
import contextlib
import math
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.chaos import fault_reporter
from flashblocks.chaos.api import Chain
from flashblocks.chaos.background_loop import BackgroundLoop
from flashblocks.chaos.faults.process import ACTORS, Victim
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.tracing import names
from flashblocks.tracing.fault_spans import RECORD_FAULT_METHOD, FaultTrace
from flashblocks.tracing.reader import read_files
from flashblocks.tracing.tracer import create_tracer
from flashblocks.wire.jsonrpc import INVALID_PARAMS
from tests.chaos.scripted_cluster import NotedFault
from tests.support.endpoints import write_endpoints
from tests.support.waiting import wait_until

INSTANCES = {"sequencer-0": "conductor", "sequencer-1": "conductor", "rpc-0": "rpc-node"}
KILLED_INJECTOR = """
import os, pathlib, sys, msgspec
from tests.chaos.scripted_cluster import Chain, DrillTarget, NotedFault

target = DrillTarget(pathlib.Path(sys.argv[1]))
Chain("test", msgspec.to_builtins(target.endpoints()), target).inject(NotedFault())
os.kill(os.getpid(), 9)
"""


class Recorders:
    """The part of two conductors and an rpc-node that records faults. Those in `hung` do not respond."""

    def __init__(self, directory, stack, variables):
        self.directory = directory
        self.hung = set()
        self.servers = {}
        loop = stack.enter_context(contextlib.closing(BackgroundLoop()))
        for name, component in INSTANCES.items():
            tracer = stack.enter_context(
                contextlib.closing(create_tracer(component, name, directory / name, variables))
            )
            server = self.servers[name] = loop.run(self._serve(name, FaultTrace(tracer)))
            stack.callback(lambda server=server: loop.run(server.close()))
        stack.callback(self.hung.clear)
        *conductors, node = self.servers.items()
        path = write_endpoints(
            directory / "endpoints.json",
            groups=[{"name": name, "actors": {"conductor": {"rpc": each.url}}} for name, each in conductors],
            rpc_nodes=[{"name": node[0], "http": node[1].url}],
        )
        target = DrillTarget(path)
        self.chain = Chain("test", msgspec.to_builtins(target.endpoints()), target)
        stack.callback(self.chain.close)

    async def _serve(self, name, trace):
        async def record(fault=None):
            while name in self.hung:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            await trace.record(fault)

        log = structlog.wrap_logger(structlog.ReturnLogger())
        server = RpcServer("127.0.0.1", 0, {RECORD_FAULT_METHOD: record}, name=name, log=log)
        await server.start()
        return server

    def spans(self):
        return sorted((span for span in read_files(self.directory) if not span.parent_id), key=lambda span: span.start)


@pytest.fixture
def cluster(tmp_path, request, monkeypatch):
    monkeypatch.setattr(fault_reporter, "FLUSH_S_MAX", 60.0)
    monkeypatch.setattr("flashblocks.tracing.fault_spans.EXPORT_S_MAX", 60.0)
    with contextlib.ExitStack() as stack:
        yield Recorders(tmp_path, stack, getattr(request, "param", {}))


def test_a_span_has_the_kind_the_target_and_the_time_until_the_fault_was_lifted(cluster, monkeypatch):
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")  # the injector's variables do not matter
    fault = NotedFault()
    fault.victims = [Victim("sequencer-0", actor, 0) for actor in ACTORS]
    fault.victims += [Victim("sequencer-1", "builder", 0), Victim("proxy-0", "websocket-proxy", 0)]
    before = time.time()
    with cluster.chain.fault_scope(), cluster.chain.inject(fault):
        during = time.time()
    (span,) = cluster.spans()
    assert before <= span.start <= during <= span.end <= time.time()
    assert (span.name, span.service, span.parent_id, span.error) == ("fault noted", "conductor", "", None)
    assert span.attributes == {
        "stage": "fault",
        "fault.kind": "noted",
        "fault.target": "sequencer-0, sequencer-1/builder, proxy-0",
        "outcome": "ok",
    }


def test_abandoned_and_failed_faults_have_their_spans_when_the_chain_is_closed(cluster):
    class Failing(NotedFault):
        async def inject(self):
            raise DrillError("no such process")

    cluster.chain.inject(NotedFault(math.inf))
    with pytest.raises(DrillError, match="no such process"):
        cluster.chain.inject(Failing())
    cluster.chain.close()
    assert [(span.attributes[names.OUTCOME], span.error) for span in cluster.spans()] == [
        ("abandoned", None),
        ("failed", "failed"),
    ]


@pytest.mark.extended
def test_a_killed_injector_leaves_the_span_of_its_fault(cluster):
    command = [sys.executable, "-c", KILLED_INJECTOR, cluster.chain.target.endpoints_path]
    assert subprocess.run(command, cwd=Path(__file__).parents[2], check=False).returncode == -signal.SIGKILL
    (span,) = wait_until(cluster.spans)
    assert (span.name, span.attributes[names.OUTCOME]) == ("fault noted", "abandoned")


def test_a_fault_does_not_wait_for_hung_conductors_and_is_recorded_once_when_one_resumes(cluster):
    cluster.hung |= {"sequencer-0", "sequencer-1"}
    cluster.chain.inject(NotedFault(0.0)).wait()
    assert cluster.spans() == []
    cluster.hung.remove("sequencer-1")
    wait_until(cluster.spans)
    cluster.hung.clear()
    cluster.chain.close()
    assert [span.instance for span in cluster.spans()] == ["sequencer-1"]


@pytest.mark.parametrize("conductors", ["silent", "of another release"])
def test_an_rpc_node_records_what_no_conductor_does(cluster, conductors, monkeypatch):
    monkeypatch.setattr("flashblocks.actors.cluster.client.STATUS_S_MAX", 0.2)
    for name in ("sequencer-0", "sequencer-1"):
        if conductors == "silent":
            cluster.hung.add(name)
        else:
            del cluster.servers[name].methods[RECORD_FAULT_METHOD]
    with cluster.chain.fault_scope():
        cluster.chain.inject(NotedFault())
    assert [span.service for span in cluster.spans()] == ["rpc-node"]


def test_a_cluster_that_never_responds_loses_only_the_span(cluster, monkeypatch):
    monkeypatch.setattr(fault_reporter, "FLUSH_S_MAX", 0.05)
    cluster.hung |= set(INSTANCES)
    fault = NotedFault()
    cluster.chain.inject(fault)
    cluster.chain.close()
    assert not fault.in_effect and cluster.spans() == []


@pytest.mark.parametrize(
    ("cluster", "count"),
    [
        ({"OTEL_TRACES_SAMPLER": "always_off"}, 0),
        ({"OTEL_SDK_DISABLED": "true"}, 0),
        ({"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.000001"}, 1),
    ],
    indirect=["cluster"],
)
def test_faults_are_not_sampled_but_can_be_switched_off(cluster, count):
    with cluster.chain.fault_scope():
        cluster.chain.inject(NotedFault())
    assert len(cluster.spans()) == count


@pytest.mark.parametrize("wrong", [{"trace_id": "z" * 32}, {"start": -1}, {"end": 1e30}, {"kind": "k" * 2000}])
def test_a_malformed_fault_is_rejected(cluster, wrong):
    fault = {"trace_id": "a" * 32, "kind": "hang", "target": "rpc-0", "start": 1, "end": 2, "outcome": "ok"}
    client = cluster.chain.target.client(cluster.servers["rpc-0"].url)
    with pytest.raises(RpcRejected) as rejected:
        cluster.chain.loop.run(client.call(RECORD_FAULT_METHOD, fault | wrong, timeout_s=60))
    assert rejected.value.code == INVALID_PARAMS
