"""Example tests using the fixtures that come with the package: one chain per session, reverted after each test."""

from typing import Any

import pytest
from web3 import Web3

WETH = "0x4200000000000000000000000000000000000006"


def send(w3: Web3, account: Any, nonce: int) -> Any:
    """Wrap one wei and return the receipt, which arrives within a flashblock or two."""
    fields = {"to": WETH, "value": 1, "gas": 100_000, "chainId": w3.eth.chain_id, "nonce": nonce}
    signed = w3.eth.account.sign_transaction(
        {**fields, "maxFeePerGas": 10**9, "maxPriorityFeePerGas": 10**6}, account.private_key
    )
    return w3.eth.wait_for_transaction_receipt(w3.eth.send_raw_transaction(signed.raw_transaction), poll_latency=0.05)


@pytest.mark.parametrize("turn", [1, 2])
def test_each_test_starts_from_a_clean_chain(flashblocks_clean: Any, turn: int) -> None:
    w3 = Web3(Web3.HTTPProvider(flashblocks_clean.url))
    assert w3.eth.get_balance(WETH) == 0
    assert send(w3, flashblocks_clean.accounts[0], 0)["status"] == 1


def test_receipt_survives_leader_failover(flashblocks: Any) -> None:
    w3 = Web3(Web3.HTTPProvider(flashblocks.url))
    account = flashblocks.accounts[1]
    first = send(w3, account, 0)
    flashblocks.kill_leader()
    assert send(w3, account, 1)["status"] == 1
    again = w3.eth.get_transaction_receipt(first["transactionHash"])
    assert (again["blockNumber"], again["transactionIndex"]) == (first["blockNumber"], first["transactionIndex"])
