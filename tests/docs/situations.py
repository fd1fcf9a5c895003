"""What has happened before an example of the manual, where `tests/promises/preparations.py` does not say it."""

import json
import os
import signal
from typing import Any

from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.docs.terminal import COMMAND_S_MAX, Terminal
from tests.promises.preparations import Preparations, start_cluster, write_jwt_secret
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


def _conductors(terminal: Terminal) -> list[dict[str, Any]]:
    status = json.loads(terminal.start("flashblocks status --json 2>/dev/null").wait(0, UNHEALTHY))
    return [group["actors"]["conductor"] for group in status["groups"]]


def _first_conductor(terminal: Terminal) -> dict[str, Any]:
    return _conductors(terminal)[0]["status"] or {}


def _signal_the_majority(terminal: Terminal, number: signal.Signals) -> None:
    for conductor in _conductors(terminal)[SURVIVING_GROUPS:]:
        os.kill(conductor["pid"], number)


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


def kill_the_leader(terminal: Terminal) -> None:
    terminal.run("flashblocks leader kill")


SITUATIONS: Preparations = {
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
