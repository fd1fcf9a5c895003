"""JSON codec for the public flashblock stream, byte-compatible with op-rbuilder.

All values are hex strings except `index` and `metadata.block_number`. `base` and `blob_gas_used` are omitted when
absent, never null.
"""

from collections.abc import Container, Mapping
from typing import Any

import orjson

from flashblocks.wire.dialects import FlashblockPosition, format_position
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockLog,
    FlashblockMetadata,
    FlashblockReceipt,
    validate_shape,
)
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int, to_object

DEPOSIT_TYPE = 0x7E
RECEIPT_TYPES_BY_TAG = {"Legacy": 0, "Eip2930": 1, "Eip1559": 2, "Eip7702": 4, "Deposit": DEPOSIT_TYPE}


def encode_json(flashblock: Flashblock, traceparent: str = "", previous: FlashblockPosition | None = None) -> bytes:
    """Encode a flashblock as compact JSON. Maps are sorted by key, so equal flashblocks give equal bytes.

    Args:
        flashblock: The flashblock to encode.
        traceparent: W3C trace context for the metadata (our extension). Omitted if empty.
        previous: Position of the preceding flashblock, as in Base's stream. Omitted if None.
    """
    base = flashblock.base
    diff = flashblock.diff
    metadata = flashblock.metadata
    obj: dict[str, Any] = {"payload_id": data(flashblock.payload_id), "index": flashblock.index}
    if base is not None:
        obj["base"] = {
            "parent_beacon_block_root": data(base.parent_beacon_block_root),
            "parent_hash": data(base.parent_hash),
            "fee_recipient": data(base.fee_recipient),
            "prev_randao": data(base.prev_randao),
            "block_number": quantity(base.block_number),
            "gas_limit": quantity(base.gas_limit),
            "timestamp": quantity(base.timestamp),
            "extra_data": data(base.extra_data),
            "base_fee_per_gas": quantity(base.base_fee_per_gas),
        }
    obj["diff"] = {
        "state_root": data(diff.state_root),
        "receipts_root": data(diff.receipts_root),
        "logs_bloom": data(diff.logs_bloom),
        "gas_used": quantity(diff.gas_used),
        "block_hash": data(diff.block_hash),
        "transactions": [data(transaction) for transaction in diff.transactions],
        "withdrawals": [],
        "withdrawals_root": data(diff.withdrawals_root),
    }
    if diff.blob_gas_used is not None:
        obj["diff"]["blob_gas_used"] = quantity(diff.blob_gas_used)
    if diff.post_exec_tx is not None:
        obj["diff"]["post_exec_tx"] = data(diff.post_exec_tx)
    obj["metadata"] = {
        "block_number": metadata.block_number,
        "new_account_balances": {data(a): quantity(v) for a, v in sorted(metadata.new_account_balances.items())},
        "receipts": {data(tx_hash): _receipt_json(receipt) for tx_hash, receipt in sorted(metadata.receipts.items())},
    }
    if previous is not None:
        obj["metadata"]["prev_flashblock_id"] = format_position(previous)
    if traceparent:
        obj["metadata"]["traceparent"] = traceparent
    return orjson.dumps(obj)


def decode_json(text: bytes | str, omitted_receipts: Container[bytes] = ()) -> Flashblock:
    """Decode a flashblock from JSON. Raises WireError if it is invalid.

    Besides the current format, this accepts externally tagged receipts, metadata with only the block number, unknown
    keys, zero hashes (see `dialects`) and a missing blob_gas_used. Receipts keep their order in the text, which may
    differ from the transaction order. Those of the transaction hashes in `omitted_receipts` are not decoded.
    """
    try:
        obj = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise WireError(f"flashblock: not JSON: {error}") from None
    top = to_object(obj, "flashblock")
    index = top.get("index")
    if not isinstance(index, int) or isinstance(index, bool):
        raise WireError("flashblock index: expected a JSON integer")
    flashblock = Flashblock(
        to_bytes(top.get("payload_id"), 8, "payload_id"),
        index,
        None if top.get("base") is None else _parse_base(to_object(top["base"], "base")),
        _parse_diff(to_object(top.get("diff"), "diff")),
        _parse_metadata(to_object(top.get("metadata"), "metadata"), omitted_receipts),
    )
    validate_shape(flashblock)
    return flashblock


def _parse_base(obj: Mapping[str, Any]) -> FlashblockBase:
    return FlashblockBase(
        to_bytes(obj.get("parent_beacon_block_root"), 32, "parent_beacon_block_root"),
        to_bytes(obj.get("parent_hash"), 32, "parent_hash"),
        to_bytes(obj.get("fee_recipient"), 20, "fee_recipient"),
        to_bytes(obj.get("prev_randao"), 32, "prev_randao"),
        to_int(obj.get("block_number"), "block_number", 64),
        to_int(obj.get("gas_limit"), "gas_limit", 64),
        to_int(obj.get("timestamp"), "timestamp", 64),
        to_bytes(obj.get("extra_data"), None, "extra_data"),
        to_int(obj.get("base_fee_per_gas"), "base_fee_per_gas"),
    )


def _parse_diff(obj: Mapping[str, Any]) -> FlashblockDiff:
    if obj.get("withdrawals"):
        raise WireError("diff withdrawals: must be empty on an OP chain")
    transactions = obj.get("transactions")
    if not isinstance(transactions, list):
        raise WireError("diff transactions: expected an array")
    blob_gas_used = obj.get("blob_gas_used")
    post_exec_tx = obj.get("post_exec_tx")
    return FlashblockDiff(
        to_bytes(obj.get("state_root"), 32, "state_root"),
        to_bytes(obj.get("receipts_root"), 32, "receipts_root"),
        to_bytes(obj.get("logs_bloom"), 256, "logs_bloom"),
        to_int(obj.get("gas_used"), "gas_used", 64),
        to_bytes(obj.get("block_hash"), 32, "block_hash"),
        tuple([to_bytes(transaction, None, "transactions") for transaction in transactions]),
        to_bytes(obj.get("withdrawals_root", "0x" + "00" * 32), 32, "withdrawals_root"),
        None if blob_gas_used is None else to_int(blob_gas_used, "blob_gas_used", 64),
        None if post_exec_tx is None else to_bytes(post_exec_tx, None, "post_exec_tx"),
    )


def _parse_metadata(obj: Mapping[str, Any], omitted_receipts: Container[bytes]) -> FlashblockMetadata:
    number = obj.get("block_number")
    if not isinstance(number, int) or isinstance(number, bool) or number < 0:
        raise WireError("metadata block_number: expected a JSON integer")
    balances = to_object(obj.get("new_account_balances") or {}, "new_account_balances")
    receipts = to_object(obj.get("receipts") or {}, "receipts")
    return FlashblockMetadata(
        number,
        {to_bytes(a, 20, "new_account_balances"): to_int(v, "new_account_balances") for a, v in balances.items()},
        {
            tx_hash: parse_receipt(to_object(receipt, "receipt"))
            for key, receipt in receipts.items()
            if (tx_hash := to_bytes(key, 32, "receipts")) not in omitted_receipts
        },
    )


def _receipt_json(receipt: FlashblockReceipt) -> dict[str, Any]:
    obj: dict[str, Any] = {
        "type": quantity(receipt.type),
        "status": quantity(receipt.status),
        "cumulativeGasUsed": quantity(receipt.cumulative_gas_used),
        "logs": [
            {"address": data(log.address), "topics": [data(topic) for topic in log.topics], "data": data(log.data)}
            for log in receipt.logs
        ],
    }
    if receipt.deposit_nonce is not None:
        obj["depositNonce"] = quantity(receipt.deposit_nonce)
    if receipt.deposit_receipt_version is not None:
        obj["depositReceiptVersion"] = quantity(receipt.deposit_receipt_version)
    return obj


def parse_receipt(obj: Mapping[str, Any]) -> FlashblockReceipt:
    """Decode a receipt of the stream, or the same fields of one from JSON-RPC. Raises WireError if it is invalid."""
    kind = obj.get("type")
    if kind is None and len(obj) == 1:  # the legacy, externally tagged format: {"Eip1559": {…}}
        tag, inner = next(iter(obj.items()))
        if tag not in RECEIPT_TYPES_BY_TAG:
            raise WireError(f"receipt: unknown type {tag!r}")
        obj = to_object(inner, "receipt")
        kind = RECEIPT_TYPES_BY_TAG[tag]
    logs = obj.get("logs", [])
    if not isinstance(logs, list):
        raise WireError("receipt logs: expected an array")
    nonce = obj.get("depositNonce")
    version = obj.get("depositReceiptVersion")
    return FlashblockReceipt(
        to_int(kind, "receipt type", 64),
        to_int(obj.get("status"), "receipt status", 64),
        to_int(obj.get("cumulativeGasUsed"), "cumulativeGasUsed", 64),
        tuple([_parse_log(to_object(log, "log")) for log in logs]),
        None if nonce is None else to_int(nonce, "depositNonce", 64),
        None if version is None else to_int(version, "depositReceiptVersion", 64),
    )


def _parse_log(obj: Mapping[str, Any]) -> FlashblockLog:
    topics = obj.get("topics")
    if not isinstance(topics, list) or len(topics) > 4:
        raise WireError("log topics: expected an array of at most four")
    return FlashblockLog(
        to_bytes(obj.get("address"), 20, "log address"),
        tuple([to_bytes(topic, 32, "log topic") for topic in topics]),
        to_bytes(obj.get("data", "0x"), None, "log data"),
    )
