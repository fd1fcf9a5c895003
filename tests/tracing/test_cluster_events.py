"""One search in a real Jaeger, and one command, find what happened to a real cluster, by its time."""

import json
import os
import signal
import time
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from flashblocks.chaos.api import connect
from flashblocks.tracing.reader import spans_from_jaeger
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks, running_cluster
from tests.tracing.jaeger import get_json

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]

RPC = "rpc-0/rpc-node"
PROXY = "proxy-0/websocket-proxy"
STALL_S = 4.0


@contextmanager
def suspended(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_every_kind_of_event_is_found_once_by_its_time(tmp_path, tmp_path_factory):
    try:
        program, version = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip("no Jaeger; run: make jaeger")
    backup, restored = (tmp_path_factory.mktemp(name) for name in ("backup", "restored"))
    options = ("--groups", 3, "--jaeger", program, "--data-dir", tmp_path)
    with running_cluster(*options, name="events") as running, connect("events") as chain:
        url = running.endpoints["jaeger"]

        def find(since, kind, target=""):
            """Wait until Jaeger has such an event from after `since`, and return the only one."""

            def search():
                events = running.json("trace", "events", "--since", f"{since:.3f}", "--jaeger")["events"]
                return [e for e in events if e["kind"] == kind and target in e["target"] and e["started_at"] >= since]

            (event,) = wait_until(search, f"{kind} {target}")
            assert event["started_at"] <= time.time()
            assert event["jaeger"] == f"{url}/trace/{event['trace_id']}"
            return event

        began = since = time.time()
        os.kill(running.endpoints["rpc_nodes"][0]["pid"], signal.SIGKILL)
        found = [find(since, "crash", RPC), find(since, "restart", RPC)]

        since = time.time()
        running.run("call", "conductor_pause", "--on", "sequencer-2/conductor")
        found.append(find(since, "operator", "sequencer-2/conductor"))
        assert found[-1]["detail"].startswith("conductor_pause")
        running.run("call", "conductor_resume", "--on", "sequencer-2/conductor")

        since = time.time()
        with suspended(running.endpoints["proxies"][0]["pid"]):
            time.sleep(STALL_S)
        stalls = lambda: running.json("trace", "events", "--since", f"{since:.3f}", "--jaeger")["events"]  # noqa: E731
        found += wait_until(lambda: [e for e in stalls() if e["target"] == PROXY and e["duration_ms"] > 3000], "stall")

        chain.wait_until_healthy()
        leader = chain.leader().name
        since = time.time()
        running.run("leader", "kill")
        found += [find(since, "fault", leader), find(since, "crash", leader), find(since - 5, "failover", leader)]

        chain.wait_until_healthy()
        conductors = [group.actors["conductor"].pid for group in read_endpoints(tmp_path / "endpoints.json").groups]
        since = time.time() - 5  # it begins when a leader was last seen
        with suspended(*conductors[:2]):
            found.append(find(since, "quorum-lost"))
        found.append(find(since, "quorum-back"))

        chain.wait_until_healthy()
        since = time.time()
        running.run("scale", "--proxies", "1")
        found.append(find(since, "operator", "cluster"))
        assert found[-1]["detail"] == "scale"

        since = time.time()
        running.run("backup", str(backup))
        found.append(find(since, "operator", "cluster"))

        expected = {event["trace_id"] for event in found}
        if version == 1:  # the search of its UI
            query = {"service": "events", "start": round((began - 5) * 1e6), "end": round(time.time() * 1e6)}
            spans = spans_from_jaeger(get_json(f"{url}/api/traces?{urlencode(query | {'limit': 200})}"))
            listed = [span.trace_id for span in spans if span.service == "events"]
            assert expected <= set(listed) and len(listed) == len(set(listed))
        assert expected <= {event["trace_id"] for event in running.json("trace", "events")["events"]}

    printed = flashblocks("trace", "events", "--data-dir", str(tmp_path), "--json", root=running.root).stdout
    events = json.loads(printed)["events"]
    assert expected <= {event["trace_id"] for event in events}
    actions = [event["detail"].split(",")[0] for event in events if event["kind"] == "operator"]
    assert actions == ["up", "conductor_pause", "conductor_resume", "scale", "backup", "down"]
    assert [event["target"] for event in events if event["kind"] == "crash"] == [RPC, f"{leader}/conductor"]
    secret = (tmp_path / "jwt.hex").read_text().strip().removeprefix("0x")
    assert not [path for path in tmp_path.glob("*/*/traces/*") if secret in path.read_text()]

    flashblocks("restore", str(backup), "--data-dir", str(restored), root=running.root)
    with running_cluster("--groups", 1, "--jaeger", program, "--data-dir", restored, name="restored") as running:

        def list_actions():
            events = running.json("trace", "events", "--jaeger")["events"]
            return [event["detail"] for event in events if event["kind"] == "operator"]

        wait_until(lambda: list_actions() == ["restore", "up"], "Jaeger has the restore")
