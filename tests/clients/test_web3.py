"""Tests of typical web3.py code against a real-time sequencer, ingress and rpc-node."""

import asyncio
import time
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from web3 import AsyncWeb3, Web3, WebSocketProvider
from web3.exceptions import Web3RPCError

from tests.clients.first_transaction import WalletSession
from tests.clients.rpc_stack import RpcStack, running_rpc_stack

SECOND_KEY = "0x59c6995e998f97a5a0044966f0945389dc9e86dae88c7a8412f4603b6b78690d"
FOURTH_KEY = "0x7c852118294e51e653712a81e05800f419141751be58f605c371e15141b007a6"
THIRD_KEY = "0x5de4111afa1a4b94908f83103eb1f1706367c2e68ca870fc3fb9a804cdab365a"


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RpcStack]:
    with running_rpc_stack(tmp_path_factory.mktemp("edge")) as started:
        yield started


def test_standard_web3_queries(stack: RpcStack) -> None:
    web3 = Web3(Web3.HTTPProvider(stack.url))
    assert web3.client_version.startswith("flashblocks/")
    assert web3.net.version == "901"
    assert web3.eth.syncing is False
    history = web3.eth.fee_history(4, "latest", [10, 50, 90])
    assert len(history["baseFeePerGas"]) == len(history["gasUsedRatio"]) + 1
    block = web3.eth.get_block("pending", full_transactions=True)
    assert block["number"] == web3.eth.block_number + 1 or block["number"] == web3.eth.block_number
    while (head := web3.eth.get_block("latest"))["number"] == 0:
        time.sleep(0.1)
    assert web3.eth.get_block(head["hash"])["number"] == head["number"]
    deposit = web3.eth.get_transaction_by_block(head["number"], 0)
    assert deposit["type"] == 0x7E
    assert web3.eth.get_transaction_receipt(deposit["hash"])["blockHash"] == head["hash"]
    assert web3.eth.get_logs({"fromBlock": 0, "toBlock": "pending"}) is not None


def test_errors_match_other_nodes(stack: RpcStack) -> None:
    web3 = Web3(Web3.HTTPProvider(stack.url))
    account = web3.eth.account.from_key(THIRD_KEY)
    transaction = {"to": account.address, "value": 10**30, "gas": 21_000, "nonce": 0, "chainId": 901, "gasPrice": 10**9}
    with pytest.raises(Web3RPCError, match="insufficient funds for gas"):
        web3.eth.send_raw_transaction(account.sign_transaction(transaction).raw_transaction)
    with pytest.raises(Web3RPCError, match="invalid chain id"):
        signed = account.sign_transaction(transaction | {"chainId": 1, "value": 1})
        web3.eth.send_raw_transaction(signed.raw_transaction)


@pytest.mark.extended
def test_wallet_is_unaffected_by_leader_failure(stack: RpcStack) -> None:
    """The stream pauses for a second and the next leader continues the block, without errors or lost transactions."""
    session = WalletSession(stack.url, SECOND_KEY)
    stack.pause(1.0)
    seconds = [duration_s for _ in range(4) for duration_s in session.send_transfers(2)]
    session.check_sealed()
    assert len(seconds) == 8


@pytest.mark.extended
async def test_subscriptions_over_a_websocket(stack: RpcStack) -> None:
    seen: list[Any] = []
    async with AsyncWeb3(WebSocketProvider(stack.ws_url)) as web3:
        await web3.eth.subscribe("newHeads")
        deadline = time.monotonic() + 15
        async for message in web3.socket.process_subscriptions():
            seen.append(message["result"]["number"])
            if len(seen) == 2 or time.monotonic() > deadline:
                break
    assert seen[1] == seen[0] + 1
    await asyncio.sleep(0)


@pytest.mark.extended
def test_client_reads_are_consistent_across_failovers(stack: RpcStack) -> None:
    """Random reads between transfers stay consistent during repeated failovers: each number maps to one block."""
    web3 = Web3(Web3.HTTPProvider(stack.url))
    rng = Random(22)
    session = WalletSession(stack.url, FOURTH_KEY)
    hashes: dict[int, Any] = {}
    newest, sent, receipt_number = 0, 0, 0  # newest block read, transactions sent, block of the last receipt
    stack.pause(1.5, every_s=4.0)

    def nonce(block: Any) -> int:
        return web3.eth.get_transaction_count(session.account.address, block)

    for _ in range(60):
        match rng.choice(["send", "block", "number", "state", "above"]):
            case "send":
                receipt, _ = session.send({"to": session.account.address, "value": 1, "gas": 21_000})
                sent = sent + 1
                receipt_number = receipt["blockNumber"]
                assert nonce("latest") >= sent
                assert nonce("pending") >= sent
            case "block":
                block = web3.eth.get_block("latest")
                assert block["number"] >= max(newest, receipt_number)
                assert hashes.setdefault(block["number"], block["hash"]) == block["hash"]
                assert nonce(block["number"]) == sent, "the block covers all of this client's receipts"
                newest = block["number"]
            case "number":
                number = web3.eth.block_number
                assert number >= max(newest, receipt_number)
                newest = number
            case "state":
                assert nonce("latest") == nonce("pending") == sent
            case "above":
                assert web3.eth.get_logs({"fromBlock": newest + 50, "toBlock": "latest"}) == []
    for number, block_hash in hashes.items():
        assert web3.eth.get_block(number)["hash"] == block_hash
    stack.pause(0.0)
