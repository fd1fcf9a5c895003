"""Prometheus with the shipped files alerts when users are not served, and not during routine operations.

The test runs itself again inside a network namespace, where the documented ports are free.
"""

import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests
from web3 import Web3

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from tests.support.waiting import wait_until
from tests.system.command_line import FLASHBLOCKS, flashblocks, running_cluster
from tests.system.namespaces import loopback_only

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[2]
ALERT_S_MAX = 30
SETTLE_S = 20  # for a condition that a routine operation would have started


def query(expression):
    try:
        response = requests.get("http://127.0.0.1:9090/api/v1/query", {"query": expression}, timeout=5)
        return response.json()["data"]["result"]
    except requests.RequestException, KeyError:
        return []


def fired(period=""):
    series = 'ALERTS{alertstate="firing"}'
    return {each["metric"]["alertname"] for each in query(f"last_over_time({series}[{period}])" if period else series)}


def expect_alert(name):
    started_at = time.monotonic()
    wait_until(lambda: name in fired(), f"{name} fires", wait_s_max=ALERT_S_MAX)
    print(f"{name} fired after {time.monotonic() - started_at:.0f} s")


def call(url, method, *params):
    response = Web3.HTTPProvider(url).make_request(method, params)
    assert "error" not in response, response


def send_transfer(url, nonce):
    key = TEST_ACCOUNTS[0].private_key
    raw = sign_transaction(key, chain_id=901, nonce=nonce, to=bytes(20), max_fee_per_gas=10**10)
    call(url, "eth_sendRawTransaction", "0x" + raw.hex())


def check_routine(endpoints):
    wait_until(lambda: query("flashblocks_conductor_publishing == 1"), "Prometheus scrapes the cluster", wait_s_max=60)
    send_transfer(endpoints["rpc"]["http"], 5)  # it waits behind a gap, which is not the chain's fault
    flashblocks("leader", "kill", root=run_root())
    time.sleep(SETTLE_S)
    flashblocks("rollout", root=run_root())
    time.sleep(SETTLE_S)
    assert query("flashblocks_conductor_publishing == 1")
    assert not (names := fired("1h")), names


def check_incidents(endpoints):
    wait_until(lambda: query("flashblocks_conductor_publishing == 1"), "Prometheus scrapes the cluster", wait_s_max=60)
    groups = {each["name"]: each["actors"] for each in endpoints["groups"]}
    conductors = [each["conductor"]["rpc"] for each in groups.values()]

    call(conductors[0], "miner_setMaxDASize", "0x1", "0x1")
    time.sleep(3)  # until the next block
    send_transfer(endpoints["rpc"]["http"], 0)
    expect_alert("TransactionsWaiting")
    call(conductors[0], "miner_setMaxDASize", "0x0", "0x0")

    (leader,) = (each["metric"]["name"] for each in query("flashblocks_conductor_publishing == 1"))
    for url in sorted(conductors, key=lambda url: url == groups[leader]["conductor"]["rpc"]):
        call(url, "conductor_pause")
    expect_alert("NoStandby")
    assert fired() == {"NoStandby"}

    call(groups[leader]["op-node"]["rpc"], "admin_stopSequencer")
    expect_alert("StreamStale")


@pytest.mark.parametrize("check", [check_routine, check_incidents])
def test_alerts(tmp_path, monkeypatch, check):
    if not shutil.which("prometheus"):
        pytest.skip("needs prometheus")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", f"{run_root()}p")  # the documented ports belong to the default name
    with loopback_only() as machine:
        print(machine.run(sys.executable, "-m", "tests.system.test_prometheus_alerts", check.__name__, tmp_path))


if __name__ == "__main__":
    with ExitStack() as stack:
        cluster = stack.enter_context(running_cluster("--groups", "3", "--no-page", name="default"))
        prometheus = ["prometheus", f"--config.file={ROOT}/docs/grafana/prometheus.yml"]
        prometheus += ["--web.listen-address=127.0.0.1:9090", f"--storage.tsdb.path={sys.argv[2]}", "--log.level=warn"]
        for command in ([FLASHBLOCKS, "metrics", "--serve", "127.0.0.1:9464"], prometheus):
            stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        globals()[sys.argv[1]](cluster.endpoints)
