"""What the head's Jaeger learns from the hosts' agents. tests/hosts/test_jaeger_on_the_head.py runs the real one."""

import json
import re
import socket
import time

import pytest

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.placement import Host
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.external.jaeger_failovers import FailoverKeeper, KeeperSpec
from flashblocks.actors.hosts import join, ray_cluster
from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.hosts.jaeger import HostFollower, head_jaeger_program, read_trace_changes
from flashblocks.tracing.exporter_config import read_endpoints
from flashblocks.tracing.reader import spans_from_otlp
from tests.actors.hosts.example_spec import cluster_spec
from tests.support.ports import free_ports
from tests.tracing.http_server import serving
from tests.tracing.tracer_harness import write_failover


@pytest.mark.parametrize("version", [1, 2])
def test_jaeger_itself_listens_only_on_loopback(version):
    program = head_jaeger_program(
        cluster_spec(options=ClusterOptions(jaeger_version=version), jaeger_host="192.0.2.10")
    )
    configuration = json.dumps([program["files"], program["environment"]])
    assert set(re.findall(r"([\d.]*):(\d+)", configuration)) == {("127.0.0.1", port) for port in ("0", "4318", "16686")}


def test_up_refuses_another_host_or_a_busy_port_and_otherwise_sends_all_spans_to_the_head(monkeypatch):
    (port,) = free_ports(1)
    variables = {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_SDK_DISABLED": "true"}
    spec = cluster_spec(options=ClusterOptions(jaeger="jaeger"), port_offset=port - 4318, otel_variables=variables)
    monkeypatch.setattr(ray_cluster, "own_address", lambda: "127.0.0.2")
    monkeypatch.setattr("flashblocks.actors.cluster.jaeger.UI_PORT", 4318)  # so that both ports are known to be free
    with pytest.raises(OptionsError, match=r"run this command there, on 127\.0\.0\.3"):
        join.with_jaeger_on_head(spec, [Host(address="127.0.0.3", head=True)])
    hosts = [Host(address="127.0.0.2", head=True)]
    for host in ("127.0.0.1", "127.0.0.2"):
        with socket.create_server((host, port)), pytest.raises(OptionsError, match=f"{host}:{port} is in use"):
            join.with_jaeger_on_head(spec, hosts)

    spec = join.with_jaeger_on_head(spec, hosts)
    assert read_endpoints(spec.otel_variables) == ("", f"http://127.0.0.2:{port}")
    assert not spec.otel_variables["OTEL_SDK_DISABLED"]
    endpoints = describe_hosts(spec, [], pids={}, restarts={}, chain={}, alive=())
    assert endpoints.jaeger == f"http://127.0.0.1:{port}"
    assert [(each.address, each.port) for each in endpoints.listens if each.component == "jaeger"] == [
        ("127.0.0.2", port)
    ]


def test_a_new_jaeger_gets_the_failovers_of_each_host_once_also_after_a_lost_response(tmp_path):
    stored = []
    responding = {"a": True}

    def respond(path, body):
        if path == "/v1/traces":
            stored.extend(span.trace_id for span in spans_from_otlp(json.loads(body)) if not span.parent_id)
            return 200, b"{}"
        return 200 if path.rpartition("/")[2] in stored else 404, b"{}"

    def poll_agents(_, arguments_for):
        sent = {
            host: read_trace_changes(HostPaths(tmp_path / host, tmp_path), **arguments_for(host)) for host in responding
        }
        return {host: result if responding[host] else None for host, result in sent.items()}

    def poll(keeper, *times):
        for now in times:
            keeper.poll(now)
        return len(stored)

    write_failover(tmp_path / "a", 2, time.time())
    write_failover(tmp_path / "b", 3, time.time())
    with serving(respond) as url:
        spec = KeeperSpec(cluster_dir="", query_url=url, collector_url=url, version=2, failovers_max=10)
        keeper = FailoverKeeper(spec, HostFollower(poll_agents).read_changes)
        assert poll(keeper, 0, 2, 4) == 1
        responding["b"] = True
        assert poll(keeper, 6, 8, 10) == 2
        write_failover(tmp_path / "b", 4, time.time())
        responding["b"] = False
        assert poll(keeper, 12, 14) == 2
        responding["b"] = True
        assert poll(keeper, 16, 18, 20) == 3
        stored.clear()
        assert poll(FailoverKeeper(spec, HostFollower(poll_agents).read_changes), 0, 2, 4) == 3
