"""Serialize blocks, transactions, receipts and logs for Ethereum JSON-RPC, with op-geth's extra fields.

Values become hex only here. Both the execution client and the Flashblocks-aware RPC node use these functions. As on
deployed Flashblocks nodes, an open block has its final number and an all-zero hash: its real hash changes with every
flashblock, and clients must not expect to look it up later.
"""

from collections.abc import Iterator
from typing import Any, Protocol

from flashblocks.execution.chain.block import HASH_BYTES, BlockSummary
from flashblocks.execution.primitives.header import EMPTY_UNCLES_HASH, Block, Header
from flashblocks.execution.primitives.post_exec import POST_EXEC_TYPE
from flashblocks.execution.primitives.receipt import Log, LogTotals, Receipt
from flashblocks.execution.primitives.rlp import decode_list
from flashblocks.execution.primitives.transaction import (
    LEGACY_TYPE,
    SET_CODE_TYPE,
    AccessList,
    Authorization,
    Transaction,
)
from flashblocks.execution.rpc.arguments import LogFilter
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.sizes import LOG_JSON_BYTES_MAX, LOG_JSON_BYTES_MIN

Json = dict[str, Any]

HASH_JSON_BYTES = 69
TRANSACTION_JSON_BYTES = 600  # about, besides its encoding in hex
RECEIPT_JSON_BYTES = 1400  # about, without logs


class RpcBlock(Protocol):
    """A block to serialize: sealed, or open with an all-zero `hash`. `state` is None once it has been pruned."""

    @property
    def hash(self) -> bytes:
        """The block hash, or all zeros while the block is open."""

    @property
    def number(self) -> int:
        """The block number."""

    @property
    def header(self) -> Header:
        """The header. For an open block, the header of the flashblocks so far."""

    @property
    def transactions(self) -> tuple[Transaction, ...]:
        """The transactions, in block order."""

    @property
    def receipts(self) -> tuple[Receipt, ...]:
        """One receipt per transaction."""

    @property
    def transaction_count(self) -> int:
        """The number of transactions."""

    @property
    def log_counts(self) -> list[int]:
        """The number of logs of each transaction."""

    @property
    def log_totals(self) -> LogTotals:
        """The number and approximate size of the logs, available without decoding them."""

    @property
    def listing(self) -> BlockSummary:
        """Transaction hashes, size and milliseconds, available without loading the transactions."""

    @property
    def state(self) -> WorldState | None:
        """The state after the block."""

    def body_slice(self, first: int, end: int | None) -> tuple[tuple[Transaction, ...], tuple[Receipt, ...]]:
        """Return the transactions and receipts from `first` to `end` (exclusive), perhaps without decoding others."""


def block_time_ms(block: RpcBlock) -> int | None:
    """Return a Denim block's timestamp in Unix milliseconds, or None for a block without milliseconds."""
    return _time_ms(block.header, read_millis_part([tx.raw for tx in block.body_slice(0, 2)[0]]))


def _time_ms(header: Header, part_ms: int | None) -> int | None:
    return None if part_ms is None else header.timestamp * 1000 + part_ms


def _timestamp_fields(timestamp: int, time_ms: int | None) -> Json:
    """Return the block timestamp fields of a transaction or log object."""
    timestamps: Json = {"blockTimestamp": quantity(timestamp)}
    return timestamps if time_ms is None else timestamps | {"blockTimestampMs": quantity(time_ms)}


def header_json(header: Header, block_hash: bytes | None = None, time_ms: int | None = None) -> Json:
    """Serialize a header as eth_subscribe("newHeads") sends it.

    `block_hash` overrides the computed hash (all zeros for the pending block). `time_ms` is a Denim block's timestamp
    in Unix milliseconds.
    """
    obj: Json = {
        "number": quantity(header.number),
        "hash": data(header.hash if block_hash is None else block_hash),
        "parentHash": data(header.parent_hash),
        "nonce": data(header.nonce),
        "mixHash": data(header.prev_randao),
        "sha3Uncles": data(EMPTY_UNCLES_HASH),
        "logsBloom": data(header.logs_bloom),
        "transactionsRoot": data(header.transactions_root),
        "stateRoot": data(header.state_root),
        "receiptsRoot": data(header.receipts_root),
        "miner": data(header.fee_recipient),
        "difficulty": quantity(header.difficulty),
        "extraData": data(header.extra_data),
        "gasLimit": quantity(header.gas_limit),
        "gasUsed": quantity(header.gas_used),
        "timestamp": quantity(header.timestamp),
        "baseFeePerGas": quantity(header.base_fee_per_gas),
        "withdrawalsRoot": data(header.withdrawals_root),
        "blobGasUsed": quantity(header.blob_gas_used),
        "excessBlobGas": quantity(header.excess_blob_gas),
        "parentBeaconBlockRoot": data(header.parent_beacon_root),
    }
    if header.requests_hash is not None:
        obj["requestsHash"] = data(header.requests_hash)
    if time_ms is not None:
        obj["timestampMs"] = quantity(time_ms)
    return obj


def block_json(block: RpcBlock, *, full: bool) -> Json:
    """Serialize a block with transaction hashes or, if `full`, with transaction objects."""
    hashes, size_bytes, part_ms = block.listing
    listed: list[Any] = []
    if full:
        time_ms = _time_ms(block.header, part_ms)
        pairs = enumerate(zip(*block.body_slice(0, None), strict=True))
        listed = [_included_json(block, index, tx, receipt, time_ms) for index, (tx, receipt) in pairs]
    elif hashes:
        listed = ("0x" + hashes.hex(" ", HASH_BYTES).replace(" ", " 0x")).split()
    return {
        **header_json(block.header, block.hash, _time_ms(block.header, part_ms)),
        "size": quantity(size_bytes),
        "transactions": listed,
        "uncles": [],
        "withdrawals": [],
    }


def block_json_bytes(block: RpcBlock, *, full: bool) -> int:
    """Return the approximate size of `block_json` as JSON."""
    if full:
        return block.transaction_count * TRANSACTION_JSON_BYTES + 2 * block.listing.size_bytes
    return block.transaction_count * HASH_JSON_BYTES


def raw_block(block: RpcBlock) -> bytes:
    """Return the block's RLP encoding."""
    return Block(block.header, tuple(tx.raw for tx in block.transactions)).rlp()


def included_transaction_json(block: RpcBlock, index: int) -> Json:
    """Serialize a block's transaction at `index`. In an open block the block hash is zeros, as in the receipt."""
    (tx,), (receipt,) = block.body_slice(index, index + 1)
    return _included_json(block, index, tx, receipt, block_time_ms(block))


def _included_json(block: RpcBlock, index: int, tx: Transaction, receipt: Receipt, time_ms: int | None) -> Json:
    return transaction_json(
        tx,
        receipt,
        block_hash=block.hash,
        number=block.number,
        index=index,
        base_fee=block.header.base_fee_per_gas,
        timestamp=block.header.timestamp,
        time_ms=time_ms,
    )


_POST_EXEC_FIELDS = {
    "blockHash", "blockNumber", "blockTimestamp", "blockTimestampMs", "transactionIndex", "hash", "type", "from", "gas",
    "value", "input",
}  # fmt: skip


def transaction_json(
    tx: Transaction,
    receipt: Receipt | None = None,
    *,
    block_hash: bytes | None = None,
    number: int | None = None,
    index: int | None = None,
    base_fee: int | None = None,
    timestamp: int | None = None,
    time_ms: int | None = None,
) -> Json:
    """Serialize a transaction in a block or, if only `tx` is given, a pending one from the pool."""
    included = number is not None and base_fee is not None
    price = tx.effective_gas_price(base_fee) if included and base_fee is not None else tx.max_fee_per_gas
    obj: Json = {
        "blockHash": None if block_hash is None else data(block_hash),
        "blockNumber": None if number is None else quantity(number),
        **({"blockTimestamp": None} if timestamp is None else _timestamp_fields(timestamp, time_ms)),
        "transactionIndex": None if index is None else quantity(index),
        "hash": data(tx.hash),
        "type": quantity(tx.type),
        "nonce": quantity(tx.nonce),
        "from": data(tx.sender),
        "to": None if tx.to is None else data(tx.to),
        "value": quantity(tx.value),
        "gas": quantity(tx.gas_limit),
        "gasPrice": quantity(price),
        "input": data(tx.data),
    }
    if tx.type == POST_EXEC_TYPE:  # omit the fields that a post-exec transaction lacks
        return {name: value for name, value in obj.items() if name in _POST_EXEC_FIELDS}
    if tx.is_deposit:
        _add_deposit_fields(obj, tx, receipt)
    else:
        _add_signed_fields(obj, tx)
    return obj


def _add_deposit_fields(obj: Json, tx: Transaction, receipt: Receipt | None) -> None:
    obj |= {"gasPrice": "0x0", "sourceHash": data(tx.source_hash)}
    if tx.is_system:  # as in op-geth: never set since Regolith; op-alloy's parser needs it absent or a quantity
        obj["isSystemTx"] = True
    obj |= {"v": "0x0", "r": "0x0", "s": "0x0"}
    if tx.mint:
        obj["mint"] = quantity(tx.mint)
    if receipt is not None and receipt.deposit_nonce is not None:
        obj["nonce"] = quantity(receipt.deposit_nonce)
        obj["depositReceiptVersion"] = quantity(receipt.deposit_receipt_version or 0)


def _add_signed_fields(obj: Json, tx: Transaction) -> None:
    fields = decode_list(tx.raw if tx.type == LEGACY_TYPE else tx.raw[1:])
    v, r, s = (int.from_bytes(item, "big") for item in fields[-3:] if isinstance(item, bytes))
    obj |= {"v": quantity(v), "r": quantity(r), "s": quantity(s)}
    if tx.chain_id is not None:
        obj["chainId"] = quantity(tx.chain_id)
    if tx.type == LEGACY_TYPE:
        return
    obj["yParity"] = quantity(v)
    obj["accessList"] = access_list_json(tx.access_list)
    if tx.type > 1:
        obj["maxFeePerGas"] = quantity(tx.max_fee_per_gas)
        obj["maxPriorityFeePerGas"] = quantity(tx.max_priority_fee_per_gas)
    if tx.type == SET_CODE_TYPE:
        obj["authorizationList"] = [_authorization_json(entry) for entry in tx.authorization_list]


def access_list_json(access_list: AccessList) -> list[Json]:
    """Serialize an EIP-2930 access list."""
    return [
        {"address": data(address), "storageKeys": [data(slot.to_bytes(32, "big")) for slot in slots]}
        for address, slots in access_list
    ]


def _authorization_json(entry: Authorization) -> Json:
    return {
        "chainId": quantity(entry.chain_id),
        "address": data(entry.address),
        "nonce": quantity(entry.nonce),
        "yParity": quantity(entry.y_parity),
        "r": quantity(entry.r),
        "s": quantity(entry.s),
    }


# op-geth's extra receipt fields as (attribute, JSON name). Those that do not apply in a block's fork are omitted.
_L1_FIELDS = (
    ("l1_gas_price", "l1GasPrice"),
    ("l1_gas_used", "l1GasUsed"),
    ("l1_fee", "l1Fee"),
    ("l1_base_fee_scalar", "l1BaseFeeScalar"),
    ("l1_blob_base_fee", "l1BlobBaseFee"),
    ("l1_blob_base_fee_scalar", "l1BlobBaseFeeScalar"),
    ("operator_fee_scalar", "operatorFeeScalar"),
    ("operator_fee_constant", "operatorFeeConstant"),
    ("da_footprint_gas_scalar", "daFootprintGasScalar"),
    ("blob_gas_used", "blobGasUsed"),
    ("gas_refund", "opGasRefund"),
)


def _receipt_json(tx: Transaction, receipt: Receipt, location: Json, first_log_index: int) -> Json:
    """Serialize one receipt. `first_log_index` is the number of logs emitted earlier in the block."""
    obj: Json = {
        "transactionHash": location["transactionHash"],
        "transactionIndex": location["transactionIndex"],
        "blockHash": location["blockHash"],
        "blockNumber": location["blockNumber"],
        "from": data(tx.sender),
        "to": None if tx.to is None else data(tx.to),
        "type": quantity(tx.type),
        "status": quantity(receipt.status),
        "cumulativeGasUsed": quantity(receipt.cumulative_gas_used),
        "gasUsed": quantity(receipt.gas_used),
        "effectiveGasPrice": quantity(receipt.effective_gas_price),
        "contractAddress": None if receipt.contract_address is None else data(receipt.contract_address),
        "logsBloom": data(receipt.bloom),
        "logs": [_log_json(log, location, index) for index, log in enumerate(receipt.logs, first_log_index)],
    }
    if receipt.deposit_nonce is not None:
        obj["depositNonce"] = quantity(receipt.deposit_nonce)
        obj["depositReceiptVersion"] = quantity(receipt.deposit_receipt_version or 0)
    for name, json_name in _L1_FIELDS:
        value = getattr(receipt, name)
        if value is not None:
            obj[json_name] = quantity(value)
    return obj


def receipts_json(block: RpcBlock, first: int = 0, end: int | None = None) -> list[Json]:
    """Serialize the receipts of the block's transactions `first` to `end` (exclusive). Log indices are block-wide."""
    return list(each_receipt_json(block, first, end))


def each_receipt_json(block: RpcBlock, first: int = 0, end: int | None = None) -> Iterator[Json]:
    """Like `receipts_json`, one at a time."""
    for each in _located_receipts(block, first, end):
        yield _receipt_json(*each)


def receipts_json_bytes(block: RpcBlock) -> int:
    """Return the approximate size of a block's receipts as JSON."""
    log_count, content_bytes = block.log_totals
    return block.transaction_count * RECEIPT_JSON_BYTES + log_count * LOG_JSON_BYTES_MAX + 2 * content_bytes


def logs_json_bytes_min(totals: LogTotals) -> int:
    """Return the least size of these logs as JSON."""
    return totals.log_count * (LOG_JSON_BYTES_MIN + len("0x")) + 2 * totals.content_bytes


def matching_log_totals(block: RpcBlock, log_filter: LogFilter) -> LogTotals:
    """Add up the logs of a block that match a filter."""
    receipts = block.receipts if log_filter.may_match(block.header.logs_bloom) else ()
    return LogTotals.of(filter(log_filter.matches, [log for receipt in receipts for log in receipt.logs]))


def receipt_json(block: RpcBlock, index: int) -> Json:
    """Serialize the receipt of a block's transaction at `index`."""
    return receipts_json(block, index, index + 1)[0]


def logs_json(block: RpcBlock, log_filter: LogFilter, first: int = 0, end: int | None = None) -> list[Json]:
    """Serialize the logs that match `log_filter` in the block's transactions `first` to `end` (exclusive)."""
    return [log for logs in logs_json_by_transaction(block, log_filter, first, end) for log in logs]


def logs_json_by_transaction(
    block: RpcBlock, log_filter: LogFilter, first: int = 0, end: int | None = None
) -> Iterator[list[Json]]:
    """Like `logs_json`, one transaction at a time."""
    if log_filter.may_match(block.header.logs_bloom):
        for _, receipt, location, first_log_index in _located_receipts(block, first, end, log_filter):
            numbered = enumerate(receipt.logs, first_log_index)
            yield [_log_json(log, location, index) for index, log in numbered if log_filter.matches(log)]


def _located_receipts(
    block: RpcBlock, first: int, end: int | None, log_filter: LogFilter | None = None
) -> Iterator[tuple[Transaction, Receipt, Json, int]]:
    """Yield each transaction, its receipt, the fields that its logs share, and the index of its first log.

    With a filter, transactions without a matching log are skipped.
    """
    transactions, receipts = block.body_slice(first, end)
    timestamps = _timestamp_fields(block.header.timestamp, block_time_ms(block))
    in_block = {"blockHash": data(block.hash), "blockNumber": quantity(block.number), **timestamps}
    log_index = sum(block.log_counts[:first]) if first else 0
    for index, (tx, receipt) in enumerate(zip(transactions, receipts, strict=True), first):
        if log_filter is None or any(map(log_filter.matches, receipt.logs)):
            location = {**in_block, "transactionHash": data(tx.hash), "transactionIndex": quantity(index)}
            yield tx, receipt, location, log_index
        log_index += len(receipt.logs)


def _log_json(log: Log, location: Json, log_index: int) -> Json:
    return {  # `data` is inlined, because a response may have tens of thousands of logs
        "address": "0x" + log.address.hex(),
        "topics": ["0x" + topic.hex() for topic in log.topics],
        "data": "0x" + log.data.hex(),
        **location,
        "logIndex": quantity(log_index),
        "removed": False,
    }
