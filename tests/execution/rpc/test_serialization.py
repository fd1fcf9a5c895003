"""JSON-RPC serialization includes every field that a client needs to recompute block and transaction hashes."""

from typing import Any

import msgspec
import pytest

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.receipt import Log, Receipt
from flashblocks.execution.primitives.transaction import decode_transaction, encode_deposit
from flashblocks.execution.rpc.arguments import LogFilter
from flashblocks.execution.rpc.serialization import block_json, header_json, logs_json, receipts_json, transaction_json
from flashblocks.wire.base_time import encode_base_time
from flashblocks.wire.hexadecimal import to_bytes, to_int

HEADER = load_genesis(default_genesis())[1].header
QUANTITIES = {
    "number": "number",
    "difficulty": "difficulty",
    "gasLimit": "gas_limit",
    "gasUsed": "gas_used",
    "timestamp": "timestamp",
    "baseFeePerGas": "base_fee_per_gas",
    "blobGasUsed": "blob_gas_used",
    "excessBlobGas": "excess_blob_gas",
}
DATA = {
    "parentHash": "parent_hash",
    "nonce": "nonce",
    "mixHash": "prev_randao",
    "sha3Uncles": "uncles_hash",
    "logsBloom": "logs_bloom",
    "transactionsRoot": "transactions_root",
    "stateRoot": "state_root",
    "receiptsRoot": "receipts_root",
    "miner": "fee_recipient",
    "extraData": "extra_data",
    "withdrawalsRoot": "withdrawals_root",
    "parentBeaconBlockRoot": "parent_beacon_root",
    "requestsHash": "requests_hash",
}


class OpenBlock(ChainBlock):
    hash = bytes(32)


def chain_block_arguments(sealed: Any) -> tuple[Any, ...]:
    return sealed.header, tuple(decode_transaction(raw) for raw in sealed.transactions), sealed.receipts, sealed.state


def test_a_header_can_be_hashed_again_from_its_json(block_factory: Any) -> None:
    sealed = block_factory.seal(block_factory.block.header, block_factory.state, [block_factory.transfer(0, 0)])
    serialized = block_json(ChainBlock(*chain_block_arguments(sealed)), full=False)
    fields: dict[str, Any] = {attribute: to_int(serialized[json_name]) for json_name, attribute in QUANTITIES.items()}
    fields |= {attribute: to_bytes(serialized[json_name]) for json_name, attribute in DATA.items()}
    assert Header(**fields).hash == sealed.header.hash == to_bytes(serialized["hash"])


def test_header_omits_requests_hash_before_isthmus(block_factory: Any) -> None:
    old = msgspec.structs.replace(block_factory.block.header, requests_hash=None)
    assert "requestsHash" not in header_json(old)


def test_an_open_block_has_a_hash_of_zeros(block_factory: Any) -> None:
    sealed = block_factory.seal(block_factory.block.header, block_factory.state, [block_factory.transfer(0, 0)])
    open_block = OpenBlock(*chain_block_arguments(sealed))
    serialized = block_json(open_block, full=True)
    zero = "0x" + "00" * 32
    assert serialized["hash"] == zero and {tx["blockHash"] for tx in serialized["transactions"]} == {zero}
    receipts = receipts_json(open_block)
    assert {receipt["blockHash"] for receipt in receipts} == {zero}


def test_deposit_includes_mint_only_when_nonzero() -> None:
    def deposit(mint: int) -> Any:
        raw = encode_deposit(
            source_hash=b"\1" * 32, sender=b"\2" * 20, to=None, mint=mint, value=3, gas_limit=4, data=b"\5"
        )
        return transaction_json(decode_transaction(raw))

    assert deposit(7)["mint"] == "0x7" and "mint" not in deposit(0)
    assert deposit(7)["sourceHash"] == "0x" + "01" * 32 and deposit(7)["to"] is None
    assert deposit(0)["blockHash"] is None and "isSystemTx" not in deposit(0)


def test_gas_price_is_fee_cap_when_pending_and_effective_price_when_included(block_factory: Any) -> None:
    tx = decode_transaction(block_factory.transfer(0, 0, tip=5))
    assert to_int(transaction_json(tx)["gasPrice"]) == tx.max_fee_per_gas
    included = transaction_json(tx, block_hash=bytes(32), number=1, index=2, base_fee=100)
    assert (included["gasPrice"], included["transactionIndex"]) == (hex(105), "0x2")


@pytest.mark.parametrize(
    ("timestamp", "part_ms", "time_ms"), [(42, 200, "0xa4d8"), (3, 200, "0xc80"), (42, 0, "0xa410")]
)
def test_denim_block_reports_timestamp_ms(timestamp: int, part_ms: int, time_ms: str) -> None:
    log = Log(bytes(20), (), b"")
    deposits = tuple(decode_transaction(encode_base_time(7, part_ms)) for _ in range(2))
    receipt = Receipt(
        type=0x7E,
        status=1,
        cumulative_gas_used=1,
        gas_used=1,
        logs=(log,),
        bloom=b"\xff" * 256,
        tx_hash=deposits[0].hash,
    )
    header = msgspec.structs.replace(HEADER, timestamp=timestamp, logs_bloom=b"\xff" * 256)
    block = ChainBlock(header, deposits, (receipt, receipt), None)
    serialized = block_json(block, full=True)
    assert (serialized["timestamp"], serialized["timestampMs"]) == (hex(timestamp), time_ms)
    assert [each["blockTimestampMs"] for each in serialized["transactions"]] == [time_ms, time_ms]
    receipts = receipts_json(block)
    assert [each["logs"][0]["blockTimestampMs"] for each in receipts] == [time_ms, time_ms]
    assert not any("imestampMs" in name for name in receipts[0])
    assert logs_json(block, LogFilter())[0]["blockTimestampMs"] == time_ms


def test_block_before_denim_omits_timestamp_ms() -> None:
    assert "timestampMs" not in header_json(HEADER)
    assert "timestampMs" not in block_json(ChainBlock(HEADER, (), (), None), full=False)
