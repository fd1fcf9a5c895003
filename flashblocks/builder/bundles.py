"""``eth_sendBundle``: one transaction with block, flashblock and time ranges, and optional revert protection.

Rules and limits follow op-rbuilder. Bundles are kept apart from the pool. A bundle is a candidate only within its block
range, and is dropped once its last block has passed.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from flashblocks.builder.best_transactions import CandidateTransaction, to_candidate
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.hexadecimal import WireError, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

BLOCK_RANGE_BLOCKS_MAX = 10
BUNDLES_MAX = 4_096
BUNDLES_BYTES_MAX = 64 << 20
DROPPED_HASHES_MAX = 4_096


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

    def is_valid_for_block(self, number: int, timestamp: int) -> bool:
        """Return whether the bundle may be included in a block with this number and timestamp."""
        in_time = timestamp >= self.timestamp_min and (self.timestamp_max is None or timestamp <= self.timestamp_max)
        return in_time and self.block_min <= number <= self.block_max


def parse_bundle(obj: Any, head_number: int) -> Bundle:
    """Parse and validate the parameter of eth_sendBundle. Raises RpcError (invalid params) with the reason.

    Unknown fields are ignored, because apps also send fields meant for other builders.
    """
    if not isinstance(obj, Mapping):
        raise _invalid_bundle_error("expected an object")
    transaction = _parse_single_transaction(obj.get("txs"))
    block_min = _optional_quantity(obj, "minBlockNumber")
    block_max = _optional_quantity(obj, "maxBlockNumber")
    latest_max = head_number + BLOCK_RANGE_BLOCKS_MAX
    if block_max is None:
        block_max = latest_max
    if block_max <= head_number:
        raise _invalid_bundle_error(f"block_number_max ({block_max}) is a past block (current: {head_number})")
    if block_max > latest_max:
        raise _invalid_bundle_error(f"block_number_max ({block_max}) is too high (max allowed: {latest_max})")
    _check_range("block_number", block_min, block_max)
    index_min = _optional_quantity(obj, "minFlashblockNumber")
    index_max = _optional_quantity(obj, "maxFlashblockNumber")
    _check_range("flashblock_number", index_min, index_max)
    time_min = _optional_seconds(obj, "minTimestamp")
    time_max = _optional_seconds(obj, "maxTimestamp")
    _check_range("timestamp", time_min, time_max)
    return Bundle(
        transaction=transaction,
        revert_protected=transaction.hash not in _parse_hashes(obj.get("revertingTxHashes")),
        block_max=block_max,
        block_min=block_min or 0,
        index_min=index_min or 0,
        index_max=index_max,
        timestamp_min=time_min or 0,
        timestamp_max=time_max,
    )


class BundlePool:
    """The bundles that can still be included, in arrival order."""

    def __init__(self) -> None:
        self._bundles: dict[bytes, tuple[int, Bundle]] = {}
        self._dropped: dict[bytes, None] = {}
        self._arrivals = self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._bundles)

    def __contains__(self, transaction_hash: bytes) -> bool:
        return transaction_hash in self._bundles

    @property
    def revision(self) -> int:
        """A counter that increases with every added bundle."""
        return self._arrivals

    def add(self, bundle: Bundle) -> bytes:
        """Add a bundle, replacing one with the same transaction, and return the transaction hash.

        Raises:
            RpcError: If the bundle pool is full.
        """
        if bundle.transaction.hash not in self._bundles:
            size_bytes = self._size_bytes + len(bundle.transaction.raw)
            if len(self._bundles) >= BUNDLES_MAX or size_bytes > BUNDLES_BYTES_MAX:
                raise RpcError(INVALID_PARAMS, f"bundle pool is full ({len(self._bundles)})")
            self._size_bytes = size_bytes
        self._arrivals += 1
        self._bundles[bundle.transaction.hash] = (self._arrivals, bundle)
        self._dropped.pop(bundle.transaction.hash, None)
        return bundle.transaction.hash

    def candidates(self, number: int, timestamp: int, base_fee: int) -> list[CandidateTransaction]:
        """Return the bundles that are valid for this block and pay its base fee (wei)."""
        found = [
            to_candidate(
                bundle.transaction,
                base_fee,
                arrival=arrival,
                bundle=(bundle.index_min, bundle.index_max, bundle.revert_protected),
            )
            for arrival, bundle in self._bundles.values()
            if bundle.is_valid_for_block(number, timestamp)
        ]
        return [candidate for candidate in found if candidate.tip >= 0]

    def remove_included(self, transaction_hash: bytes) -> None:
        """Remove a bundle whose transaction was included in a block."""
        self._remove(transaction_hash)

    def drop(self, transaction_hash: bytes) -> None:
        """Drop a bundle that cannot be included, and remember that it was dropped."""
        if self._remove(transaction_hash):
            self._dropped[transaction_hash] = None
            while len(self._dropped) > DROPPED_HASHES_MAX:
                del self._dropped[next(iter(self._dropped))]

    def _remove(self, transaction_hash: bytes) -> bool:
        found = self._bundles.pop(transaction_hash, None)
        if found is not None:
            self._size_bytes -= len(found[1].transaction.raw)
        return found is not None

    def expire(self, head_number: int) -> list[bytes]:
        """Drop the bundles whose last block is at or below the head, and return their hashes."""
        old = [key for key, (_, bundle) in self._bundles.items() if bundle.block_max <= head_number]
        for key in old:
            self.drop(key)
        return old

    def was_dropped(self, transaction_hash: bytes) -> bool:
        """Return whether the bundle with this transaction was dropped, so that it will never have a receipt."""
        return transaction_hash in self._dropped


def _parse_single_transaction(transactions: Any) -> Transaction:
    if not isinstance(transactions, list) or len(transactions) != 1:
        raise _invalid_bundle_error("bundle must contain exactly one transaction")
    try:
        transaction = decode_for_pool(to_bytes(transactions[0], None, "txs"))
        _ = transaction.sender
    except (WireError, InvalidTransaction) as error:
        raise _invalid_bundle_error(str(error)) from None
    return transaction


def _parse_hashes(values: Any) -> set[bytes]:
    if values is None:
        return set()
    if not isinstance(values, list):
        raise _invalid_bundle_error("revertingTxHashes: expected an array")
    try:
        return {to_bytes(value, 32, "revertingTxHashes") for value in values}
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
