"""`up --address auto --fork URL`: a host receives the forked chain and fetches further state itself."""

import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.clients.first_transaction import WalletSession
from tests.fork.exchange import BOB, address_of
from tests.fork.in_process_cluster import eventually
from tests.hosts.machine import Machine
from tests.hosts.machines import Machines
from tests.hosts.network import REPOSITORY

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(600)]

NAME = "forked"
UP_S_MAX = 300.0
GCS_STORAGE = "/root/gcs"


@pytest.fixture
def host() -> Iterator[Machine]:
    """A single host that acts as Ray head, sequencer and edge."""
    with Machines(("host",)) as machines:
        machine = machines["host"]
        address = machines.address("host")
        machine.run("flashblocks", "ray", "token")
        roles = ("--node-address", address, "--resources", json.dumps({"sequencer": 1, "edge": 1}))
        machine.run("flashblocks", "ray", "start", "--head", "--gcs-storage", f"rocksdb:{GCS_STORAGE}", *roles)
        yield machine
        machine.run("flashblocks", "ray", "stop")


@pytest.fixture
def live_chain(host: Machine) -> Iterator[Any]:
    """The URL and sample transactions of a fake live chain served on the host."""
    words = (sys.executable, "-m", "tests.fork.serve", "127.0.0.1")
    inside = host.wrap_command(*words, PYTHONPATH=str(REPOSITORY))
    with subprocess.Popen(inside, stdout=subprocess.PIPE, text=True) as serving:
        assert serving.stdout is not None
        yield json.loads(serving.stdout.readline())
        serving.terminate()


async def test_joined_host_serves_forked_chain(host: Machine, live_chain: Any) -> None:
    size = ("--groups", "1", "--proxies", "1", "--no-page")
    up = (
        "flashblocks",
        "up",
        "--address",
        "auto",
        "--name",
        NAME,
        *size,
        "--detach",
        "--json",
        "--fork",
        live_chain["url"],
    )
    endpoints = json.loads(host.run(*up, timeout_s=UP_S_MAX).stdout)
    assert endpoints["forked"]["endpoints"] == [live_chain["url"].partition("/v3")[0]]
    stored = b"".join(path.read_bytes() for path in host.file(GCS_STORAGE).rglob("*") if path.is_file())
    assert endpoints["data_dir"].encode() in stored, "Ray stores the controller's settings"
    assert endpoints["accounts"][0]["private_key"][2:].encode() not in stored
    assert live_chain["url"].encode() not in stored
    owner = WalletSession(endpoints["rpc"]["http"], endpoints["accounts"][0]["private_key"])
    assert owner.web3.eth.get_balance(address_of(BOB)) == 0
    owner.send({"to": address_of(BOB), "value": 10**18})  # for the gas with which he swaps his tokens
    owner.check_sealed()
    rpc, sender, (router, calldata) = RpcClient(endpoints["rpc"]["http"]), TEST_ACCOUNTS[BOB], live_chain["swap"]
    swap = sign_transaction(
        sender.private_key,
        chain_id=endpoints["chain_id"],
        nonce=int(await rpc.call("eth_getTransactionCount", data(sender.address), "pending"), 16),
        to=bytes.fromhex(router[2:]),
        data=bytes.fromhex(calldata[2:]),
        gas_limit=1_000_000,
        max_fee_per_gas=10**11,
        max_priority_fee_per_gas=10**6,
    )
    tx_hash = await rpc.call("eth_sendRawTransaction", data(swap))
    receipt = await eventually(lambda: rpc.call("eth_getTransactionReceipt", tx_hash))
    await rpc.close()
    assert receipt["status"] == "0x1"
    host.run("flashblocks", "down", "--name", NAME)
