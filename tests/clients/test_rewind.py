"""Tests of the snapshot and revert cycle that test suites use, with web3.py against a complete group."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from web3 import Web3
from web3.exceptions import Web3RPCError

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.rpc_node.unsupported_methods import NOT_REWINDABLE
from tests.clients.rpc_stack import running_rpc_stack
from tests.fuzz.target import running_group
from tests.support.waiting import wait_until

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
        wait_until(lambda: eth.get_block("latest")["number"] > newest["number"])
        assert len(heads.get_new_entries()) > eth.block_number, "block numbers repeat after the revert"
        assert self.rpc("anvil_reset") is None
        assert self.state() == (0, 0, 0)
        self.deposit()


@pytest.mark.extended
async def test_snapshot_revert_and_reset_on_rewindable_chain(tmp_path: Path) -> None:
    async with running_group(tmp_path, rewindable=True) as group:
        (port,) = (port.port for port in group.listening.rpc if port.name == "rpc-node")
        await asyncio.to_thread(DeveloperSuite(f"http://127.0.0.1:{port}").run)
        assert group.log_problems() == []


@pytest.mark.extended
async def test_revert_restores_deposits_bundles_and_queued_transactions(tmp_path: Path) -> None:
    async with running_group(tmp_path, rewindable=True) as group:
        urls = {port.name: f"http://127.0.0.1:{port.port}" for port in group.listening.rpc if not port.secret}
        await asyncio.to_thread(revert_with_full_queues, urls)
        assert group.log_problems() == []


def revert_with_full_queues(urls: dict[str, str]) -> None:
    node, ingress, builder, op_node = (
        DeveloperSuite(urls[name]) for name in ("rpc-node", "ingress", "builder rpc", "op-node")
    )
    eth = node.web3.eth

    def transfer(sender: int, nonce: int, to: str) -> str:
        fields = {"gas": 21_000, "chainId": 901, "maxFeePerGas": 10**9, "maxPriorityFeePerGas": 10**6}
        signed = eth.account.sign_transaction(
            {**fields, "to": to, "value": 1, "nonce": nonce}, TEST_ACCOUNTS[sender].private_key
        )
        return signed.raw_transaction.to_0x_hex()

    def fill_queues(first_sender: int, digit: str) -> list[str]:
        """Pay 1 wei each by a queued transaction, a bundle, an L1 deposit and a forced deposit. Return the payees."""
        payees = [Web3.to_checksum_address(f"0x{digit}{kind}" + "00" * 19) for kind in range(4)]
        ingress.rpc("eth_sendRawTransaction", transfer(first_sender, 1, payees[0]))  # waits behind a nonce gap
        first_block = hex(eth.block_number + 6)
        bundle = {"txs": [transfer(first_sender + 1, 0, payees[1])], "minBlockNumber": first_block}
        builder.rpc("eth_sendBundle", bundle)
        op_node.rpc("flashblocks_injectDeposit", {"from": payees[2], "to": payees[2], "mint": "0x1"})
        node.rpc("anvil_setBalance", payees[3], "0x1")
        return payees

    kept = fill_queues(1, "a")
    snapshot = node.rpc("evm_snapshot")
    reverted = fill_queues(3, "b")
    assert node.rpc("evm_revert", snapshot) is True
    assert (eth.get_balance(kept[3], "latest"), eth.get_balance(reverted[3], "pending")) == (1, 0)
    for sender in (1, 3):
        node.rpc("eth_sendRawTransaction", transfer(sender, 0, node.account.address))
    # L1 deposits are included in order, so this one comes after the reverted one would have.
    last = Web3.to_checksum_address("0x" + "c" * 40)
    op_node.rpc("flashblocks_injectDeposit", {"from": last, "to": last, "mint": "0x1"})
    after_bundles = eth.block_number + 8
    wait_until(lambda: eth.get_balance(last) and eth.block_number >= after_bundles, "the queues have drained")
    assert [eth.get_balance(payee) for payee in (*kept, *reverted)] == [1, 1, 1, 1, 0, 0, 0, 0]


def test_non_rewindable_chain_rejects_snapshots_with_a_hint(tmp_path: Path) -> None:
    with running_rpc_stack(tmp_path) as stack:
        for method in ("evm_snapshot", "evm_revert", "anvil_reset"):
            with pytest.raises(Web3RPCError, match=NOT_REWINDABLE[:40]):
                DeveloperSuite(stack.url).rpc(method, "0x1")
