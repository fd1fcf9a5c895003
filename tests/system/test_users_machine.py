"""Real clusters on a machine that is not ours: taken ports, a user's modules, little memory, and no outside contact."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from flashblocks.actors.cluster.ray_environment import missing_dashboard_extra
from flashblocks.actors.cluster.run_directory import RunDirectory
from tests.support.waiting import wait_until
from tests.system.command_line import FLASHBLOCKS
from tests.system.namespaces import loopback_only
from tests.system.private_cluster import NAME, call, run, wait_for_status

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

SMALL = ("--groups", "1", "--proxies", "1", "--detach")
HOLD_RPC_PORT = "import socket, sys; held = socket.create_server(('127.0.0.1', 8545)); print(flush=True); input()"
STALLED_AGENTS = """
import pathlib, signal, sys
for word in sys.orig_argv:
    if word.endswith(("dashboard/agent.py", "runtime_env/agent/main.py")):
        pathlib.Path(__file__).with_name(pathlib.Path(word).stem + ".stalled").touch()
        signal.pause()
"""


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@contextmanager
def stopped_afterwards():
    try:
        yield
    finally:
        run("down")


@pytest.fixture
def private_root(monkeypatch):
    """A run root in which the default cluster's name is free. It is short, for the sake of Ray's socket paths."""
    root = Path(f"/tmp/fbm{os.getpid()}")
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", str(root))
    yield root
    shutil.rmtree(root, ignore_errors=True)


@pytest.mark.extended
def test_port_and_settings_apply_and_nothing_is_imported_from_the_current_directory(tmp_path, monkeypatch):
    ran = tmp_path / "ran"
    (tmp_path / "eth.py").write_text(f"open({str(ran)!r}, 'w').close()\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", f".{os.pathsep}")
    port = free_port()
    settings = ("--set", "rpc-node.call_gas_max=100000")
    with stopped_afterwards():
        endpoints = json.loads(run("up", *SMALL, "--json", "--port", port, *settings).stdout)
        url = f"http://127.0.0.1:{port}"
        message = {"from": endpoints["accounts"][0]["address"], "to": "0x" + "42" * 20, "value": "0x1"}
        assert call(url, "eth_createAccessList", message, "latest")["accessList"] == []  # loads py-evm's `eth`
        gas_left = call(url, "eth_call", {"data": "0x5a5f5260205ff3"}, "latest")  # returns GAS
        assert int(gas_left, 16) < 100_000
        assert not ran.exists()


@pytest.mark.extended
def test_cluster_outlasts_the_directory_of_up(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    (checkout / "tmp").mkdir(parents=True)
    monkeypatch.chdir(checkout)
    python = os.path.relpath(sys.executable)
    options = ("--data-dir", "../chain", "--set", "ingress.genesis_path=../chain/genesis.json", "--name", NAME)
    with stopped_afterwards():
        up = [python, "-m", "flashblocks.cli.main", "up", *SMALL, "--no-page", *options]
        subprocess.run(up, env={**os.environ, "PYTHONPATH": "lib", "TMPDIR": "tmp"}, check=True)
        assert [each.pid for each in psutil.process_iter(["cwd"]) if each.info["cwd"] == str(checkout)] == [os.getpid()]
        shutil.rmtree(checkout)  # the following commands run in it too
        _, status = wait_for_status(lambda status: status["advancing"])
        assert status["data_dir"] == str(tmp_path / "chain")
        for process in (status["ingress"][0], status["groups"][0]["actors"]["builder"]):
            os.kill(process["pid"], signal.SIGKILL)
        wait_until(lambda: run("status", check=False).returncode == 0)
        run("scale", "--proxies", "2")
        assert wait_for_status(lambda status: status["advancing"])[0] == 0


@pytest.mark.extended
def test_interrupted_detached_start_exits_130_and_leaves_no_cluster():
    command = [FLASHBLOCKS, "up", "--name", NAME, *SMALL]
    with stopped_afterwards(), subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up:
        next(line for line in up.stdout if "starting Ray" in line)
        up.send_signal(signal.SIGTERM)  # a test run in the background inherits an ignored SIGINT
        up.communicate()
        assert up.returncode == 130
        assert "no cluster named" in run("status", check=False).stderr


@pytest.mark.release
def test_up_says_on_its_last_screen_that_the_rpc_has_moved(private_root):
    with loopback_only() as machine:
        hold = machine.command(sys.executable, "-c", HOLD_RPC_PORT)
        with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
            other.stdout.readline()
            try:
                printed = machine.run("sh", "-c", f"{FLASHBLOCKS} up --detach 2>&1")
                status = machine.run(FLASHBLOCKS, "status")
            finally:
                machine.run(FLASHBLOCKS, "down", check=False)
                other.communicate(b"\n")
    rows = [line[start : start + 80] for line in printed.splitlines() for start in range(0, len(line) or 1, 80)]
    screen = "\n".join(rows[-23:])
    for wanted in ("port 8545 is in use", "http://127.0.0.1:9545", "901", "0xf39F", "live page", "leader kill"):
        assert wanted in screen
    assert "http://127.0.0.1:9545" in status
    assert max(map(len, status.splitlines())) <= 80


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_full_memory_kills_nothing_and_restarts_are_reported_by_cause(tmp_path):
    meminfo = re.sub(r"(Mem(?:Free|Available)):.*", r"\1: 1000 kB", Path("/proc/meminfo").read_text())
    (tmp_path / "meminfo").write_text(Path("/proc/meminfo").read_text())
    (tmp_path / "vmstat").write_text("pgfault 1\noom_kill 0\n")
    mounts = " && ".join(f"mount --bind {tmp_path}/{name} /proc/{name}" for name in ("meminfo", "vmstat"))
    script = f"{mounts} && exec {FLASHBLOCKS} up --name {NAME} --json --groups 3 --detach --no-page"
    with stopped_afterwards():
        done = subprocess.run(["unshare", "--mount", "sh", "-c", script], capture_output=True, check=True)
        pid = json.loads(done.stdout)["proxies"][0]["pid"]
        assert Path(f"/proc/{pid}/oom_score_adj").read_text().strip() == "0"
        with open(tmp_path / "meminfo", "r+") as file:
            file.write(meminfo)
        with open(tmp_path / "vmstat", "r+") as file:
            file.write("pgfault 1\noom_kill 1\n")
        os.kill(pid, signal.SIGKILL)
        wait_for_status(lambda status: status["proxies"][0]["pid"] != pid and status["proxies"][0]["status"])
        run("rollout")
        restarts = [line for line in run("status").stdout.splitlines() if "restarted" in line]
        assert restarts == ["proxy-0: restarted once after the kernel killed it for lack of memory"]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["fast start", "dashboard", "head of many hosts"])
def test_no_process_contacts_an_outside_address(kind, private_root, tmp_path, monkeypatch):
    if not shutil.which("nft"):
        pytest.skip("needs nftables")
    if kind == "dashboard" and missing_dashboard_extra():
        pytest.skip("needs ray[default]")
    monkeypatch.setenv("HOME", str(tmp_path))
    start, stop = {
        "fast start": (["up", *SMALL], ["down"]),
        "dashboard": (["up", *SMALL, "--dashboard"], ["down"]),
        "head of many hosts": (
            ["ray", "start", "--head", "--node-address", "127.0.0.2", "--temp-dir", private_root],
            ["ray", "stop", "--node-address", "127.0.0.2"],
        ),
    }[kind]
    with loopback_only() as machine:
        # With this route, a packet to any address stays in the namespace, where it is counted.
        machine.run("ip", "route", "add", "local", "0.0.0.0/0", "dev", "lo")
        machine.run(
            "nft", "table ip t { chain c { type filter hook output priority 0; ip daddr != 127.0.0.0/8 counter; }; }"
        )
        machine.run(FLASHBLOCKS, "ray", "token")
        try:
            machine.run(FLASHBLOCKS, *start)
            time.sleep(5)  # Ray's dashboard process makes its requests as soon as it runs
        finally:
            machine.run(FLASHBLOCKS, *stop, check=False)
        assert "packets 0 " in machine.run("nft", "list", "ruleset")


@pytest.mark.extended
def test_ray_starts_on_a_host_however_long_its_agents_take(private_root, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(STALLED_AGENTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    address = ("--node-address", "127.0.0.2")
    with loopback_only() as machine:
        machine.run(FLASHBLOCKS, "ray", "token")
        try:
            printed = machine.run(FLASHBLOCKS, "ray", "start", "--head", *address, "--temp-dir", private_root)
            wait_until(lambda: {path.stem for path in tmp_path.glob("*.stalled")} == {"agent", "main"})
        finally:
            machine.run(FLASHBLOCKS, "ray", "stop", *address, check=False)
    assert "Ray is running" in printed


@pytest.mark.release
def test_chain_runs_without_its_logs_and_up_fails_with_its_supervisor(private_root, tmp_path):
    (tmp_path / "logs").touch()
    (tmp_path / "sequencer-0/builder").mkdir(parents=True)
    (tmp_path / "sequencer-0/builder/traces").touch()
    command = [FLASHBLOCKS, "up", "--name", NAME, *SMALL[:-1], "--data-dir", tmp_path]
    with (
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as up,
        stopped_afterwards(),
    ):
        assert any("logs are being lost" in line for line in up.stderr)
        assert "traces are being lost" in run("status").stderr
        os.kill(RunDirectory(NAME).read_state().supervisor_pid, signal.SIGKILL)
        assert "its supervisor ended with status 137" in up.stderr.read()
        assert up.wait() == 1
