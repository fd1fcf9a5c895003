"""``eth_sendBundle``: one transaction with block, flashblock and time ranges, and optional revert protection.

Rules and limits follow op-rbuilder, plus Flashbots' ``blockNumber``. Bundles are kept apart from the pool. A bundle is
eligible only within its block range, and is dropped once its last block has passed.
"""

from collections.abc import Container, Iterator, Mapping
from typing import Any

import msgspec

from flashblocks.builder.best_transactions import RankedTransaction, rank_transaction
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

BLOCK_RANGE_BLOCKS_MAX = 10
BUNDLES_MAX = 4_096
BUNDLES_BYTES_MAX = 64 << 20
DROPPED_HASHES_MAX = 4_096
FIELD_NAME_SHOWN_CHARACTERS_MAX = 40
SUPPORTED_FIELDS = (
    "txs",
    "blockNumber",
    "minBlockNumber",
    "maxBlockNumber",
    "minFlashblockNumber",
    "maxFlashblockNumber",
    "minTimestamp",
    "maxTimestamp",
    "revertingTxHashes",
    "droppingTxHashes",
)


class Bundle(msgspec.Struct, frozen=True):
    """A validated bundle. Block and flashblock ranges are inclusive and independent; timestamps are seconds."""

    transaction: Transaction
    revert_protected: bool
    block_max: int
    block_min: int = 0
    index_min: int = 0
    index_max: int | None = None
    timestamp_min: int = 0
    timestamp_max: int | None = None
    target_block: int | None = None  # `blockNumber`; the block range is then this one block

    def to_json(self) -> dict[str, Any]:
        """Return the bundle as a parameter of eth_sendBundle."""
        return {
            "txs": [data(self.transaction.raw)],
            "revertingTxHashes": [] if self.revert_protected else [data(self.transaction.hash)],
            "blockNumber": None if self.target_block is None else quantity(self.target_block),
            "minBlockNumber": quantity(self.block_min),
            "maxBlockNumber": quantity(self.block_max),
            "minFlashblockNumber": quantity(self.index_min),
            "maxFlashblockNumber": None if self.index_max is None else quantity(self.index_max),
            "minTimestamp": self.timestamp_min,
            "maxTimestamp": self.timestamp_max,
        }

    def is_valid_for_block(self, number: int, timestamp: int) -> bool:
        """Return whether the bundle may be included in a block with this number and timestamp."""
        in_time = timestamp >= self.timestamp_min and (self.timestamp_max is None or timestamp <= self.timestamp_max)
        return in_time and self.block_min <= number <= self.block_max


def parse_bundle(obj: Any, head_number: int, head_timestamp: int) -> Bundle:
    """Parse and validate the parameter of eth_sendBundle. Raises RpcError (invalid params) with the reason.

    An unsupported field is rejected unless it is null or empty, because its sender may rely on it.
    """
    if not isinstance(obj, Mapping):
        raise _invalid_bundle_error("expected an object")
    _reject_unsupported_fields(obj)
    transaction = _parse_single_transaction(obj.get("txs"))
    target = _optional_quantity(obj, "blockNumber")
    block_min, block_max = _parse_block_range(obj, target, head_number)
    index_min = _optional_quantity(obj, "minFlashblockNumber")
    index_max = _optional_quantity(obj, "maxFlashblockNumber")
    _check_range("flashblock_number", index_min, index_max)
    time_min = _optional_seconds(obj, "minTimestamp")
    time_max = _optional_seconds(obj, "maxTimestamp")
    _check_range("timestamp", time_min, time_max)
    if time_max is not None and time_max < head_timestamp:
        raise _invalid_bundle_error(f"timestamp_max ({time_max}) is in the past (current: {head_timestamp})")
    _parse_hashes(obj, "droppingTxHashes")  # nothing more to do: a transaction that fails is dropped anyway
    return Bundle(
        transaction=transaction,
        revert_protected=transaction.hash not in _parse_hashes(obj, "revertingTxHashes"),
        block_max=block_max,
        block_min=block_min,
        index_min=index_min or 0,
        index_max=index_max,
        timestamp_min=time_min or 0,
        timestamp_max=time_max,
        target_block=target,
    )


def add_bundle(bundle: Bundle, bundles: BundlePool, pool: TransactionPool) -> bytes:
    """Add a bundle whose transaction passes the pool's stateless checks, and return its hash. Raises RpcError."""
    try:
        pool.validate_stateless(bundle.transaction)
    except InvalidTransaction as error:
        raise _invalid_bundle_error(str(error)) from None
    tx_hash = bundles.add(bundle)
    pool.operator_dropped.discard(tx_hash)
    return tx_hash


class BundlePool:
    """The bundles that can still be included, in arrival order.

    A transaction has at most one bundle per target block and one without, because Flashbots clients send the same
    transaction once for each block that they aim at. The size limits count each transaction once.
    """

    def __init__(self) -> None:
        self.revision = 0
        """A counter that increases whenever a bundle is added or dropped."""
        self._entries: dict[bytes, _Entry] = {}
        self._dropped = BoundedDict[bytes, None](DROPPED_HASHES_MAX)
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, transaction_hash: bytes) -> bool:
        return transaction_hash in self._entries

    def __iter__(self) -> Iterator[Bundle]:
        return (bundle for entry in self._entries.values() for bundle in entry.by_target.values())

    def transactions(self) -> list[Transaction]:
        """Return the bundles' transactions, each once."""
        return [entry.transaction for entry in self._entries.values()]

    def add(self, bundle: Bundle) -> bytes:
        """Add a bundle, replacing one with the same transaction and target block, and return the transaction hash.

        Raises:
            RpcError: If the bundle pool is full.
        """
        transaction = bundle.transaction
        entry = self._entries.get(transaction.hash)
        if entry is None:
            size_bytes = self._size_bytes + len(transaction.raw)
            if len(self._entries) >= BUNDLES_MAX or size_bytes > BUNDLES_BYTES_MAX:
                raise RpcError(INVALID_PARAMS, f"bundle pool is full ({len(self._entries)})")
            self._size_bytes = size_bytes
            entry = self._entries[transaction.hash] = _Entry(transaction)
        self.revision += 1
        entry.arrival = self.revision
        entry.by_target[bundle.target_block] = msgspec.structs.replace(bundle, transaction=entry.transaction)
        self._dropped.pop(transaction.hash, None)
        return transaction.hash

    def eligible(self, number: int, timestamp: int, base_fee: int) -> list[RankedTransaction]:
        """Return the bundles that are valid for this block and pay its base fee (wei), one per transaction."""
        found = []
        for entry in self._entries.values():
            for target in (number, None):
                bundle = entry.by_target.get(target)
                if bundle is not None and bundle.is_valid_for_block(number, timestamp):
                    conditions = (bundle.index_min, bundle.index_max, bundle.revert_protected)
                    found.append(
                        rank_transaction(entry.transaction, base_fee, arrival=entry.arrival, bundle=conditions)
                    )
                    break
        return [ranked for ranked in found if ranked.tip >= 0]

    def on_new_head(self, head_number: int, included: Container[bytes]) -> None:
        """Remove the bundles whose transactions the new blocks include, and drop those whose last block has passed.

        A bundle stays until its block is sealed, because a published flashblock may never be committed.
        """
        for transaction_hash, entry in list(self._entries.items()):
            entry.by_target = {target: each for target, each in entry.by_target.items() if each.block_max > head_number}
            if transaction_hash in included:
                self._remove(transaction_hash)
            elif not entry.by_target:
                self.drop(transaction_hash)

    def drop(self, transaction_hash: bytes) -> Transaction | None:
        """Drop a transaction's bundles and remember that. Return the transaction, or None if it had no bundle."""
        transaction = self._remove(transaction_hash)
        if transaction is not None:
            self.revision += 1
            self._dropped[transaction_hash] = None
        return transaction

    def was_dropped(self, transaction_hash: bytes) -> bool:
        """Return whether the bundle with this transaction was dropped, so that it will never have a receipt."""
        return transaction_hash in self._dropped

    def _remove(self, transaction_hash: bytes) -> Transaction | None:
        entry = self._entries.pop(transaction_hash, None)
        if entry is None:
            return None
        self._size_bytes -= len(entry.transaction.raw)
        return entry.transaction


class _Entry(msgspec.Struct):
    """One transaction's bundles by target block, and the revision at which the latest one arrived."""

    transaction: Transaction
    arrival: int = 0
    by_target: dict[int | None, Bundle] = {}


def _reject_unsupported_fields(obj: Mapping[str, Any]) -> None:
    for name, value in obj.items():
        if name not in SUPPORTED_FIELDS and value not in (None, "", [], {}):
            shown = name[:FIELD_NAME_SHOWN_CHARACTERS_MAX]
            raise _invalid_bundle_error(f"{shown!r} is not supported; the fields are {', '.join(SUPPORTED_FIELDS)}")


def _parse_block_range(obj: Mapping[str, Any], target: int | None, head_number: int) -> tuple[int, int]:
    """Return the first and last block that may include the bundle. A target block must lie in the range, if any."""
    first = _optional_quantity(obj, "minBlockNumber") or 0
    last = _optional_quantity(obj, "maxBlockNumber")
    latest = head_number + BLOCK_RANGE_BLOCKS_MAX
    name = "block_number_max"
    if target is not None:
        if target < first or (last is not None and target > last):
            raise _invalid_bundle_error(f"blockNumber ({target}) is not between minBlockNumber and maxBlockNumber")
        name = "blockNumber"
        first = last = target
    elif last is None:
        last = latest
    if last <= head_number:
        raise _invalid_bundle_error(f"{name} ({last}) is a past block (current: {head_number})")
    if last > latest:
        raise _invalid_bundle_error(f"{name} ({last}) is too high (max allowed: {latest})")
    _check_range("block_number", first, last)
    return first, last


def _parse_single_transaction(transactions: Any) -> Transaction:
    if not isinstance(transactions, list) or len(transactions) != 1:
        raise _invalid_bundle_error("bundle must contain exactly one transaction")
    try:
        transaction = decode_for_pool(to_bytes(transactions[0], None, "txs"))
        _ = transaction.sender
    except (WireError, InvalidTransaction) as error:
        raise _invalid_bundle_error(str(error)) from None
    return transaction


def _parse_hashes(obj: Mapping[str, Any], name: str) -> set[bytes]:
    values = obj.get(name)
    if values is None:
        return set()
    if not isinstance(values, list):
        raise _invalid_bundle_error(f"{name}: expected an array")
    try:
        return {to_bytes(value, 32, name) for value in values}
    except WireError as error:
        raise _invalid_bundle_error(str(error)) from None


def _optional_quantity(obj: Mapping[str, Any], name: str) -> int | None:
    value = obj.get(name)
    if value is None:
        return None
    try:
        return to_int(value, name)
    except WireError as error:
        raise _invalid_bundle_error(str(error)) from None


def _optional_seconds(obj: Mapping[str, Any], name: str) -> int | None:
    value = obj.get(name)
    if value is not None and (isinstance(value, bool) or not isinstance(value, int) or value < 0):
        raise _invalid_bundle_error(f"{name}: expected a number of seconds")
    return value


def _check_range(name: str, low: int | None, high: int | None) -> None:
    if low is not None and high is not None and low > high:
        raise _invalid_bundle_error(f"{name}_min ({low}) is greater than {name}_max ({high})")


def _invalid_bundle_error(reason: str) -> RpcError:
    return RpcError(INVALID_PARAMS, f"invalid bundle: {reason}")
