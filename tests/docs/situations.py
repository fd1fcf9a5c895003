"""What the reader has done, or what has happened, before an example of the manual."""

import importlib.util
import json
import os
import secrets
import shlex
import signal
from collections.abc import Callable
from importlib.metadata import version
from typing import Any

import pytest

from flashblocks._version import DISTRIBUTION
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.protocol import PROTOCOL
from tests.docs.pages import ROOT
from tests.docs.terminal import COMMAND_S_MAX, Terminal
from tests.support.installations import create_installation
from tests.support.waiting import wait_until

UNHEALTHY = 3
SURVIVING_GROUPS = 2
RATE_LIMITED_CALL = (
    "curl -si 'http://127.0.0.1:8545/public?faults=rate-limit&rate=1' "
    """--json '{"jsonrpc":"2.0","id":1,"method":"eth_blockNumber"}'"""
)
SEND_BEHIND_A_GAP = f"""
from web3 import Web3

eth = Web3(Web3.HTTPProvider("http://127.0.0.1:8545")).eth
sender = eth.account.from_key("{TEST_ACCOUNTS[0].private_key.hex()}")
transfer = dict(to=sender.address, nonce=5, gas=21_000, gasPrice=10**10, chainId=eth.chain_id)
eth.send_raw_transaction(sender.sign_transaction(transfer).raw_transaction)
"""


def start_cluster(terminal: Terminal) -> None:
    terminal.up("flashblocks up --detach")


def serve_live_chain(terminal: Terminal) -> None:
    job = terminal.start(f"cd {shlex.quote(str(ROOT))} && exec python -m tests.fork.serve 127.0.0.1")
    job.wait_until(lambda: job.output.endswith("}\n"))
    live = json.loads(job.output.splitlines()[-1])
    terminal.variables |= {"RPC_URL": live["url"], "BLOCK": str(live["number"])}


def start_network_to_audit(terminal: Terminal) -> None:
    start_cluster(terminal)
    terminal.variables |= {"STREAM_URL": "ws://127.0.0.1:8550/ws", "RPC_URL": "http://127.0.0.1:8545"}


def write_key_file(terminal: Terminal) -> None:
    (terminal.home / "KEY").write_text(TEST_ACCOUNTS[0].private_key.hex())


def install_new_release(terminal: Terminal) -> None:
    start_cluster(terminal)
    create_installation(terminal.home / "new-venv", f"{version(DISTRIBUTION)}.post1", PROTOCOL)


def write_jwt_secret(terminal: Terminal) -> None:
    (terminal.home / "FILE").write_text(secrets.token_hex(32))


def require_dashboard(_: Terminal) -> None:
    if importlib.util.find_spec("aiohttp_cors") is None:
        pytest.skip("the earlier examples passed; the rest of the page needs ray[default]")


def _conductors(terminal: Terminal) -> list[dict[str, Any]]:
    status = json.loads(terminal.start("flashblocks status --json 2>/dev/null").wait(0, UNHEALTHY))
    return [group["actors"]["conductor"] for group in status["groups"]]


def _first_conductor(terminal: Terminal) -> dict[str, Any]:
    return _conductors(terminal)[0]["status"] or {}


def _signal_the_majority(terminal: Terminal, number: signal.Signals) -> None:
    for conductor in _conductors(terminal)[SURVIVING_GROUPS:]:
        os.kill(conductor["pid"], number)


def kill_the_leader(terminal: Terminal) -> None:
    terminal.run("flashblocks leader kill")


def start_one_group(terminal: Terminal) -> None:
    terminal.up("flashblocks up --detach --groups 1")


def lose_the_quorum(terminal: Terminal) -> None:
    """Start a cluster that sequencer-0 leads, and suspend three of its five conductors."""
    start_cluster(terminal)
    terminal.run("flashblocks leader transfer --to sequencer-0")
    _signal_the_majority(terminal, signal.SIGSTOP)
    wait_until(lambda: _first_conductor(terminal).get("role") != "leader", "no leader", wait_s_max=COMMAND_S_MAX)


def restore_the_quorum(terminal: Terminal) -> None:
    _signal_the_majority(terminal, signal.SIGCONT)
    wait_until(lambda: _first_conductor(terminal).get("role") == "leader", "a leader", wait_s_max=COMMAND_S_MAX)


def send_behind_a_gap(terminal: Terminal) -> None:
    (terminal.home / "send.py").write_text(SEND_BEHIND_A_GAP)
    terminal.run("python send.py")


def pass_block_42(terminal: Terminal) -> None:
    """Start a chain with 1 s blocks, which gets there in half the time."""
    terminal.up("flashblocks up --detach --groups 3 --block-time 1")
    wait_until(lambda: _first_conductor(terminal).get("number", 0) > 42, "block 42", wait_s_max=COMMAND_S_MAX)


Situations = dict[tuple[str, str], Callable[[Terminal], None]]
SITUATIONS: Situations = {
    ("test-an-app.md", "async def listen():"): start_cluster,
    ("fork-a-chain.md", 'flashblocks up --fork "$RPC_URL"'): serve_live_chain,
    (
        "drill-your-own-chain.md",
        'flashblocks audit --stream "$STREAM_URL" --rpc "$RPC_URL" --duration 20 --report audit.html',
    ): start_network_to_audit,
    (
        "drill-your-own-chain.md",
        'flashblocks load --rpc "$RPC_URL" --key-file KEY --tps 20 --duration 10',
    ): write_key_file,
    ("telemetry.md", "flashblocks metrics"): start_cluster,
    ("read-traces.md", "flashblocks trace 14:03"): start_cluster,
    ("backup.md", "flashblocks backup BACKUP"): start_cluster,
    ("upgrade-release.md", "flashblocks rollout --python ~/new-venv/bin/python"): install_new_release,
    (
        "external-binaries.md",
        "flashblocks drill kill-leader --actor op-node --count 5 --report first-drill",
    ): start_cluster,
    ("use-ray.md", 'eval "$(flashblocks env)"'): start_cluster,
    ("use-ray.md", "flashblocks up --dashboard --detach"): require_dashboard,
    ("test-an-app.md", 'node = Web3(Web3.HTTPProvider("http://127.0.0.1:8545"))'): start_cluster,
    ("README.md", "def test_killing_the_leader_breaks_no_preconfirmation(flashblocks):"): Terminal.stop_clusters,
    ("backup.md", 'flashblocks rewind 41 --reason "block 42 cannot be executed" --yes'): pass_block_42,
    ("halt.md", "flashblocks call conductor_pause --on conductor"): start_cluster,
    ("maintenance.md", "flashblocks leader show"): start_cluster,
    ("maintenance.md", "flashblocks rotate-secrets --only jwt --new-jwt-secret FILE"): write_jwt_secret,
    ("network-failures.md", RATE_LIMITED_CALL): start_one_group,
    ("run-without-a-quorum.md", "flashblocks status"): lose_the_quorum,
    ("run-without-a-quorum.md", "flashblocks call conductor_resume --on conductor"): restore_the_quorum,
    ("troubleshoot.md", "flashblocks status"): start_cluster,
    ("troubleshoot.md", "flashblocks drop 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"): send_behind_a_gap,
    ("troubleshoot.md", "flashblocks incident --save incident/"): kill_the_leader,
}
"""What a page's text tells or assumes the reader to have done before the first occurrence of an example."""
