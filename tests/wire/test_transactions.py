"""Tests for the encoding and validation of messages on the transaction forwarding link."""

import msgspec
import pytest

from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.transactions import (
    MESSAGE_TRANSACTIONS_MAX,
    ForwardedTransaction,
    ForwardResult,
    decode_forwarded,
    decode_results,
    encode,
    split_results,
)


def test_forwarded_transactions_round_trip() -> None:
    forwarded = (
        ForwardedTransaction(7, b"\x02raw", b"\x11" * 20, "10.0.0.1", True),
        ForwardedTransaction(8, b"\x02other"),
    )
    assert decode_forwarded(encode(forwarded)) == forwarded


def test_encoding_matches_golden_bytes() -> None:
    expected = "919907c4020102c400a0c2c2ffc2c2"
    for other_release in (
        "919607c4020102c400a0c2c2",
        "919807c4020102c400a0c2c2ffc2",
        "919a07c4020102c400a0c2c2ffc2c2c3",
    ):
        assert decode_forwarded(bytes.fromhex(other_release)) == decode_forwarded(bytes.fromhex(expected))
    assert encode((ForwardedTransaction(7, b"\x01\x02"),)).hex() == expected
    assert encode((ForwardResult(7), ForwardResult(8, -32000, "no"))).hex() == "92940700a0c4009408d18300a26e6fc400"


def test_results_with_large_transactions_are_split() -> None:
    results = [ForwardResult(number, hash=bytes(128 << 10)) for number in range(20)]
    batches = list(split_results(results))
    assert [len(batch) for batch in batches] == [8, 8, 4]
    assert [each for batch in batches for each in batch] == results


def test_results_round_trip() -> None:
    outcomes = (ForwardResult(1), ForwardResult(2, -32000, "nonce too low"))
    assert decode_results(encode(outcomes)) == outcomes


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\xff",
        msgspec.msgpack.encode({"number": 1}),
        msgspec.msgpack.encode([[1]]),
        msgspec.msgpack.encode([[1, b"raw", b"short"]]),
        encode([ForwardedTransaction(1, b"", b"", "x")]).replace(b"\xa1x", b"\xa1\xff"),  # invalid UTF-8
        encode([ForwardedTransaction(n, b"") for n in range(MESSAGE_TRANSACTIONS_MAX + 1)]),
    ],
)
def test_rejects_malformed_transaction_message(message: bytes) -> None:
    with pytest.raises(WireError, match="transactions"):
        decode_forwarded(message)


def test_rejects_malformed_result_message() -> None:
    with pytest.raises(WireError, match="outcomes"):
        decode_results(b"\x91\x01")
