"""The Engine API of one client while its chain goes from Holocene over Isthmus and Jovian to Karst."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.actors.execution.execution_driver import Driver, running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.transactions import encode_post_exec

START_S = 1_735_689_600
ISTHMUS_S = START_S + 4
JOVIAN_S = START_S + 8
KARST_S = START_S + 14
MIN_BASE_FEE_WEI = 3_000_000


class PreIsthmusForge(BlockFactory):
    """A chain on which Isthmus, Jovian and Karst activate after genesis."""

    def __init__(self) -> None:
        self.genesis = default_genesis(timestamp=START_S, jovian_time=JOVIAN_S, karst_time=KARST_S)
        self.genesis["config"]["isthmusTime"] = self.genesis["config"]["pragueTime"] = ISTHMUS_S
        self.spec, self.block, self.state = load_genesis(self.genesis)

    def attributes_at(self, number: int, timestamp: int, **fields: Any) -> PayloadAttributes:
        attributes = super().attributes_at(number, timestamp, **fields)
        minimum = MIN_BASE_FEE_WEI if timestamp >= JOVIAN_S else None
        return msgspec.structs.replace(attributes, min_base_fee=minimum, no_tx_pool=timestamp in (JOVIAN_S, KARST_S))


async def assert_rejected(driver: Driver, code: int, method: str, *arguments: Any) -> None:
    with pytest.raises(RpcRejected) as error:
        await driver.engine.call(method, *arguments)
    assert error.value.code == code


async def next_block(driver: Driver, isthmus: bool, karst: bool = False) -> dict[str, Any]:
    """Build one block with its fork's Engine API methods, and check that the other versions are rejected."""
    version_in_force, other = ("V4", "V3") if isthmus else ("V3", "V4")
    head, attributes = await driver.next_attributes()
    started = await driver.forkchoice_updated(head, attributes)
    get_payload_version = "V5" if karst else version_in_force
    for version in {"V1", "V2", "V3", "V4", "V5"} - {get_payload_version}:
        await assert_rejected(driver, -38005, f"engine_getPayload{version}", started["payloadId"])
    response = await driver.engine.call(f"engine_getPayload{get_payload_version}", started["payloadId"])
    payload = response["executionPayload"]
    assert ("withdrawalsRoot" in payload) == ("executionRequests" in response) == isthmus
    requests: dict[str, list[Any]] = {"V3": [], "V4": [[]]}
    root = response["parentBeaconBlockRoot"]
    await assert_rejected(driver, -38005, f"engine_newPayload{other}", payload, [], root, *requests[other])
    for method in (
        "engine_newPayloadV1",
        "engine_newPayloadV2",
        "engine_forkchoiceUpdatedV1",
        "engine_forkchoiceUpdatedV2",
    ):
        await assert_rejected(driver, -38005, method, payload)
    status = await driver.engine.call(
        f"engine_newPayload{version_in_force}", payload, [], root, *requests[version_in_force]
    )
    assert status["status"] == "VALID"
    await driver.forkchoice_updated(to_bytes(payload["blockHash"], 32))
    return payload  # type: ignore[no-any-return]


async def test_every_fork_has_its_methods_and_fields(tmp_path: Path) -> None:
    forge = PreIsthmusForge()
    async with running_fallback_el(tmp_path, forge, data_dir=str(tmp_path / "data")) as (_, driver):
        payloads = []
        for number in range(1, 7):
            await driver.send(forge.transfer(0, number - 1))
            payloads.append(await next_block(driver, isthmus=number >= 2))
        assert [len(to_bytes(payload["extraData"])) for payload in payloads] == [9] * 3 + [17] * 3
        # The transfer sent before Jovian's first block waits for the one after it.
        assert [len(payload["transactions"]) for payload in payloads] == [2, 2, 2, 1, 3, 2]
        assert int(payloads[4]["baseFeePerGas"], 16) == int(payloads[5]["baseFeePerGas"], 16) == MIN_BASE_FEE_WEI
        assert [int(payload["blobGasUsed"], 16) for payload in payloads] == [0, 0, 0, 0, 80_000, 40_000]
        block = await driver.rpc.call("eth_getBlockByNumber", "0x6", False)
        assert block["blobGasUsed"] == data(b"\x9c\x40") == payloads[5]["blobGasUsed"]
    async with running_fallback_el(tmp_path, forge, data_dir=str(tmp_path / "data")) as (_, driver):
        assert (await driver.head())["hash"] == payloads[-1]["blockHash"]


async def test_karst_uses_get_payload_v5_and_drops_transactions_above_its_gas_cap(tmp_path: Path) -> None:
    forge = PreIsthmusForge()
    greedy = sign_transaction(
        TEST_ACCOUNTS[1].private_key,
        chain_id=901,
        nonce=0,
        to=bytes(20),
        gas_limit=(1 << 24) + 1,
        max_fee_per_gas=10**9,
    )
    async with running_fallback_el(tmp_path, forge) as (_, driver):
        for number in range(1, 9):
            if number == 7:
                await driver.send(greedy)
            payload = await next_block(driver, isthmus=number >= 2, karst=number >= 7)
            assert len(payload["transactions"]) == 1
        assert (await driver.rpc.call("eth_config"))["current"]["activationTime"] == KARST_S
        with pytest.raises(RpcRejected, match="transaction dropped: transaction gas limit too high"):
            await driver.send(greedy)


async def test_block_value_is_the_sum_of_priority_fees(tmp_path: Path) -> None:
    forge = BlockFactory()
    async with running_fallback_el(tmp_path, forge) as (_, driver):
        await driver.send(forge.transfer(0, 0, tip=3_000_000), forge.transfer(1, 0, tip=5_000_000))
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        response = await driver.engine.call("engine_getPayloadV4", started["payloadId"])
        assert int(response["blockValue"], 16) == 21_000 * 8_000_000


async def test_attributes_must_match_the_fork_of_the_block(tmp_path: Path) -> None:
    forge = PreIsthmusForge()
    async with running_fallback_el(tmp_path, forge) as (_, driver):
        for number in range(1, 6):
            head, attributes = await driver.next_attributes()
            wrong = msgspec.structs.replace(
                attributes, min_base_fee=1 if attributes.min_base_fee is None else None
            ).to_json()
            state = {
                "headBlockHash": data(head),
                "safeBlockHash": data(bytes(32)),
                "finalizedBlockHash": data(bytes(32)),
            }
            await assert_rejected(driver, -38003, "engine_forkchoiceUpdatedV3", state, wrong)
            await next_block(driver, isthmus=number >= 2)


async def test_lagoon_block_with_refunds_is_imported_served_traced_and_persisted(tmp_path: Path) -> None:
    forge = BlockFactory(default_genesis(jovian_time=0, karst_time=0, lagoon_time=0))
    attributes = msgspec.structs.replace(forge.attributes(forge.block.header), min_base_fee=0)
    working = OpenBlock.start(forge.spec, forge.block.header, forge.state, attributes)
    working.expect_refunds({1: 1_000})
    for raw in (*attributes.transactions, forge.transfer(0, 0), encode_post_exec(1, {1: 1_000})):
        working.append(raw)
    envelope = envelope_from_block(working.assemble().block)
    async with running_fallback_el(tmp_path, forge, data_dir=str(tmp_path / "data")) as (_, driver):
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        await driver.forkchoice_updated(envelope.payload.block_hash)
        traces = await driver.rpc.call("debug_traceBlockByNumber", "0x1", {"tracer": "callTracer"})
        assert [trace["result"]["gasUsed"] for trace in traces[1:]] == ["0x4e20", "0x0"]
        receipts = await driver.rpc.call("eth_getBlockReceipts", "0x1")
        with pytest.raises(RpcRejected, match="not supported"):
            await driver.send(envelope.payload.transactions[-1])
    assert [(each["gasUsed"], each.get("opGasRefund")) for each in receipts[1:]] == [("0x4e20", "0x3e8"), ("0x0", None)]
    async with running_fallback_el(tmp_path, forge, data_dir=str(tmp_path / "data")) as (_, driver):
        assert await driver.rpc.call("eth_getBlockReceipts", "0x1") == receipts
        shown = await driver.rpc.call("eth_getTransactionByHash", receipts[2]["transactionHash"])
        assert (shown["type"], "nonce" in shown) == ("0x7d", False)
