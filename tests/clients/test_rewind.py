"""Tests of the snapshot and revert cycle that test suites use, with web3.py against a complete group."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest
from web3 import Web3
from web3.exceptions import Web3RPCError

from flashblocks.actors.rpc_node.rewind import NOT_REWINDABLE
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.clients.rpc_stack import running_rpc_stack
from tests.fuzz.target import running_group

WETH = "0x4200000000000000000000000000000000000006"
WAIT_S_MAX = 30.0


class DeveloperSuite:
    """The calls that a developer's test suite makes."""

    def __init__(self, url: str) -> None:
        self.web3 = Web3(Web3.HTTPProvider(url, request_kwargs={"timeout": WAIT_S_MAX}))
        self.account = self.web3.eth.account.from_key(TEST_ACCOUNTS[0].private_key)

    def rpc(self, method: str, *params: Any) -> Any:
        return self.web3.manager.request_blocking(method, list(params))

    def deposit(self) -> str:
        """Send a WETH deposit, which emits one log. Wait for its preconfirmation and return its hash."""
        fields = {
            "to": WETH,
            "value": 1,
            "gas": 100_000,
            "chainId": 901,
            "nonce": self.web3.eth.get_transaction_count(self.account.address, "pending"),
            "maxFeePerGas": 10**9,
            "maxPriorityFeePerGas": 10**6,
        }
        tx_hash = self.web3.eth.send_raw_transaction(self.account.sign_transaction(fields).raw_transaction)
        receipt = self.web3.eth.wait_for_transaction_receipt(tx_hash, timeout=WAIT_S_MAX, poll_latency=0.02)
        assert receipt["status"] == 1 and len(receipt["logs"]) == 1
        return tx_hash.to_0x_hex()

    def state(self) -> tuple[int, int, int]:
        eth = self.web3.eth
        latest = eth.get_transaction_count(self.account.address, "latest")
        return latest, eth.get_transaction_count(self.account.address, "pending"), eth.get_balance(WETH, "pending")

    def wait_until(self, condition: Any) -> None:
        deadline = time.monotonic() + WAIT_S_MAX
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def run(self) -> None:
        eth = self.web3.eth
        logs = eth.filter({"address": WETH})
        heads = eth.filter("latest")
        fixture = self.deposit()
        outer = self.rpc("evm_snapshot")
        before = self.state()
        assert before[:2] == (1, 1), "the snapshot includes preconfirmed transactions"
        first = self.deposit()
        inner = self.rpc("evm_snapshot")
        self.deposit()
        assert self.rpc("evm_revert", inner) is True
        assert self.state()[1:] == (before[1] + 1, before[2] + 1)
        newest = eth.get_block("latest")
        assert self.rpc("evm_revert", outer) is True
        assert self.state() == before
        assert self.rpc("evm_revert", outer) is False and self.rpc("evm_revert", inner) is False
        assert eth.get_transaction_receipt(fixture)["status"] == 1
        assert first not in [each.to_0x_hex() for each in eth.get_block("latest")["transactions"]]
        log_changes = [(each["transactionHash"].to_0x_hex(), each["removed"]) for each in logs.get_new_entries()]
        assert (first, False) in log_changes and (first, True) in log_changes and (fixture, True) not in log_changes
        assert self.deposit() == first, "the same transaction is valid again after the revert"
        self.wait_until(lambda: eth.get_block("latest")["number"] > newest["number"])
        assert eth.get_block("latest")["timestamp"] > newest["timestamp"]
        assert len(heads.get_new_entries()) > eth.block_number, "block numbers repeat after the revert"
        assert self.rpc("anvil_reset") is None
        assert self.state() == (0, 0, 0)
        self.deposit()


async def test_snapshot_revert_and_reset_on_rewindable_chain(tmp_path: Path) -> None:
    async with running_group(tmp_path, rewindable=True) as group:
        (port,) = (port.port for port in group.listening.rpc if port.name == "rpc-node")
        await asyncio.to_thread(DeveloperSuite(f"http://127.0.0.1:{port}").run)
        assert group.log_problems() == []


def test_non_rewindable_chain_rejects_snapshots_with_a_hint(tmp_path: Path) -> None:
    with running_rpc_stack(tmp_path) as stack:
        for method in ("evm_snapshot", "evm_revert", "anvil_reset"):
            with pytest.raises(Web3RPCError, match=NOT_REWINDABLE[:40]):
                DeveloperSuite(stack.url).rpc(method, "0x1")
