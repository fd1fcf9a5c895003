"""Tests of the development methods on a complete group: impersonation, setting balances and mining."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from web3 import Web3
from web3.exceptions import Web3RPCError

from flashblocks.actors.cluster.plan import GENESIS_FILE
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.rpc_node.unsupported_methods import UNSUPPORTED_METHODS
from tests.fuzz.target import running_group

WAIT_S_MAX = 30.0
WETH = Web3.to_checksum_address("0x4200000000000000000000000000000000000006")
WHALE = Web3.to_checksum_address("0x" + "77" * 20)


class DeveloperSuite:
    """The calls that a developer's test suite makes."""

    def __init__(self, url: str) -> None:
        self.web3 = Web3(Web3.HTTPProvider(url, request_kwargs={"timeout": WAIT_S_MAX}))
        headers = {"Content-Type": "application/json", "User-Agent": "foundry/1.7.1"}
        self.foundry = Web3(
            Web3.HTTPProvider(url, request_kwargs={"timeout": WAIT_S_MAX, "headers": headers}), middleware=[]
        )

    def rpc(self, method: str, *params: Any) -> Any:
        return self.web3.manager.request_blocking(method, list(params))

    def run(self) -> None:
        eth = self.web3.eth
        with pytest.raises(Web3RPCError, match="No Signer available"):
            self.rpc("eth_sendTransaction", {"from": WHALE, "to": WETH})
        # Fund an account, and a contract that would treat a plain transfer as a deposit. Then lower a balance.
        for account in (WHALE, WETH):
            before = eth.get_transaction_count(account)
            self.rpc("anvil_setBalance", account, hex(5 * 10**18))
            assert (eth.get_balance(account), eth.get_transaction_count(account)) == (5 * 10**18, before)
        assert self.rpc("eth_call", {"to": WETH, "data": "0x70a08231" + WHALE[2:].rjust(64, "0")}, "latest") != "0x"
        self.rpc("hardhat_setBalance", WHALE, hex(10**18))
        assert eth.get_balance(WHALE) == 10**18
        # Send an unsigned transaction from an impersonated account.
        self.rpc("anvil_impersonateAccount", WHALE)
        assert WHALE.lower() in [account.lower() for account in eth.accounts]
        tx_hash = self.rpc(
            "eth_sendTransaction", {"from": WHALE, "to": WETH, "value": hex(10**17), "data": "0xd0e30db0"}
        )
        receipt = eth.get_transaction_receipt(tx_hash)
        assert (receipt["status"], receipt["from"], len(receipt["logs"])) == (1, WHALE, 1)
        assert eth.get_balance(WHALE) == 9 * 10**17, "an impersonated transaction pays no fee"
        assert receipt["type"] == 0x7E
        tx_hash = self.foundry.eth.send_transaction({"from": WHALE, "to": WHALE, "gas": 21_000, "gasPrice": 0})
        assert [each.get_transaction_receipt(tx_hash)["type"] for each in (self.foundry.eth, eth)] == [2, 0x7E]
        self.rpc("hardhat_stopImpersonatingAccount", WHALE)
        with pytest.raises(Web3RPCError, match="No Signer available"):
            self.rpc("eth_sendTransaction", {"from": WHALE, "to": WETH})
        self.rpc("anvil_setNonce", WHALE, 9)
        assert eth.get_transaction_count(WHALE) == 9
        # Mine blocks.
        head = eth.block_number
        self.rpc("evm_mine")
        assert eth.block_number > head
        assert self.rpc("anvil_nodeInfo")["network"] == "optimism"
        assert self.web3.client_version.startswith("anvil")
        with pytest.raises(Web3RPCError, match="flashblocks up --dev"):
            self.rpc("evm_increaseTime", 3600)


@pytest.mark.extended
async def test_development_methods_on_a_running_group(tmp_path: Path) -> None:
    """The chain uses a custom genesis that funds no account."""
    (tmp_path / GENESIS_FILE).write_text(json.dumps(default_genesis(funded=())))
    async with running_group(tmp_path) as group:
        (port,) = (port.port for port in group.listening.rpc if port.name == "rpc-node")
        await asyncio.to_thread(DeveloperSuite(f"http://127.0.0.1:{port}").run)
        assert group.log_problems() == []


def test_every_unsupported_method_names_an_alternative() -> None:
    for method, reason in UNSUPPORTED_METHODS.items():
        assert method.startswith(("evm_", "anvil_", "hardhat_", "eth_send", "base_meter"))
        assert any(way in reason for way in ("flashblocks ", "anvil", "evm_", "eth_")), method
