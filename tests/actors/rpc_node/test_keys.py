"""Tests of signing with the public test accounts, on an rpc-node that listens only on loopback."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from eth_account import Account
from eth_account.messages import encode_defunct, encode_typed_data

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.keys import unlocked_accounts
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.support.waiting import until

ALICE, BOB = (data(account.address) for account in TEST_ACCOUNTS[:2])


@pytest.fixture
async def wallet(sequencer: SingleSequencer) -> AsyncIterator[RpcClient]:
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as node:
        client = RpcClient(node.server.url, timeout_s=10)
        sequencer.start_block()
        await until(lambda: node.driver.pending() is not None, "pending")
        yield client
        await client.close()


async def test_filled_transaction_can_be_signed_externally(wallet: RpcClient) -> None:
    filled = (await wallet.call("eth_fillTransaction", {"from": ALICE, "to": BOB, "value": "0x5"}))["tx"]
    assert (filled["nonce"], filled["gas"], filled["value"]) == ("0x0", "0x5208", "0x5")
    request = {name: filled[name] for name in ("nonce", "to", "value", "gas", "maxFeePerGas", "maxPriorityFeePerGas")}
    ours = await wallet.call("eth_signTransaction", {"from": ALICE, **request})
    same = {**request, "to": TEST_ACCOUNTS[1].address, "chainId": 901, "type": 2}
    reference = Account.sign_transaction(same, TEST_ACCOUNTS[0].private_key)
    assert ours["raw"] == data(bytes(reference.raw_transaction))


async def test_transactions_are_filled_in_signed_and_sent(wallet: RpcClient, sequencer: SingleSequencer) -> None:
    assert await wallet.call("eth_accounts") == [data(account.address) for account in TEST_ACCOUNTS]
    requests: list[dict[str, Any]] = [
        {"from": ALICE, "to": BOB, "value": "0x5"},
        {"from": ALICE, "to": BOB, "gasPrice": hex(10**9), "gas": "0x5208"},
        {"from": ALICE, "data": "0x5ffd5ffd", "gas": "0x186a0", "maxFeePerGas": hex(10**9)},
        {"to": BOB, "nonce": "0x3", "maxFeePerGas": hex(10**9), "maxPriorityFeePerGas": "0x7", "chainId": "0x385"},
    ]
    sent = await asyncio.gather(*(wallet.call("eth_sendTransaction", request) for request in requests[:3]))
    sent.append(await wallet.call("eth_sendTransaction", requests[3]))
    sequencer.publish_flashblock()
    receipts = [await wallet.call("eth_getTransactionReceipt", tx_hash) for tx_hash in sent]
    assert [receipt["status"] for receipt in receipts] == ["0x1", "0x1", "0x0", "0x1"]
    transactions = [await wallet.call("eth_getTransactionByHash", tx_hash) for tx_hash in sent]
    assert [transaction["type"] for transaction in transactions] == ["0x2", "0x0", "0x2", "0x2"]
    assert {transaction["nonce"] for transaction in transactions} == {"0x0", "0x1", "0x2", "0x3"}
    assert transactions[3]["maxPriorityFeePerGas"] == "0x7"
    assert {transaction["from"] for transaction in transactions} == {ALICE}


async def test_signs_messages_and_typed_data(wallet: RpcClient) -> None:
    text = b"grueezi"
    key = TEST_ACCOUNTS[1].private_key
    known = data(bytes(Account.sign_message(encode_defunct(text), key).signature))
    assert await wallet.call("eth_sign", BOB, data(text)) == known
    assert await wallet.call("personal_sign", data(text), BOB) == known
    types = {"EIP712Domain": [{"name": "name", "type": "string"}], "One": [{"name": "it", "type": "uint8"}]}
    typed: dict[str, Any] = {"types": types, "domain": {"name": "x"}, "primaryType": "One", "message": {"it": 7}}
    known = data(bytes(Account.sign_message(encode_typed_data(full_message=typed), key).signature))
    assert await wallet.call("eth_signTypedData", BOB, typed) == known
    assert await wallet.call("eth_signTypedData_v4", BOB, typed) == known
    assert await wallet.call("eth_signTypedData_v4", BOB, json.dumps(typed)) == known


async def test_rejects_unknown_account_and_wrong_chain_id(wallet: RpcClient) -> None:
    unknown_account = "0x" + "11" * 20
    for method, params in {
        "eth_sendTransaction": [{"from": unknown_account, "to": BOB}],
        "eth_sign": [unknown_account, "0x"],
        "personal_sign": ["0x", unknown_account],
        "eth_signTypedData_v4": [unknown_account, {"types": {}, "domain": {}, "primaryType": "EIP712Domain"}],
    }.items():
        with pytest.raises(RpcRejected, match="No Signer available") as rejected:
            await wallet.call(method, *params)
        assert rejected.value.code == -32602
    with pytest.raises(RpcRejected, match="chainId does not match"):
        await wallet.call("eth_sendTransaction", {"from": ALICE, "to": BOB, "chainId": "0x1"})


def test_accounts_are_unlocked_only_on_loopback_and_if_funded() -> None:
    ours = load_genesis(default_genesis())[2]
    for host in ("127.0.0.1", "localhost", "::1"):
        assert unlocked_accounts(host, ours) == TEST_ACCOUNTS
    for host in ("0.0.0.0", "192.168.1.5", "node.example"):
        assert unlocked_accounts(host, ours) == ()
    assert unlocked_accounts("127.0.0.1", load_genesis(default_genesis(funded=()))[2]) == ()
    assert unlocked_accounts("0.0.0.0", ours, "always") == TEST_ACCOUNTS
    assert unlocked_accounts("127.0.0.1", ours, "never") == ()


@pytest.mark.parametrize(("proxy", "is_operator"), [("local", True), ("10.0.0.9", True), ("127.0.0.1", False)])
async def test_named_proxy_cannot_impersonate(sequencer: SingleSequencer, proxy: str, is_operator: bool) -> None:
    settings = {"op_node_urls": ("http://127.0.0.1:1",), "trusted_proxy_addresses": (proxy,)}
    async with following_rpc_node(sequencer, **settings) as node:
        client = RpcClient(node.server.url)
        response = await client.post_json({"id": 1, "method": "anvil_impersonateAccount", "params": [ALICE]})
        deposit = await client.post_json({"id": 1, "method": "flashblocks_injectDeposit", "params": [{}]})
        await client.close()
    assert ("result" in response) == is_operator, response
    assert ("no built-in op-node responds" in deposit["error"]["message"]) == is_operator, deposit


async def test_chain_on_a_schedule_neither_claims_automine_nor_moves_time(sequencer: SingleSequencer) -> None:
    async with following_rpc_node(sequencer, op_node_urls=("http://127.0.0.1:1",)) as node:
        client = RpcClient(node.server.url)
        assert await client.call("hardhat_getAutomine") is False
        assert await client.call("hardhat_mine", "0x0", "0x1") is None, "Hardhat's interval is accepted"
        assert await client.call("evm_setAutomine", True) is True, "set-up hooks call it, and 0.1.0 accepted it"
        for call in (("anvil_mine", 2, 1), ("evm_mine", 1), ("evm_increaseTime", 1)):
            with pytest.raises(RpcRejected, match="up --dev"):
                await client.call(*call)
        await client.close()


async def test_a_transaction_without_a_chain_id_is_executed(wallet: RpcClient, sequencer: SingleSequencer) -> None:
    request = {"nonce": 0, "gasPrice": 10**9, "gas": 21_000, "to": "0x" + "11" * 20, "value": 1}
    raw = Account.sign_transaction(request, TEST_ACCOUNTS[0].private_key).raw_transaction
    tx_hash = await wallet.call("eth_sendRawTransaction", data(bytes(raw)))
    sequencer.publish_flashblock()
    assert (await wallet.call("eth_getTransactionReceipt", tx_hash))["status"] == "0x1"
    assert "chainId" not in await wallet.call("eth_getTransactionByHash", tx_hash)
