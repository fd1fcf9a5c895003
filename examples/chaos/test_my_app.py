"""Example chaos tests of an app that sends payments. Run them with `pytest examples/chaos`."""

import os
import shutil

import pytest
import ray
from web3 import Web3

from flashblocks.chaos.api import Chain

RECIPIENT = "0x000000000000000000000000000000000000dEaD"
PAYMENTS = 5
GAP_MS_MAX = float(os.environ.get("GAP_MS_MAX", "1000"))  # raise it on a busy machine


def run_my_app(chain: Chain) -> None:
    """Send a few payments, one after the other, and check that each arrived exactly once."""
    w3 = Web3(Web3.HTTPProvider(chain.url))
    account = chain.accounts[2]  # the checker's load uses the second half of the accounts
    balance = w3.eth.get_balance(RECIPIENT, "pending")
    first_nonce = w3.eth.get_transaction_count(account.address, "pending")
    for nonce in range(first_nonce, first_nonce + PAYMENTS):
        payment = {"to": RECIPIENT, "value": 1, "gas": 21_000, "chainId": chain.chain_id, "nonce": nonce}
        fees = {"maxFeePerGas": 10**9, "maxPriorityFeePerGas": 10**6}
        signed = w3.eth.account.sign_transaction(payment | fees, account.private_key)
        sent = w3.eth.send_raw_transaction(signed.raw_transaction)
        assert w3.eth.wait_for_transaction_receipt(sent, poll_latency=0.05)["status"] == 1
    assert w3.eth.get_balance(RECIPIENT, "pending") == balance + PAYMENTS


def test_my_app_survives_the_loss_of_the_builder(flashblocks: Chain) -> None:
    with flashblocks.checked(tps=10) as report:
        ray.kill(flashblocks.leader().actor("builder"))
        run_my_app(flashblocks)
    assert report.lost == 0 and report.gap_ms_max < GAP_MS_MAX
    assert any(name.endswith("/builder") for name in report.result.other_restarts), report


def test_my_app_works_while_the_leader_hangs(flashblocks: Chain) -> None:
    with flashblocks.checked(tps=10) as report:
        old = flashblocks.leader()
        with flashblocks.hang(old):
            run_my_app(flashblocks)
            assert flashblocks.leader() != old
        flashblocks.wait_until_healthy()
        assert flashblocks.transfer(to=old) == old
    assert report.passed, report


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="a partition needs root and nftables")
def test_my_app_works_while_the_leader_is_cut_off(flashblocks: Chain) -> None:
    with flashblocks.checked(tps=10) as report:
        old = flashblocks.leader()
        with flashblocks.partition(old):
            run_my_app(flashblocks)
            assert flashblocks.leader() != old
    assert report.passed, report
