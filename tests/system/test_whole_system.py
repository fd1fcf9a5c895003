"""End-to-end tests on a real cluster: transactions are preconfirmed and sealed, even when the leader dies."""

import json
import os
import re
import time
from pathlib import Path

import pytest
from web3 import Web3
from web3.types import RPCEndpoint

from tests.clients.first_transaction import first_transactions
from tests.support.waiting import wait_until
from tests.system.command_line import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

DEPOSIT_S_MAX = 40.0  # the L1 block time is 12 s
READY_S_MAX = 30.0
ACTORS = ["conductor", "op-node", "rollup-boost", "builder", "fallback-el"]


def alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def leader_command(cluster: Cluster, *arguments: str) -> dict:
    """Return the leader that the command reports, or nothing if it ran into an election."""
    done = cluster.run("leader", *arguments, "--json", check=False)
    return {} if done.returncode else json.loads(done.stdout)


def active_leader(cluster: Cluster) -> dict:
    return wait_until(lambda: (leader := leader_command(cluster, "show")).get("active") and leader, "an active leader")


def test_endpoints_name_every_actor(cluster: Cluster) -> None:
    # reread, because pids may have changed
    endpoints = json.loads((Path(cluster.endpoints["data_dir"]) / "endpoints.json").read_text())
    assert endpoints["chain_id"] == 901
    assert len(endpoints["groups"]) == 5
    assert len(endpoints["stream"]) == 2
    assert len(endpoints["accounts"]) == 10
    pids = [group["actors"][actor]["pid"] for group in endpoints["groups"] for actor in ACTORS]
    assert len(set(pids)) == 25
    assert all(alive(pid) for pid in pids)


def test_a_new_users_transactions_are_preconfirmed_and_sealed(cluster: Cluster) -> None:
    report = first_transactions(cluster.endpoints["rpc"]["http"], count=8)
    print(json.dumps(report))
    assert (report["chain_id"], report["transfers"]) == (901, 8)
    assert report["sealed_blocks"] >= 1


def test_one_group_leads_and_all_are_healthy(cluster: Cluster) -> None:
    deadline = time.monotonic() + READY_S_MAX
    # Some component is not responding yet.
    while (done := cluster.run("status", "--json", check=False)).returncode != 0:
        assert time.monotonic() < deadline, done.stdout + done.stderr
        time.sleep(0.2)
    status = json.loads(done.stdout)
    assert len(status["groups"]) == 5
    assert re.fullmatch(r"sequencer-[0-4]", active_leader(cluster)["group"])


@pytest.mark.extended
def test_load_is_preconfirmed_and_sealed(cluster: Cluster) -> None:
    report = cluster.json("load", "--tps", "20", "--duration", "3", "--mix", "transfer,erc20,swap")
    assert report["gas_sealed"] > 20 * (21_000 + 30_000 + 130_000) and report["mgas_per_s_sealed"] > 0
    assert report["sent"] == report["preconfirmed"] == report["sealed"] == 60


@pytest.mark.release
def test_an_injected_deposit_is_minted(cluster: Cluster) -> None:
    op_node = Web3(Web3.HTTPProvider(cluster.endpoints["groups"][1]["actors"]["op-node"]["rpc"]))
    rpc = Web3(Web3.HTTPProvider(cluster.endpoints["rpc"]["http"]))
    receiver = rpc.eth.account.create().address
    deposit = {"from": receiver, "to": receiver, "mint": hex(10**18), "value": "0x0"}
    response = op_node.provider.make_request(RPCEndpoint("flashblocks_injectDeposit"), [deposit])
    assert "error" not in response, response
    deadline = time.monotonic() + DEPOSIT_S_MAX
    while rpc.eth.get_balance(receiver, "latest") != 10**18:
        assert time.monotonic() < deadline, "the deposit was not executed"
        time.sleep(0.2)


@pytest.mark.parametrize("actor", [ACTORS[0], *(pytest.param(each, marks=pytest.mark.release) for each in ACTORS[1:])])
def test_nothing_seen_is_lost_when_an_actor_of_the_leader_is_killed(cluster: Cluster, actor: str) -> None:
    result = cluster.json("drill", "kill-leader", "--actor", actor, "--count", "1", "--tps", "10", "--seed", "7")
    assert result["verdict"] == "pass", result
    assert (result["kills"], result["lost"], result["duplicates"], result["gaps"]) == (1, 0, 0, 0)
    assert result["transactions"] > 0
    assert os.path.exists(f"/proc/{result['runs'][0]['pid']}") is False


def ready_follower(cluster: Cluster) -> str:
    """Wait for a follower that is ready to lead. Earlier drills may have left some groups still recovering."""
    deadline = time.monotonic() + READY_S_MAX
    while True:
        # Exits with 3 while a component is unreachable.
        status = json.loads(cluster.run("status", "--json", check=False).stdout)
        for group in status["groups"]:
            conductor = group["actors"]["conductor"]["status"] or {}
            if (conductor.get("role"), conductor.get("health"), conductor.get("readiness")) == (
                "follower",
                "healthy",
                "ready",
            ):
                return str(group["name"])
        assert time.monotonic() < deadline, "no follower is ready to lead"
        time.sleep(0.2)


@pytest.mark.extended
def test_leadership_can_be_transferred(cluster: Cluster) -> None:
    """On a saturated machine the new leader may hand over at once, so one transfer must eventually be seen to land."""
    epoch = active_leader(cluster)["epoch"]

    def is_transferred():
        target = ready_follower(cluster)
        after = leader_command(cluster, "transfer", "--to", target)
        return after.get("group") == target and after["epoch"] > epoch

    wait_until(is_transferred, "the chosen follower leads")
