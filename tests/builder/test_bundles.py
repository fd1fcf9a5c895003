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
HEAD_TIMESTAMP = 5


@pytest.fixture
def tx(sign: Sign) -> Transaction:
    return sign(0, 0)


def parse(tx: Transaction, **fields: Any) -> Bundle:
    return parse_bundle({"txs": ["0x" + tx.raw.hex()], **fields}, HEAD, HEAD_TIMESTAMP)


def test_defaults(tx: Transaction) -> None:
    bundle = parse(tx)
    assert bundle.transaction.hash == tx.hash
    assert bundle.revert_protected
    assert (bundle.block_min, bundle.block_max) == (0, HEAD + BLOCK_RANGE_BLOCKS_MAX)
    assert (bundle.index_min, bundle.index_max) == (0, None)


def test_ignores_null_and_empty_fields(tx: Transaction) -> None:
    names = ("revertingTxHashes", "minBlockNumber", "maxBlockNumber", "maxFlashblockNumber", "minTimestamp")
    bundle = parse(tx, replacementUuid="", refundPercent=None, builders=[], droppingTxHashes=[], **dict.fromkeys(names))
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
        ({"blockNumber": "0x64"}, r"blockNumber \(100\) is a past block"),
        ({"blockNumber": "0x6f"}, r"blockNumber \(111\) is too high"),
        ({"blockNumber": "0x66", "maxBlockNumber": "0x65"}, "is not between"),
        ({"blockNumber": "0x66", "minBlockNumber": "0x67"}, "is not between"),
        ({"blockNumber": "next"}, "blockNumber"),
        ({"maxTimestamp": 4}, "is in the past"),
        ({"replacementUuid": "x"}, "'replacementUuid' is not supported"),
        ({"refundPercent": 90}, "'refundPercent' is not supported"),
        ({"flashblockNumberMax": 0}, "'flashblockNumberMax' is not supported; the fields are txs, blockNumber"),
        ({"droppingTxHashes": ["0x11"]}, "droppingTxHashes"),
        ({"revertingTxHashes": "0x"}, "revertingTxHashes"),
        ({"revertingTxHashes": ["0x11"]}, "revertingTxHashes"),
    ],
)
def test_rejects_invalid_bundle_with_a_reason(tx: Transaction, fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(RpcError, match=reason) as rejected:
        parse_bundle({"txs": ["0x" + tx.raw.hex()], **fields}, HEAD, HEAD_TIMESTAMP)
    assert rejected.value.code == INVALID_PARAMS


def test_transaction_sent_for_several_blocks_is_a_candidate_in_exactly_those(tx: Transaction) -> None:
    pool = BundlePool()
    pool.add(parse(tx, blockNumber=hex(102)))
    pool.add(parse(tx, blockNumber=hex(104), maxBlockNumber=hex(105)))
    assert [len(pool.eligible(number, 0, base_fee=7)) for number in range(101, 106)] == [0, 1, 0, 1, 0]
    pool.on_new_head(103, ())
    assert ([bundle.target_block for bundle in pool], pool.was_dropped(tx.hash)) == ([104], False)
    pool.on_new_head(104, ())
    assert (len(pool), pool.was_dropped(tx.hash)) == (0, True)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"blockNumber": "0x66"},
        {"minBlockNumber": "0x66", "minFlashblockNumber": "0x2", "maxFlashblockNumber": "0x3"},
        {"minTimestamp": 10, "maxTimestamp": 20},
    ],
)
@pytest.mark.parametrize("may_revert", [False, True])
def test_json_form_parses_to_the_same_bundle(tx: Transaction, fields: dict[str, Any], may_revert: bool) -> None:
    bundle = parse(tx, revertingTxHashes=["0x" + tx.hash.hex()] * may_revert, **fields)
    again = parse_bundle(bundle.to_json(), HEAD, HEAD_TIMESTAMP)
    assert again.transaction.raw == tx.raw
    assert msgspec.structs.replace(again, transaction=bundle.transaction) == bundle


def test_rejects_bundle_that_is_not_an_object() -> None:
    with pytest.raises(RpcError, match="object"):
        parse_bundle(["0x"], HEAD, HEAD_TIMESTAMP)


def test_candidates_match_the_block_and_pay_the_base_fee(sign: Sign) -> None:
    pool = BundlePool()
    pool.add(Bundle(sign(0, 0, tip=5), True, block_max=101))
    pool.add(Bundle(sign(1, 0, tip=6), True, block_max=105, block_min=103))
    assert [candidate.tip for candidate in pool.eligible(101, 0, base_fee=7)] == [5]
    assert [candidate.tip for candidate in pool.eligible(103, 0, base_fee=7)] == [6]
    assert pool.eligible(101, 0, base_fee=10**11) == []


def test_bundles_are_bounded_in_bytes(sign: Sign, monkeypatch: pytest.MonkeyPatch) -> None:
    first = sign(0, 0)
    second = sign(1, 0)
    monkeypatch.setattr(bundles, "BUNDLES_BYTES_MAX", len(first.raw))
    pool = BundlePool()
    pool.add(Bundle(first, True, block_max=101))
    pool.add(Bundle(first, True, block_max=102))
    with pytest.raises(RpcError, match="bundle pool is full"):
        pool.add(Bundle(second, True, block_max=101))
    pool.on_new_head(HEAD, {first.hash})
    pool.add(Bundle(second, True, block_max=101))


def test_only_expired_bundles_are_reported_as_dropped(sign: Sign) -> None:
    pool = BundlePool()
    old = sign(0, 0)
    new = sign(1, 0)
    landed = sign(2, 0)
    pool.add(Bundle(old, True, block_max=101))
    pool.add(Bundle(new, True, block_max=102))
    pool.add(Bundle(landed, True, block_max=101))
    pool.on_new_head(100, ())
    assert len(pool) == 3
    pool.on_new_head(101, {landed.hash})
    assert [pool.was_dropped(tx.hash) for tx in (old, new, landed)] == [True, False, False]
    pool.add(Bundle(old, True, block_max=103))
    assert not pool.was_dropped(old.hash)
    assert len(pool) == 2
