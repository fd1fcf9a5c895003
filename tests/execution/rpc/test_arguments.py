"""JSON-RPC argument parsing accepts every notation that clients use and rejects everything else."""

from typing import Any

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.receipt import Log, bloom_bits
from flashblocks.execution.rpc.arguments import (
    BlockId,
    BlockOverride,
    LogFilter,
    parse_block_id,
    parse_block_override,
    parse_call_arguments,
    parse_log_filter,
    parse_slot,
    parse_state_overrides,
)
from flashblocks.execution.rpc.calls import AccountOverride
from flashblocks.wire.hexadecimal import WireError
from tests.support.transactions import sign_authorization

A = b"\xaa" * 20
B = b"\xbb" * 20
T1, T2, T3 = (bytes([n]) * 32 for n in (1, 2, 3))
HASH = "0x" + "12" * 32


def to_hex(value: bytes) -> str:
    return "0x" + value.hex()


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (None, BlockId("latest")),
        ("pending", BlockId("pending")),
        ("0x10", BlockId(number=16)),
        (16, BlockId(number=16)),
        (HASH, BlockId(hash=b"\x12" * 32)),
        ({"blockHash": HASH, "requireCanonical": True}, BlockId(hash=b"\x12" * 32)),
        ({"blockNumber": "0x2"}, BlockId(number=2)),
    ],
)
def test_parses_block_ids(value: Any, name: BlockId) -> None:
    assert parse_block_id(value) == name


@pytest.mark.parametrize("value", ["newest", "0x", "-1", True, -1, [], 1.5])
def test_rejects_invalid_block_id(value: Any) -> None:
    with pytest.raises(WireError):
        parse_block_id(value)


@pytest.mark.parametrize(("value", "position"), [("0x0", 0), ("0x", 0), ("0x01", 1), ("0x" + "0" * 62 + "ff", 255)])
def test_storage_slots(value: str, position: int) -> None:
    assert parse_slot(value) == position


@pytest.mark.parametrize("value", ["0xzz", 5, None, "0x" + "1" * 65, "0x_1"])
def test_rejects_invalid_storage_slot(value: Any) -> None:
    with pytest.raises(WireError):
        parse_slot(value)


def test_call_objects() -> None:
    assert parse_call_arguments({}) == {}
    parsed = parse_call_arguments(
        {
            "from": to_hex(A),
            "to": to_hex(B),
            "data": "0x01",
            "input": "0x01",
            "value": "0x2",
            "gas": "0x5208",
            "maxFeePerGas": "0x7",
            "accessList": [{"address": to_hex(A), "storageKeys": [to_hex(T1)]}],
            "nonce": "0x0",
        }
    )
    assert parsed == {
        "sender": A,
        "to": B,
        "data": b"\x01",
        "value": 2,
        "gas": 21_000,
        "gas_price": 7,
        "tip": 0,
        "access_list": ((A, (int.from_bytes(T1, "big"),)),),
    }
    assert parse_call_arguments({"to": None, "gasPrice": "0x1"}) == {"gas_price": 1}
    assert parse_call_arguments({"maxPriorityFeePerGas": "0x2"}) == {"gas_price": 0, "tip": 2}
    shown = {"gasPrice": "0x9", "maxFeePerGas": "0x9", "maxPriorityFeePerGas": "0x2"}
    assert parse_call_arguments(shown) == {"gas_price": 9, "tip": 2}
    assert (
        parse_call_arguments(dict.fromkeys(("from", "gas", "gasPrice", "maxFeePerGas", "maxPriorityFeePerGas"))) == {}
    )


@pytest.mark.parametrize(
    "value",
    [
        None,
        {"data": "0x01", "input": "0x02"},
        {"to": "0x12"},
        {"gasPrice": "0x1", "maxFeePerGas": "0x2"},
        {"gasPrice": "0x1", "maxPriorityFeePerGas": "0x1"},
        {"value": "1"},
        {"accessList": {}},
        {"accessList": [1]},
        {"data": "0x0"},
    ],
)
def test_rejects_invalid_call_object(value: Any) -> None:
    with pytest.raises(WireError):
        parse_call_arguments(value)


def test_state_overrides() -> None:
    assert parse_state_overrides(None) is None
    assert parse_state_overrides({to_hex(A): None}) == {A: AccountOverride()}
    parsed = parse_state_overrides(
        {to_hex(A): {"balance": "0x1", "nonce": "0x2", "code": "0x60", "stateDiff": {"0x1": to_hex(T1)}}}
    )
    assert parsed is not None
    entry = parsed[A]
    assert (entry.balance, entry.nonce, entry.code) == (1, 2, b"\x60")
    assert entry.state_diff == {1: int.from_bytes(T1, "big")} and entry.state is None


@pytest.mark.parametrize(
    "value",
    [[], {"0x12": {}}, {to_hex(A): 1}, {to_hex(A): {"state": {}, "stateDiff": {}}}, {to_hex(A): {"blance": "0x1"}}],
)
def test_rejects_invalid_state_override(value: Any) -> None:
    with pytest.raises(WireError):
        parse_state_overrides(value)


LOG = Log(A, (T1, T2), b"")


@pytest.mark.parametrize(
    ("wanted", "passes"),
    [
        ({}, True),
        ({"address": to_hex(A)}, True),
        ({"address": [to_hex(B), to_hex(A)]}, True),
        ({"address": to_hex(B)}, False),
        ({"topics": [to_hex(T1)]}, True),
        ({"topics": [None, to_hex(T2)]}, True),
        ({"topics": [to_hex(T2)]}, False),
        ({"topics": [[to_hex(T3), to_hex(T1)], [to_hex(T2)]]}, True),
        ({"topics": [None, None, None]}, False),
        ({"topics": []}, True),
        ({"topics": [[]]}, True),
        ({"address": to_hex(A), "topics": [to_hex(T1), to_hex(T3)]}, False),
    ],
)
def test_log_filters(wanted: Any, passes: bool) -> None:
    chosen = parse_log_filter(wanted)
    assert chosen.matches(LOG) == passes
    bloom = bloom_bits((LOG,)).to_bytes(256, "big")
    assert chosen.may_match(bloom) or not passes, "a bloom never hides a match"
    assert not passes or chosen.may_match(b"\xff" * 256)


def test_bloom_without_entry_excludes_block() -> None:
    assert not parse_log_filter({"address": to_hex(A)}).may_match(bytes(256))
    assert not parse_log_filter({"topics": [None, to_hex(T1)]}).may_match(bytes(256))
    assert parse_log_filter(None) == LogFilter() and LogFilter().may_match(bytes([1]) * 256)
    assert not LogFilter().may_match(bytes(256)), "an empty bloom matches no filter"


@pytest.mark.parametrize(
    "value",
    [
        7,
        {"blockHash": HASH, "fromBlock": "0x1"},
        {"topics": [None] * 5},
        {"topics": "0x"},
        {"topics": [1]},
        {"address": "0x12"},
        {"address": [to_hex(A)] * 1001},
        {"topics": [[to_hex(T1)] * 1001]},
    ],
)
def test_rejects_invalid_log_filter(value: Any) -> None:
    with pytest.raises(WireError):
        parse_log_filter(value)


def test_authorizations_of_a_call() -> None:
    key = TEST_ACCOUNTS[3]
    signed = sign_authorization(key.private_key, 901, b"\x11" * 20, 4)
    entry = {
        "chainId": hex(signed.chain_id),
        "address": "0x" + signed.address.hex(),
        "nonce": hex(signed.nonce),
        "yParity": hex(signed.y_parity),
        "r": hex(signed.r),
        "s": hex(signed.s),
    }
    (parsed,) = parse_call_arguments({"authorizationList": [entry]})["authorization_list"]
    assert parsed == signed and parsed.authority() == key.address
    for bad in ({}, [1], [{**entry, "address": "0x1"}], [{**entry, "r": None}], [entry] * 257):
        with pytest.raises(WireError):
            parse_call_arguments({"authorizationList": bad})


def test_block_overrides_accept_all_field_aliases() -> None:
    parsed = {
        "number": 7,
        "timestamp": 9,
        "gas_limit": 16,
        "fee_recipient": A,
        "prev_randao": bytes.fromhex(HASH[2:]),
        "base_fee_per_gas": 5,
    }
    common: dict[str, Any] = {"gasLimit": "0x10", "blobBaseFee": "0x3", "difficulty": "0x1"}
    specified = {"number": "0x7", "time": 9, "feeRecipient": to_hex(A), "prevRandao": HASH, "baseFeePerGas": "0x5"}
    alloys = {"number": "0x7", "time": "0x9", "coinbase": to_hex(A), "random": HASH, "baseFee": "0x5"}
    for given in (specified, alloys):
        assert parse_block_override({**common, **given}) == BlockOverride(parsed, 3)


def test_null_block_overrides_are_ignored() -> None:
    names = ("number", "time", "gasLimit", "coinbase", "random", "baseFee", "blobBaseFee", "withdrawals", "beaconRoot")
    for given in (None, {}, dict.fromkeys(names)):
        assert parse_block_override(given) == BlockOverride({})
    assert parse_block_override({"coinbase": None, "feeRecipient": to_hex(A)}).header == {"fee_recipient": A}


@pytest.mark.parametrize(
    "value",
    [
        [],
        {"beaconRoot": HASH},
        {"number": "seven"},
        {"random": "0x12"},
        {"coinbase": to_hex(A), "feeRecipient": to_hex(A)},
    ],
)
def test_rejects_invalid_block_override(value: Any) -> None:
    with pytest.raises(WireError):
        parse_block_override(value)


def test_log_filter_block_range() -> None:
    """Check which new blocks a range covers, and reject ranges that cannot cover any new block."""
    one = b"\1" * 32
    other = b"\2" * 32
    within = parse_log_filter({"fromBlock": "0x2", "toBlock": "0x3"})
    assert [within.covers(number, one) for number in (1, 2, 3, 4)] == [False, True, True, False]
    assert [parse_log_filter({"blockHash": to_hex(one)}).covers(1, each) for each in (one, other)] == [True, False]
    assert parse_log_filter({"fromBlock": "latest", "toBlock": None}).covers(9, one)
    assert parse_log_filter({"fromBlock": "pending"}) == parse_log_filter(
        {"fromBlock": "pending", "toBlock": "pending"}
    )
    for fits in ({}, {"fromBlock": "earliest", "toBlock": "0x1"}, {"fromBlock": "0x9"}, {"toBlock": "pending"}):
        parse_log_filter(fits).check_range()
    for first, last in (("0x5", "0x1"), ("latest", "0x5"), ("pending", "latest"), ("0x0", "finalized")):
        with pytest.raises(WireError, match="invalid block range params"):
            parse_log_filter({"fromBlock": first, "toBlock": last}).check_range()
