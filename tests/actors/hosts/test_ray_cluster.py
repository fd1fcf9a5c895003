"""A one-group cluster deployed to an existing Ray cluster of four raylets on this machine."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import psutil
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.component.fault_times import FILE_PREFIX
from flashblocks.actors.hosts.ray_options import GCS_PORT, METRICS_PORT
from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles
from flashblocks.actors.hosts.remote_signals import REMOTE_PIDS_PER_HOST
from flashblocks.actors.hosts.signalling import connect_to_hosts, send_signal
from flashblocks.chaos.drill_cluster import open_chain
from flashblocks.cli.trace.source import open_source
from flashblocks.tracing import names
from flashblocks.tracing.reader import faults_between
from tests.actors.local import ray_user
from tests.support.waiting import wait_until
from tests.system.overrides import leading_alone
from tests.system.sealed_blocks import assert_chain_continues

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(500)]

HEAD = "127.0.0.1"
SEQUENCER = "127.0.0.2"
EDGE = "127.0.0.3"
SPARE = "127.0.0.4"
NODES = ((SEQUENCER, "sequencer"), (EDGE, "edge"), (SPARE, "sequencer"))
COMMAND_S_MAX = 240.0
OFFSETS = range(300, 6000, 300)
NAME = "joined"


def run_cli(*arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [sys.executable, "-m", "flashblocks.cli.main", *arguments],
        capture_output=True,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
    assert not check or done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


def free_offset() -> int:
    """Return an offset at which the ports of four raylets are free. Each raylet binds to all addresses."""
    for offset in OFFSETS:
        ports = [port + offset + 10 * node for node in range(4) for port in range(GCS_PORT, METRICS_PORT + 1)]
        if all(can_listen("0.0.0.0", port) for port in ports):
            return offset
    pytest.skip("no free ports for four raylets")


@pytest.fixture(scope="module")
def environment() -> Iterator[Path]:
    root = Path(f"/tmp/fbj{os.getpid()}")  # short, because Ray's socket paths are limited to 107 bytes
    root.mkdir(mode=0o700)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(root))
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
        patch.setenv(ROOT_VARIABLE, str(root / "runs"))
        for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH", "RAY_ADDRESS"):
            patch.delenv(name, raising=False)
        yield root
    subprocess.run(["rm", "-r", str(root)], check=True)


def start_ray(node: str, head_address: str) -> None:
    offset = int(head_address.rpartition(":")[2]) - GCS_PORT + 10 * [HEAD, *dict(NODES)].index(node)
    if node == HEAD:
        role = ("--head", "--temp-dir", str(Path.home() / "r"))
    else:
        role = ("--head-address", head_address, "--resources", json.dumps({dict(NODES)[node]: 1}))
    run_cli("ray", "start", "--node-address", node, "--port-offset", str(offset), *role)


@pytest.fixture(scope="module")
def ray_address(environment: Path) -> Iterator[str]:
    """A Ray cluster with a head, two sequencer hosts and an edge host, all on this machine."""
    offset = free_offset()
    address = f"{HEAD}:{GCS_PORT + offset}"
    run_cli("ray", "token")
    try:
        for node in (HEAD, *dict(NODES)):
            start_ray(node, address)
        yield address
    finally:
        for node in (SPARE, EDGE, SEQUENCER, HEAD):
            run_cli("ray", "stop", "--node-address", node)


@pytest.fixture(scope="module")
def endpoints(ray_address: str) -> Iterator[dict[str, Any]]:
    shape = ("--groups", "1", "--proxies", "1", "--rpc-nodes", "1", "--ingresses", "1")
    done = run_cli("up", "--address", ray_address, "--name", NAME, *shape, "--detach", "--json")
    yield orjson.loads(done.stdout)
    run_cli("down", "--name", NAME)


def test_cluster_runs_and_reports_its_endpoints(endpoints: dict[str, Any]) -> None:
    assert [host["address"] for host in endpoints["hosts"]] == [SEQUENCER, EDGE]  # one group does not need the spare
    conductor = endpoints["groups"][0]["actors"]["conductor"]
    assert conductor["host"] == SEQUENCER
    assert conductor["rpc"] == f"http://{SEQUENCER}:8547"
    assert endpoints["rpc"]["http"] == f"http://{EDGE}:8545"
    status = orjson.loads(run_cli("status", "--name", NAME, "--json").stdout)
    assert status["leader"]["active"]


def test_secrets_are_stored_in_private_files(endpoints: dict[str, Any]) -> None:
    directory = RunDirectory(NAME)
    assert directory.path.stat().st_mode & 0o077 == 0
    assert Path(endpoints["data_dir"]) == Path.home() / ".flashblocks/temporary" / NAME
    for name in ("jwt.hex", "raft-password", "genesis.json", "accounts.json"):
        assert Path(endpoints["data_dir"], name).stat().st_mode & 0o777 == 0o600


def test_trace_summary_asks_the_agent_of_every_host(endpoints: dict[str, Any]) -> None:
    run_cli("load", "--name", NAME, "--tps", "5", "--duration", "2")
    summary = orjson.loads(run_cli("trace", "summary", "--name", NAME, "--last", "5m", "--json").stdout)
    assert summary["transactions"]["count"] == 10
    assert not [note for note in summary["notes"] if "agent" in note]
    example = summary["transactions"]["slowest"]["trace_id"]
    assert orjson.loads(run_cli("trace", example, "--name", NAME, "--json").stdout)["complete"]


def test_the_agents_record_the_time_of_a_fault(endpoints: dict[str, Any]) -> None:
    with connect_to_hosts(RunDirectory(NAME)) as reached:
        pid = orjson.loads(reached.endpoints.read_bytes())["groups"][0]["actors"]["builder"]["pid"]
        send_signal(reached.pid_dir, pid, signal.SIGSTOP)
        send_signal(reached.pid_dir, pid, signal.SIGCONT)
        wait_until((reached.path / f"{FILE_PREFIX}sequencer-0").exists)


def test_a_fault_on_another_host_has_its_span(endpoints: dict[str, Any]) -> None:
    with open_chain(RunDirectory(NAME)) as chain:
        chain.hang("proxy-0", seconds=0.5).wait()
    with open_source(NAME) as source:
        spans = wait_until(lambda: faults_between(source.find_root_candidates(names.FAULT, "", names.FAULT_KIND), 0))
    (span,) = {span.trace_id: span for span in spans}.values()  # these hosts share their files
    assert (span.name, span.attributes[names.FAULT_TARGET]) == ("fault hang", "proxy-0")


def test_kill_on_another_host_ends_a_hang_and_the_next_hang_hits_the_new_process(endpoints: dict[str, Any]) -> None:
    with open_chain(RunDirectory(NAME)) as chain:
        first = chain.hang("proxy-0")
        chain.kill("proxy-0")
        with chain.hang("proxy-0"):
            pid = chain.target.endpoints().proxies[0].pid % REMOTE_PIDS_PER_HOST
            assert pid != endpoints["proxies"][0]["pid"]
            chain.hang("proxy-0").lift()
            wait_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
        first.wait()
        chain.wait_until_healthy()


def test_killed_component_restarts_and_controller_reports_it(endpoints: dict[str, Any]) -> None:
    before = endpoints["ingress"][0]["pid"]
    os.kill(before, signal.SIGKILL)

    def is_back() -> bool:
        found = orjson.loads(run_cli("status", "--name", NAME, "--json", check=False).stdout)["ingress"][0]
        return found["pid"] not in (0, before) and found["restarts"] == 1 and found["status"] is not None

    wait_until(is_back, "the ingress did not come back")


@pytest.mark.parametrize("actor", ["keeper", f"host/{EDGE}", "rpc-0/rpc-node", "sequencer-0/builder"])
def test_actor_returns_after_ray_kill(endpoints: dict[str, Any], actor: str) -> None:
    variables = orjson.loads(run_cli("env", "--name", NAME, "--json").stdout)
    assert variables["RAY_NAMESPACE"] == f"flashblocks/{NAME}"
    command = [sys.executable, ray_user.__file__, actor, "True", "False", "True"]
    subprocess.run(command, env={**os.environ, **variables}, check=True, timeout=COMMAND_S_MAX)
    wait_until(lambda: run_cli("status", "--name", NAME, check=False).returncode == 0)


def test_replace_host_moves_group_to_spare_host(endpoints: dict[str, Any]) -> None:
    refused = run_cli("replace-host", "--name", NAME, SEQUENCER, SPARE, check=False)
    assert refused.returncode == 1  # the only group is running
    run_cli("ray", "stop", "--node-address", SEQUENCER)
    done = run_cli("replace-host", "--name", NAME, SEQUENCER, SPARE)
    assert f"{SPARE}: serving" in done.stderr
    assert f"replaced {SEQUENCER} with {SPARE}" in done.stdout

    def is_producing_blocks() -> bool:
        done = run_cli("status", "--name", NAME, "--json", check=False)
        found = orjson.loads(done.stdout)
        addresses = [host["address"] for host in found["hosts"]]
        return done.returncode == 0 and addresses == [SPARE, EDGE] and found["leader"]["active"]

    wait_until(is_producing_blocks, "the chain did not resume")
    conductor = orjson.loads(run_cli("status", "--name", NAME, "--json").stdout)["groups"][0]["actors"]["conductor"]
    assert conductor["rpc"] == f"http://{SPARE}:8547"


def test_rejects_second_cluster_with_same_name(endpoints: dict[str, Any], ray_address: str) -> None:
    done = run_cli("up", "--address", ray_address, "--name", NAME, "--detach", check=False)
    assert done.returncode == 1
    assert "is running" in done.stderr


def test_down_stops_actors_and_leaves_ray_running(endpoints: dict[str, Any], ray_address: str) -> None:
    before = orjson.loads(run_cli("status", "--name", NAME, "--json").stdout)
    missed = run_cli("down", "--address", ray_address, check=False)
    assert missed.returncode == 1
    assert f"{NAME} is still running; stop it with: flashblocks down --name {NAME}" in missed.stderr
    done = run_cli("down", "--name", NAME)
    assert "Ray is still running" in done.stdout
    assert not Path(endpoints["data_dir"]).exists()
    assert not RunDirectory(NAME).path.exists()
    pids = [entry["pid"] for group in before["groups"] for entry in group["actors"].values()]
    assert all(pids)
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids), "components are left")
    for node in (HEAD, SPARE, EDGE):
        watchdog = WatchdogFiles(node).read_status()
        assert watchdog is not None
        assert watchdog[1], f"Ray does not run on {node}"


def test_up_keeps_the_blocks_of_an_override(ray_address: str, tmp_path: Path) -> None:
    run_cli("ray", "stop", "--node-address", SEQUENCER)  # groups on two of these hosts would share loopback ports
    up = ("up", "--address", ray_address, "--name", NAME, "--data-dir", str(tmp_path), "--detach", "--json")
    try:
        prepare_data_directory(tmp_path, ClusterOptions(), int(time.time()))  # the node signs for this chain's accounts
        with leading_alone(orjson.loads(run_cli(*up, "--groups", "2", "--proxies", "1").stdout)) as transfer:
            run_cli("down", "--name", NAME)
        done = run_cli(*up)
        assert "under a leader override; the quorum now commits them" in " ".join(done.stderr.split())
        assert_chain_continues(orjson.loads(done.stdout), transfer)
    finally:
        run_cli("down", "--name", NAME)


def test_chain_without_a_data_directory_outlasts_ray_until_down(ray_address: str) -> None:
    up = ("up", "--address", ray_address, "--name", NAME, "--groups", "1", "--proxies", "1", "--detach", "--json")

    def reboot() -> None:
        for node in (SPARE, EDGE, HEAD):
            run_cli("ray", "stop", "--node-address", node)
        shutil.rmtree(RunDirectory(NAME).path)
        for node in (HEAD, EDGE, SPARE):
            start_ray(node, ray_address)

    first = orjson.loads(run_cli(*up).stdout)
    reboot()
    refused = run_cli(*up, "--chain-id", "777", check=False)
    assert f"{first['data_dir']} holds a chain with chain_id 901" in " ".join(refused.stderr.split())
    second = orjson.loads(run_cli(*up).stdout)
    assert (second["genesis_hash"], second["accounts"]) == (first["genesis_hash"], first["accounts"])
    reboot()
    run_cli("down", "--name", NAME, "--address", ray_address)
    assert not Path(first["data_dir"]).exists()
