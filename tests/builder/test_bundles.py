from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from flashblocks.builder import bundles
from flashblocks.builder.bundles import BLOCK_RANGE_BLOCKS_MAX, Bundle, BundlePool, parse_bundle
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

Sign = Callable[..., Transaction]
HEAD = 100


@pytest.fixture
def tx(sign: Sign) -> Transaction:
    return sign(0, 0)


def parse(tx: Transaction, **fields: Any) -> Bundle:
    return parse_bundle({"txs": ["0x" + tx.raw.hex()], **fields}, HEAD)


def test_defaults(tx: Transaction) -> None:
    bundle = parse(tx)
    assert bundle.transaction.hash == tx.hash
    assert bundle.revert_protected
    assert (bundle.block_min, bundle.block_max) == (0, HEAD + BLOCK_RANGE_BLOCKS_MAX)
    assert (bundle.index_min, bundle.index_max) == (0, None)


def test_ignores_unknown_and_null_fields(tx: Transaction) -> None:
    names = ("revertingTxHashes", "minBlockNumber", "maxBlockNumber", "maxFlashblockNumber", "minTimestamp")
    bundle = parse(tx, replacementUuid="x", droppingTxHashes=[], **dict.fromkeys(names))
    assert msgspec.structs.replace(bundle, transaction=tx) == msgspec.structs.replace(parse(tx), transaction=tx)


def test_transaction_in_reverting_hashes_may_revert(tx: Transaction) -> None:
    assert not parse(tx, revertingTxHashes=["0x" + tx.hash.hex()]).revert_protected
    assert parse(tx, revertingTxHashes=["0x" + "11" * 32]).revert_protected


def test_parses_block_flashblock_and_time_ranges(tx: Transaction) -> None:
    bundle = parse(
        tx,
        minBlockNumber="0x65",
        maxBlockNumber="0x66",
        minFlashblockNumber="0x2",
        maxFlashblockNumber="0x3",
        minTimestamp=10,
        maxTimestamp=20,
    )
    assert (bundle.block_min, bundle.block_max, bundle.index_min, bundle.index_max) == (101, 102, 2, 3)
    cases = [(100, 15), (101, 9), (101, 10), (102, 20), (102, 21), (103, 15)]
    assert [bundle.is_valid_for_block(*case) for case in cases] == [False, False, True, True, False, False]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"txs": []}, "exactly one"),
        ({"txs": ["0x01", "0x02"]}, "exactly one"),
        ({"txs": ["zz"]}, "txs"),
        ({"txs": ["0x05"]}, "not supported"),
        ({"txs": ["0x02" + "00" * 131_072]}, "oversized data: transaction size 131073, limit 131072"),
        ({"maxBlockNumber": "0x64"}, "past block"),
        ({"maxBlockNumber": "0x6f"}, "too high"),
        ({"minBlockNumber": "0x67", "maxBlockNumber": "0x66"}, "block_number_min"),
        ({"minFlashblockNumber": "0x3", "maxFlashblockNumber": "0x2"}, "flashblock_number_min"),
        ({"minTimestamp": 9, "maxTimestamp": 8}, "timestamp_min"),
        ({"minTimestamp": "0x9"}, "minTimestamp"),
        ({"maxBlockNumber": "many"}, "maxBlockNumber"),
        ({"revertingTxHashes": "0x"}, "revertingTxHashes"),
        ({"revertingTxHashes": ["0x11"]}, "revertingTxHashes"),
    ],
)
def test_rejects_invalid_bundle_with_a_reason(tx: Transaction, fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(RpcError, match=reason) as rejected:
        parse_bundle({"txs": ["0x" + tx.raw.hex()], **fields}, HEAD)
    assert rejected.value.code == INVALID_PARAMS


def test_rejects_bundle_that_is_not_an_object() -> None:
    with pytest.raises(RpcError, match="object"):
        parse_bundle(["0x"], HEAD)


def test_candidates_match_the_block_and_pay_the_base_fee(sign: Sign) -> None:
    pool = BundlePool()
    pool.add(Bundle(sign(0, 0, tip=5), True, block_max=101))
    pool.add(Bundle(sign(1, 0, tip=6), True, block_max=105, block_min=103))
    assert [candidate.tip for candidate in pool.candidates(101, 0, base_fee=7)] == [5]
    assert [candidate.tip for candidate in pool.candidates(103, 0, base_fee=7)] == [6]
    assert pool.candidates(101, 0, base_fee=10**11) == []


def test_bundles_are_bounded_in_bytes(sign: Sign, monkeypatch: pytest.MonkeyPatch) -> None:
    first = sign(0, 0)
    second = sign(1, 0)
    monkeypatch.setattr(bundles, "BUNDLES_BYTES_MAX", len(first.raw))
    pool = BundlePool()
    pool.add(Bundle(first, True, block_max=101))
    pool.add(Bundle(first, True, block_max=102))
    with pytest.raises(RpcError, match="bundle pool is full"):
        pool.add(Bundle(second, True, block_max=101))
    pool.remove_included(first.hash)
    pool.add(Bundle(second, True, block_max=101))


def test_only_expired_bundles_are_reported_as_dropped(sign: Sign) -> None:
    pool = BundlePool()
    old = sign(0, 0)
    new = sign(1, 0)
    landed = sign(2, 0)
    pool.add(Bundle(old, True, block_max=101))
    pool.add(Bundle(new, True, block_max=102))
    pool.add(Bundle(landed, True, block_max=101))
    pool.remove_included(landed.hash)
    assert pool.expire(100) == []
    assert pool.expire(101) == [old.hash]
    assert [pool.was_dropped(tx.hash) for tx in (old, new, landed)] == [True, False, False]
    pool.add(Bundle(old, True, block_max=103))
    assert not pool.was_dropped(old.hash)
    assert len(pool) == 2
