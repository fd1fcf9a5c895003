"""A cluster behind nginx and HAProxy on its own machine, with the configurations in the operations guide.

The test runs itself again inside a network namespace, where the documented ports are free.
"""

import asyncio
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from web3 import Web3

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.jwt import bearer_header
from tests.system.command_line import flashblocks, running_cluster
from tests.system.namespaces import loopback_only, machine_and_neighbour
from tests.system.reverse_proxies import PUBLIC_RPC, PUBLIC_STREAM, ROOT, call, documented, running

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(300)]

ACCOUNT = "0x" + "12" * 20
BARE_NGINX = "server { listen 8000; location / { proxy_pass http://127.0.0.1:8545; } }"


async def check_operators(url: str, secret: bytes | None, *, websocket: bool) -> None:
    """Check that anyone can read at `url`, but only a token's holder can change the state."""
    assert (await call(url, "eth_chainId", websocket=websocket))["result"] == "0x385"
    for method, *params in (("anvil_setBalance", ACCOUNT, "0x1"), ("anvil_impersonateAccount", ACCOUNT)):
        assert "is for operators" in (await call(url, method, *params, websocket=websocket))["error"]["message"]
        response = await call(url, method, *params, websocket=websocket, **bearer_header(secret, time.time()))
        assert "result" in response, response
    unsigned = {"from": ACCOUNT, "to": ACCOUNT, "gas": "0x5208"}
    assert "No Signer available" in (await call(url, "eth_sendTransaction", unsigned))["error"]["message"]
    assert "result" in await call(url, "eth_sendTransaction", unsigned, **bearer_header(secret, time.time()))


async def check_stream() -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect(PUBLIC_STREAM) as link:
        assert (await link.receive()).type in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY)


async def check_internal_ports(endpoints: dict[str, Any]) -> None:
    actors = endpoints["groups"][0]["actors"]
    for url, method in (
        (actors["conductor"]["rpc"], "conductor_pause"),
        (actors["op-node"]["rpc"], "admin_stopSequencer"),
        (actors["rollup-boost"]["debug"], "debug_setExecutionMode"),
        (actors["builder"]["rpc"], "miner_setGasPrice"),
        (actors["fallback-el"]["rpc"], "miner_setGasPrice"),
        (endpoints["page"], "page_load"),
        (endpoints["rpc"]["http"], "evm_snapshot"),
    ):
        for websocket in (False, True):
            assert "is for operators" in (await call(url, method, websocket=websocket))["error"]["message"], method


def check_cluster(directory: Path) -> None:
    root = run_root()
    options = ("--groups", "2", "--proxies", "1", "--dev", "--trusted-proxy-addresses", "127.0.0.1")
    with running_cluster(*options, name="default") as cluster:
        assert "the reverse proxy at 127.0.0.1 needs a JWT" in cluster.notices
        endpoints = cluster.endpoints
        secret = read_jwt_secret(endpoints["jwt_secret"])
        asyncio.run(check_internal_ports(endpoints))
        for program in filter(shutil.which, ("nginx", "haproxy")):
            with running(program, documented(program), directory):
                asyncio.run(check_operators(PUBLIC_RPC, secret, websocket=False))
                asyncio.run(check_operators(PUBLIC_RPC, secret, websocket=True))
                asyncio.run(check_stream())
                print(f"{program} works")
        if shutil.which("nginx"):
            with running("nginx", BARE_NGINX, directory):
                asyncio.run(check_operators(PUBLIC_RPC, secret, websocket=False))
        flashblocks("leader", "transfer", root=root)
        flashblocks("status", root=root)
        for log in Path(endpoints["log_dir"]).glob("*.jsonl"):
            assert "is for operators" not in log.read_text(), f"a component's own call was rejected: {log}"


def check_rollout(directory: Path, program: str) -> None:
    root = run_root()
    with (
        running_cluster("--groups", "3", "--rpc-nodes", "2", name="default"),
        running(program, documented(program), directory),
        ThreadPoolExecutor() as threads,
    ):
        w3 = Web3(Web3.HTTPProvider(f"{PUBLIC_RPC}/public", exception_retry_configuration=None))
        sender = w3.eth.account.from_key(TEST_ACCOUNTS[0].private_key)
        rollout = threads.submit(flashblocks, "rollout", root=root)
        sent = 0
        while not rollout.done():
            nonce = w3.eth.get_transaction_count(sender.address, "pending")
            fields = {"to": ACCOUNT, "value": 1, "gas": 21_000, "gasPrice": 10**10, "chainId": 901, "nonce": nonce}
            tx_hash = w3.eth.send_raw_transaction(sender.sign_transaction(fields).raw_transaction)
            sent += w3.eth.wait_for_transaction_receipt(tx_hash)["status"]
        rollout.result()
        assert w3.eth.get_balance(ACCOUNT, "pending") == sent > 0
        asyncio.run(check_stream())


@pytest.mark.parametrize("program", ["nginx", "haproxy"])
def test_client_sees_no_error_during_a_rollout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", f"{run_root()}p")
    with loopback_only() as machine:
        machine.run(sys.executable, "-m", "tests.system.test_reverse_proxies", tmp_path, program)


def test_users_behind_a_local_proxy_are_not_operators(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = list(filter(shutil.which, ("nginx", "haproxy")))
    if not installed:
        pytest.skip("needs nginx or haproxy")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", f"{run_root()}p")  # the documented ports belong to the default name
    with machine_and_neighbour() as (machine, _):
        output = machine.run(sys.executable, "-m", "tests.system.test_reverse_proxies", tmp_path)
    assert output.splitlines() == [f"{program} works" for program in installed]


if __name__ == "__main__":
    (check_rollout if sys.argv[2:] else check_cluster)(Path(sys.argv[1]), *sys.argv[2:])
