"""The Ethereum JSON-RPC of an execution client, through web3.py and raw calls, on blocks with a real ERC-20."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from web3 import Web3

from flashblocks.actors.execution.rpc import call_queue, eth_rpc
from flashblocks.actors.fallback_el.actor import FallbackEl
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.clients import erc20
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import LEGACY_TYPE, SET_CODE_TYPE, decode_transaction
from flashblocks.execution.rpc import txpool
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError
from tests.actors.execution.execution_driver import Driver, running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.transactions import balance_of_calldata, sign_authorization

FORGE = BlockFactory()
ALICE = TEST_ACCOUNTS[0]
BOB = TEST_ACCOUNTS[1]
TRANSFER_TOPIC = "0xddf252ad1be2c89b69c2b068fc378daa952ba7f163c4a11628f55a4df523b3ef"


def signed(nonce: int, **fields: Any) -> bytes:
    return sign_transaction(
        ALICE.private_key, chain_id=901, nonce=nonce, max_fee_per_gas=10**10, max_priority_fee_per_gas=10**6, **fields
    )


@asynccontextmanager
async def chain_with_token(tmp_path: Path) -> AsyncIterator[tuple[FallbackEl, Driver, str]]:
    """Run a client where block 1 deploys the token, block 2 transfers 5 and 7 of it, and block 3 is empty."""
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        (deployed,) = await driver.send(signed(0, data=erc20.deployment_code(), gas_limit=erc20.DEPLOY_GAS))
        await driver.build_block()
        token = (await driver.rpc.call("eth_getTransactionReceipt", deployed))["contractAddress"]
        for nonce, amount in ((1, 5), (2, 7)):
            call = erc20.transfer_calldata(BOB.address, amount)
            await driver.send(signed(nonce, to=to_bytes(token), data=call, gas_limit=erc20.TRANSFER_GAS))
        await driver.build_block()
        await driver.build_block()
        yield component, driver, token


async def test_web3_reads_a_chain(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (component, _, token):
        await asyncio.to_thread(read_with_web3, component.client.rpc_server.url, token)


@pytest.mark.extended
async def test_log_queries_are_queued_and_block_fetches_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eth_rpc, "QUERIES_PER_CALLER_MAX", 0)
    monkeypatch.setattr(call_queue, "BRIEF_S", 0)
    monkeypatch.setattr("flashblocks.actors.execution.rpc.formatting.INLINE_TRANSACTIONS_MAX", -1)
    async with running_fallback_el(tmp_path, FORGE, call_wait_s_max=0.01) as (_, driver):
        with pytest.raises(RpcRejected, match="the node is busy"):
            await driver.rpc.call("eth_getLogs", {})
        assert (await driver.rpc.call("eth_getBlockByNumber", "latest", True))["number"] == "0x0"


async def test_fee_history_is_queued_only_to_load_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(*_: Any) -> None:
        raise RpcError(LIMIT_EXCEEDED, call_queue.BUSY_MESSAGE)

    async with chain_with_token(tmp_path) as (_, driver, _):
        newer = await driver.rpc.call("eth_feeHistory", 2, "latest", [50])
        monkeypatch.setattr(call_queue.CallQueue, "enter", reject)
        assert await driver.rpc.call("eth_feeHistory", 2, "latest", [51]) == newer
        with pytest.raises(RpcRejected, match="the node is busy"):
            await driver.rpc.call("eth_feeHistory", 3, "latest", [50])


def read_with_web3(url: str, token: str) -> None:
    w3 = Web3(Web3.HTTPProvider(url))
    assert (w3.eth.chain_id, w3.eth.block_number, w3.net.version) == (901, 3, "901")
    block = w3.eth.get_block(2, full_transactions=True)
    assert [tx["type"] for tx in block["transactions"]] == [0x7E, 2, 2]  # type: ignore[index]
    assert block["parentHash"] == w3.eth.get_block(1)["hash"]
    transfer = block["transactions"][1]
    receipt = w3.eth.get_transaction_receipt(transfer["hash"])  # type: ignore[index]
    assert receipt["status"] == 1 and receipt["logs"][0]["topics"][0].hex() == TRANSFER_TOPIC[2:]
    assert w3.eth.get_transaction(transfer["hash"])["from"] == Web3.to_checksum_address(ALICE.address)  # type: ignore[index]
    assert w3.eth.get_code(Web3.to_checksum_address(token)) == erc20.runtime_code()
    alice = Web3.to_checksum_address(ALICE.address)
    assert w3.eth.get_transaction_count(alice) == 3 and w3.eth.get_balance(alice) < 10**22
    answer = w3.eth.call({"to": Web3.to_checksum_address(token), "data": "0x" + balance_of_calldata(BOB.address).hex()})  # type: ignore[typeddict-item]
    assert int.from_bytes(answer, "big") == 12
    logs = w3.eth.get_logs({"fromBlock": 0, "toBlock": "latest", "address": Web3.to_checksum_address(token)})
    assert [int(log["data"].hex(), 16) for log in logs] == [5, 7] and [log["logIndex"] for log in logs] == [0, 1]
    assert w3.eth.gas_price > 0 and len(w3.eth.fee_history(3, "latest", [50])["reward"]) == 3
    gas = w3.eth.estimate_gas({"from": alice, "to": Web3.to_checksum_address(BOB.address), "value": 1})  # type: ignore[typeddict-item]
    assert gas == 21_000


async def test_gets_blocks_by_number_hash_and_tag(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (_, driver, _):
        call = driver.rpc.call
        latest = await call("eth_getBlockByNumber", "latest", False)
        assert latest == await call("eth_getBlockByHash", latest["hash"], False)
        assert latest == await call("eth_getBlockByNumber", "pending", False)
        assert (await call("eth_getBlockByNumber", "earliest", False))["number"] == "0x0"
        assert await call("eth_getBlockByNumber", "0x9", False) is None
        assert await call("eth_getBlockByHash", data(bytes(32)), False) is None
        for tag in ("safe", "finalized"):
            with pytest.raises(RpcRejected, match=f"{tag} block not found"):
                await call("eth_getBlockByNumber", tag, False)
        assert (await driver.forkchoice_updated(to_bytes(latest["hash"]), safe=FORGE.block.hash))["payloadStatus"][
            "status"
        ] == "VALID"
        assert (await call("eth_getBlockByNumber", "safe", False))["number"] == "0x0"
        assert await call("eth_getBlockTransactionCountByNumber", "0x2") == "0x3"
        assert (await call("eth_getHeaderByNumber", "0x2"))["number"] == "0x2"


async def test_raw_encodings_match_the_json_results(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (component, driver, _):
        call = driver.rpc.call
        shown = await call("eth_getBlockByNumber", "0x2", False)
        block = Block.from_rlp(to_bytes(await call("debug_getRawBlock", "0x2")))
        assert data(block.hash) == shown["hash"]
        assert await call("debug_getRawBlock", shown["hash"]) == data(block.rlp())
        assert Header.from_rlp(to_bytes(await call("debug_getRawHeader", "0x2"))) == block.header
        assert len(await call("debug_getRawReceipts", "0x2")) == 3
        assert await call("debug_getBadBlocks") == []
        bad = Block(msgspec.structs.replace(block.header, gas_used=5), block.transactions)
        assert (await component.client.live.import_block(bad)).status == "INVALID"
        (bad_block,) = await call("debug_getBadBlocks")
        assert (bad_block["hash"], bad_block["block"]["gasUsed"], bad_block["rlp"]) == (
            data(bad.hash),
            "0x5",
            data(bad.rlp()),
        )
        assert await call("eth_getRawTransactionByHash", shown["transactions"][1]) == data(block.transactions[1])
        assert int(shown["size"], 16) == len(block.rlp())
        with pytest.raises(RpcRejected, match="block not found"):
            await call("debug_getRawBlock", "0x77")


async def test_transactions_and_receipts_agree(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (_, driver, _):
        call = driver.rpc.call
        block = await call("eth_getBlockByNumber", "0x2", True)
        receipts = await call("eth_getBlockReceipts", "0x2")
        logs = 0
        for position, (tx, receipt) in enumerate(zip(block["transactions"], receipts, strict=True)):
            assert tx == await call("eth_getTransactionByHash", tx["hash"])
            assert tx == await call("eth_getTransactionByBlockNumberAndIndex", "0x2", hex(position))
            raw = await call("eth_getRawTransactionByHash", tx["hash"])
            assert raw == await call("eth_getRawTransactionByBlockNumberAndIndex", "0x2", hex(position))
            assert raw == await call("eth_getRawTransactionByBlockHashAndIndex", block["hash"], hex(position))
            assert receipt == await call("eth_getTransactionReceipt", tx["hash"])
            assert (receipt["transactionHash"], receipt["from"], receipt["to"]) == (tx["hash"], tx["from"], tx["to"])
            assert [log["logIndex"] for log in receipt["logs"]] == [hex(logs + n) for n in range(len(receipt["logs"]))]
            logs += len(receipt["logs"])
        deposit, transfer = block["transactions"][:2]
        assert {"sourceHash", "depositReceiptVersion"} <= deposit.keys()
        assert not {"mint", "isSystemTx"} & deposit.keys()
        assert receipts[0]["depositNonce"] == deposit["nonce"] == "0x1"
        assert {"l1Fee", "l1GasUsed", "operatorFeeScalar"} <= receipts[1].keys() and "l1Fee" not in receipts[0]
        assert transfer["yParity"] == transfer["v"] and transfer["accessList"] == []
        price = int(block["baseFeePerGas"], 16) + 10**6
        assert int(transfer["gasPrice"], 16) == int(receipts[1]["effectiveGasPrice"], 16) == price
        assert await call("eth_getTransactionByBlockNumberAndIndex", "0x2", "0x9") is None
        assert await call("eth_getRawTransactionByBlockNumberAndIndex", "0x2", hex(len(receipts))) is None
        assert await call("eth_getRawTransactionByBlockHashAndIndex", data(bytes(32)), "0x0") is None


async def test_legacy_transaction_is_served_pending_and_mined(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        legacy = sign_transaction(
            ALICE.private_key, chain_id=901, nonce=0, to=BOB.address, max_fee_per_gas=10**10, kind=LEGACY_TYPE
        )
        (sent,) = await driver.send(legacy)
        waiting = await driver.rpc.call("eth_getTransactionByHash", sent)
        assert waiting["blockHash"] is None and waiting["chainId"] == "0x385" and "yParity" not in waiting
        content = await driver.rpc.call("txpool_contentFrom", data(ALICE.address))
        assert content == {"pending": {"0": waiting}, "queued": {}}
        assert (await driver.rpc.call("txpool_content"))["pending"] == {data(ALICE.address): {"0": waiting}}
        await driver.build_block()
        mined = await driver.rpc.call("eth_getTransactionByHash", sent)
        assert mined["blockNumber"] == "0x1" and int(mined["v"], 16) in (1837, 1838)


async def test_whole_pool_is_read_between_other_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[str] = []
    format_content = txpool.sender_content

    def format_and_schedule(*arguments: Any) -> txpool.SenderContent:
        events.append("sender")
        asyncio.get_running_loop().call_soon(events.append, "other work")
        return format_content(*arguments)

    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        await driver.send(FORGE.transfer(0, 0), FORGE.transfer(1, 1))
        monkeypatch.setattr("flashblocks.actors.execution.time_slicing.SLICE_S", -1.0)
        monkeypatch.setattr(txpool, "sender_content", format_and_schedule)
        for method in "txpool_content", "txpool_inspect":
            result = await driver.rpc.call(method)
            assert (list(result["pending"]), list(result["queued"])) == ([data(ALICE.address)], [data(BOB.address)])
        assert "21000 gas" in result["queued"][data(BOB.address)]["1"]
        assert events == ["sender", "other work"] * 4


async def test_send_rejections_use_geth_messages(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        raw = FORGE.transfer(0, 0)
        await driver.send(raw)
        cases = {
            "already known": raw,
            "replacement transaction underpriced": FORGE.transfer(0, 0, value=2),
            "transaction type not supported": FORGE.deposit(1),
            "insufficient funds for gas": FORGE.transfer(1, 0, value=10**30),
            "typed transaction too short": b"",
        }
        for text, bad in cases.items():
            with pytest.raises(RpcRejected, match=text) as rejected:
                await driver.send(bad)
            assert rejected.value.code == -32000
        await driver.build_block()
        with pytest.raises(RpcRejected, match="nonce too low: next nonce 1, tx nonce 0"):
            await driver.send(FORGE.transfer(0, 0, value=2))
        with pytest.raises(RpcRejected) as rejected:
            await driver.rpc.call("eth_sendRawTransaction", "no hex")
        assert rejected.value.code == -32602


async def test_pending_nonce_counts_the_pool(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        await driver.send(FORGE.transfer(0, 0), FORGE.transfer(0, 1), FORGE.transfer(0, 3))
        assert await driver.rpc.call("eth_getTransactionCount", data(ALICE.address), "pending") == "0x2"
        assert await driver.rpc.call("eth_getTransactionCount", data(ALICE.address), "latest") == "0x0"
        assert await driver.rpc.call("txpool_status") == {"pending": "0x2", "queued": "0x1"}


async def test_calls_with_overrides_and_reverts(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (_, driver, token):
        call = driver.rpc.call
        balance_call = {"to": token, "data": data(balance_of_calldata(BOB.address))}
        assert int(await call("eth_call", balance_call, "latest"), 16) == 12
        assert int(await call("eth_call", balance_call, "0x1"), 16) == 0
        first = (await call("eth_getBlockByNumber", "0x1", False))["hash"]
        assert int(await call("eth_call", balance_call, {"blockHash": first}), 16) == 0
        answer = assemble("42 push0 mstore 32 push0 return")
        assert int(await call("eth_call", balance_call, "latest", {token: {"code": data(answer)}}), 16) == 42
        broke = {"from": data(BOB.address), "to": token, "data": data(erc20.transfer_calldata(ALICE.address, 13))}
        for method in ("eth_call", "eth_estimateGas"):
            with pytest.raises(RpcRejected, match="execution reverted") as rejected:
                await call(method, broke)
            assert rejected.value.code == 3 and rejected.value.data == "0x"
        fine = {**broke, "data": data(erc20.transfer_calldata(ALICE.address, 1))}
        assert 21_000 < int(await call("eth_estimateGas", fine), 16) < 90_000
        assert await call("eth_getStorageAt", token, "0x0", "latest") == data(bytes(32))
        with pytest.raises(RpcRejected, match="header not found"):
            await call("eth_call", balance_call, "0x99")


async def test_proofs_and_access_lists(tmp_path: Path) -> None:
    async with chain_with_token(tmp_path) as (component, driver, token):
        call = driver.rpc.call
        transfer = {"from": data(ALICE.address), "to": token, "data": data(erc20.transfer_calldata(BOB.address, 1))}
        result = await call("eth_createAccessList", transfer, "latest")
        (entry,) = result["accessList"]
        assert entry["address"] == token.lower() and len(entry["storageKeys"]) == 2
        listed = {**transfer, "accessList": result["accessList"]}
        assert int(await call("eth_estimateGas", listed), 16) == int(result["gasUsed"], 16)
        keys = [*entry["storageKeys"], "0x7"]
        proof = await call("eth_getProof", token, keys, "latest")
        assert [found["key"] for found in proof["storageProof"]] == keys
        values = [int(found["value"], 16) for found in proof["storageProof"]]
        assert 12 in values and values[2] == 0  # Bob's, and an empty slot
        root = (await call("eth_getBlockByNumber", "latest", False))["stateRoot"]
        assert data(keccak256(to_bytes(proof["accountProof"][0]))) == root
        await asyncio.to_thread(web3_proof, component.client.rpc_server.url, token, proof["storageHash"])
        failing = {"to": token, "data": data(erc20.transfer_calldata(BOB.address, 1))}  # no sender, so no token balance
        assert (await call("eth_createAccessList", failing, "latest"))["error"] == "execution reverted"
        with pytest.raises(RpcRejected, match="too many storage keys"):
            await call("eth_getProof", token, ["0x1"] * 1_025, "latest")
        with pytest.raises(RpcRejected, match="expected an array"):
            await call("eth_getProof", token, "0x1", "latest")
        await driver.send(signed(3, to=BOB.address, value=1))
        inspected = await call("txpool_inspect")
        (text,) = inspected["pending"][data(ALICE.address)].values()
        assert text.startswith(f"{data(BOB.address)}: 1 wei + ") and inspected["queued"] == {}


def web3_proof(url: str, token: str, storage_hash: str) -> None:
    found = Web3(Web3.HTTPProvider(url)).eth.get_proof(Web3.to_checksum_address(token), [0], "latest")
    assert data(found["storageHash"]) == storage_hash


async def test_call_accepts_block_overrides(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        code = assemble("number push0 mstore timestamp 32 mstore coinbase 64 mstore 96 push0 return")
        contract = data(b"\x44" * 20)
        block_overrides = {"number": "0x1234", "time": hex(2**33), "feeRecipient": data(BOB.address)}
        answer = await driver.rpc.call(
            "eth_call", {"to": contract}, "latest", {contract: {"code": data(code)}}, block_overrides
        )
        assert to_bytes(answer) == b"".join(n.to_bytes(32, "big") for n in (0x1234, 2**33)) + bytes(12) + BOB.address
        with pytest.raises(RpcRejected, match="withdrawals is not supported"):
            await driver.rpc.call("eth_call", {"to": contract}, "latest", None, {"withdrawals": []})


async def test_infinite_call_is_aborted(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        forever = assemble("again: @again jump")
        target = data(b"\x99" * 20)
        for method in ("eth_call", "eth_estimateGas"):
            with pytest.raises(RpcRejected, match=r"execution aborted|out of gas|gas required exceeds"):
                await driver.rpc.call(
                    method, {"to": target, "gas": "0xffffffffff"}, "latest", {target: {"code": data(forever)}}
                )


async def test_logs_by_range_topic_and_hash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with chain_with_token(tmp_path) as (_, driver, _token):
        call = driver.rpc.call
        everything = await call("eth_getLogs", {"fromBlock": "earliest", "toBlock": "latest"})
        assert [int(log["data"], 16) for log in everything] == [5, 7]
        block = await call("eth_getBlockByNumber", "0x2", False)
        assert await call("eth_getLogs", {"blockHash": block["hash"]}) == everything
        to_bob = data(BOB.address.rjust(32, b"\0"))
        assert await call("eth_getLogs", {"fromBlock": "0x0", "topics": [TRANSFER_TOPIC, None, to_bob]}) == everything
        assert await call("eth_getLogs", {"fromBlock": "0x0", "topics": [to_bob]}) == []
        assert await call("eth_getLogs", {"fromBlock": "0x3"}) == [] and await call("eth_getLogs", {}) == []
        receipts = await call("eth_getBlockReceipts", "0x2")
        assert [log for receipt in receipts for log in receipt["logs"]] == everything
        for wanted, text in [
            ({"fromBlock": "0x2", "toBlock": "0x1"}, "invalid block range"),
            ({"fromBlock": "0x0", "toBlock": "0xfffff"}, "beyond current head"),
            ({"blockHash": data(bytes(32))}, "unknown block"),
        ]:
            with pytest.raises(RpcRejected, match=text):
                await call("eth_getLogs", wanted)
        monkeypatch.setattr("flashblocks.actors.execution.rpc.reads.LOGS_S_MAX", 0.0)
        with pytest.raises(RpcRejected, match=r"query timeout exceeded.* should work: \[0x0, 0x0\]"):
            await call("eth_getLogs", {"fromBlock": "0x0"})


async def test_eip7702_transaction_is_served_with_its_authorizations(tmp_path: Path) -> None:

    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        authorization = sign_authorization(BOB.private_key, 901, b"\x55" * 20, 0)
        raw = signed(0, to=BOB.address, gas_limit=100_000, authorization_list=[authorization], kind=SET_CODE_TYPE)
        (sent,) = await driver.send(raw)
        await driver.build_block()
        shown = await driver.rpc.call("eth_getTransactionByHash", sent)
        assert shown["type"] == "0x4" and shown["authorizationList"][0]["address"] == data(b"\x55" * 20)
        assert await driver.rpc.call("eth_getCode", data(BOB.address)) == "0xef0100" + "55" * 20
        assert decode_transaction(raw).hash == to_bytes(sent)
