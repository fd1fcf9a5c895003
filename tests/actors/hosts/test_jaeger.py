"""What the head's Jaeger learns from the hosts' agents. tests/hosts/test_jaeger_on_the_head.py runs the real one."""

import json
import time

import pytest

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.jaeger import JaegerPorts, jaeger_program
from flashblocks.actors.external.jaeger_failovers import FailoverKeeper, KeeperSpec
from flashblocks.actors.hosts.jaeger import HostFollower, read_trace_changes
from flashblocks.tracing.reader import spans_from_otlp
from tests.tracing.http_server import serving
from tests.tracing.tracer_harness import write_failover


@pytest.mark.parametrize("version", [1, 2])
def test_only_the_collector_listens_on_the_cluster_address(tmp_path, version):
    program = jaeger_program("jaeger", version, JaegerPorts(16686, 4318), tmp_path, tmp_path / "log", 1, "192.0.2.10")
    configuration = json.dumps([program["files"], program["environment"]])
    assert configuration.count("192.0.2.10") == configuration.count("192.0.2.10:4318") == 1
    assert "127.0.0.1:16686" in configuration


def test_a_new_jaeger_gets_the_failovers_of_each_host_once_also_after_a_lost_response(tmp_path):
    stored = []
    responding = {"a": True}

    def respond(path, body):
        if path == "/v1/traces":
            stored.extend({span.trace_id for span in spans_from_otlp(json.loads(body))})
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
