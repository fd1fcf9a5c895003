"""The head's Jaeger gets every host's spans, outlasts the operations on its cluster, and ends with it."""

import json
import re
import shutil
import time
from collections.abc import Iterator

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, OTLP_PORT, STANDARD_JAEGER, JaegerError, find_jaeger
from flashblocks.tracing import names
from flashblocks.tracing.reader import read_files
from tests.hosts.deployment import (
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    NAME,
    RUN_DIRECTORY,
    SEQUENCERS,
    Deployment,
    deployed,
    run_files,
)
from tests.hosts.machine import Machine, MachineError
from tests.hosts.sockets import exposed_sockets
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1200)]

PROGRAM = "/root/own-jaeger"
WAIT_S_MAX = 180.0
FAILING_TEST = f"""
from flashblocks.chaos.api import connect

def test_fails():
    with connect({NAME!r}) as chain, chain.checked(gap_ms_max=1) as report:
        chain.kill(chain.leader())
    assert report.passed
"""


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    """Three groups on two hosts, restarted with Jaeger."""
    try:
        program, _ = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with deployed("--groups", "3", sequencers=SEQUENCERS[:2], others=()) as site:
        shutil.copy(program, site.machines[HEAD].file(PROGRAM))
        site.down()
        yield site


def jaeger_pids(head: Machine) -> list[str]:
    return head.run("pgrep", "-f", f"^{PROGRAM}", check=False).stdout.split()


def in_jaeger(head: Machine, subject: str) -> dict:
    """Return the trace of *subject* that the head's Jaeger has, or an empty dict."""
    done = head.run("flashblocks", "trace", subject, "--jaeger", "--json", check=False)
    return json.loads(done.stdout) if done.returncode == 0 else {}


def has_new_block_from_every_host(head: Machine) -> bool:
    url = json.loads(head.file(f"{RUN_DIRECTORY}/endpoints.json").read_bytes())["rpc"]["http"]
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "eth_blockNumber", "params": []})
    number = json.loads(head.run("curl", "-s", "-H", "content-type: application/json", url, "-d", body).stdout)
    instances = {span["instance"] for span in in_jaeger(head, str(int(number["result"], 16) + 1)).get("spans", ())}
    return instances >= {"sequencer-0", "sequencer-1", "sequencer-2", "proxy-0"}


def test_a_start_that_fails_leaves_no_jaeger(site: Deployment) -> None:
    head = site.machines[HEAD]
    edge = site.machines[EDGE]
    shutil.copy(head.file(PROGRAM), edge.file(PROGRAM))
    elsewhere = edge.run("flashblocks", "up", "--address", "auto", "--detach", "--jaeger", PROGRAM, check=False)
    assert elsewhere.returncode == 1 and head.address in elsewhere.stderr

    edge.file("/root/unusable").touch()
    with pytest.raises(MachineError, match=f"{edge.address}: /root/unusable must be a directory"):
        site.up("--jaeger", PROGRAM, "--data-dir", "/root/unusable")
    wait_until(lambda: not jaeger_pids(head), wait_s_max=WAIT_S_MAX)
    assert run_files(head) == []


def test_jaeger_from_up_to_down(site: Deployment) -> None:
    head = site.machines[HEAD]
    ports_before = {port for _, port in exposed_sockets(head)}
    site.up("--jaeger", PROGRAM)
    added = {each for each in exposed_sockets(head) if each[1] not in {*ports_before, *range(20000, 21000)}}
    assert added == {(head.address, OTLP_PORT)}
    assert list(exposed_sockets(head, "--udp")) == []
    wait_until(lambda: has_new_block_from_every_host(head), wait_s_max=WAIT_S_MAX)

    head.file("/root/test_fails.py").write_text(FAILING_TEST)
    printed = head.run("pytest", "-q", "--basetemp=/root/kept", "/root/test_fails.py", check=False).stdout
    (kept,) = head.file("/root/kept").glob("*-flashblocks0")
    logs = {path.name for path in (kept / "logs").iterdir()}
    assert logs >= {"conductor-0.jsonl", "conductor-1.jsonl", "rpc-node-0.jsonl"}, printed
    assert {span.name for span in read_files(kept)} >= {names.SEND, names.BLOCK, names.FAILOVER}
    assert "ray attach cluster.yaml -p 16686" in printed
    command, failover = re.findall(r"^  (\S*flashblocks trace (\w{32}) --data-dir .*)$", printed, re.MULTILINE)[0]
    link = f"{STANDARD_JAEGER}/trace/{failover}"
    assert link in head.run("sh", "-c", command).stdout
    assert link in head.run("flashblocks", "trace", failover, "--open").stdout

    (first_pid,) = jaeger_pids(head)
    site.run_as_operator("ray", "up", "-y", "cluster.yaml")
    wait_until(lambda: jaeger_pids(head) not in ([], [first_pid]), wait_s_max=WAIT_S_MAX)
    wait_until(lambda: in_jaeger(head, failover), wait_s_max=WAIT_S_MAX)
    site.await_nodes()
    head.run("flashblocks", "rollout", timeout_s=600)
    head.run("flashblocks", "scale", "--proxies", "3")
    wait_until(lambda: has_new_block_from_every_host(head), wait_s_max=WAIT_S_MAX)

    site.machines[EDGE].run("flashblocks", "down")
    wait_until(lambda: not jaeger_pids(head), wait_s_max=WAIT_S_MAX)
    assert run_files(head) == []
    assert not head.file(DATA_DIRECTORY).exists()


def test_the_traces_of_all_hosts_outlive_a_restart_and_are_compared_on_the_head(site: Deployment) -> None:
    head = site.machines[HEAD]

    def run_json(*words: str) -> dict:
        done = head.run("flashblocks", *words, "--json", check=False)
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def start_and_send_load() -> str:
        site.up("--jaeger", PROGRAM)
        since = time.time()
        run_json("load", "--tps", "20", "--duration", "10")
        return f"{since}..{time.time()}"

    earlier = start_and_send_load()
    summary = run_json("trace", "summary", earlier)
    site.down()
    later = start_and_send_load()
    assert run_json("trace", "summary", earlier)["transactions"] == summary["transactions"]

    found = run_json("trace", "compare", earlier, later)
    assert [hop["hop"] for hop in found["hops"] if hop["before"] and hop["after"]] == [
        *("receive", "admit", "pool", "include", "judge", "commit", "fan-out", "preconfirm", "rest", "total")
    ]
    example = run_json(*found["before"]["example"]["command"].split()[1:])
    tx_hash = example["spans"][0]["attributes"][names.TX_HASH]
    assert run_json("trace", tx_hash)["spans"] == example["spans"]
    wait_until(lambda: len(in_jaeger(head, tx_hash).get("spans", ())) == len(example["spans"]), wait_s_max=WAIT_S_MAX)
    site.down()
