"""Tests of the ingress's transaction validation and its error messages."""

from types import SimpleNamespace
from typing import Any

import pytest
from eth_account import Account

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import outbids
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.ingress.validation import (
    NONCES_AHEAD_MAX,
    AccountState,
    BlockParameters,
    decode_with_sender,
    validate_transaction,
)

BLOCK_PARAMETERS = BlockParameters(chain_id=901, gas_limit=140_000_000, base_fee=1_000_000)
FUNDED_ACCOUNT = AccountState(nonce=5, balance=10**20)
DEPOSIT = encode_deposit(
    source_hash=bytes(32), sender=bytes(20), to=bytes(20), mint=1, value=1, gas_limit=21_000, data=b""
)
SENDER = Account.from_key(b"\x01" * 32)


def raw(**changes: Any) -> bytes:
    fields: dict[str, Any] = {
        "chainId": 901,
        "nonce": 5,
        "gas": 21_000,
        "maxFeePerGas": 10**9,
        "maxPriorityFeePerGas": 1,
        "to": "0x" + "22" * 20,
        "value": 5,
        "type": 2,
    }
    fields |= changes
    fields = {name: value for name, value in fields.items() if value is not None}
    return bytes(SENDER.sign_transaction(fields).raw_transaction)


def rejection_message(encoded: bytes, account: AccountState | None = FUNDED_ACCOUNT, queued_cost: int = 0) -> str:
    with pytest.raises(InvalidTransaction) as caught:
        validate_transaction(decode_with_sender(encoded), BLOCK_PARAMETERS, account, queued_cost)
    return str(caught.value)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"nonce": 5 + NONCES_AHEAD_MAX - 1},
        {"type": 1, "accessList": [], "gasPrice": 10**9, "maxFeePerGas": None, "maxPriorityFeePerGas": None},
        {"type": None, "gasPrice": 10**9, "maxFeePerGas": None, "maxPriorityFeePerGas": None},
        {"to": None, "data": "0x00", "gas": 60_000},
    ],
    ids=["1559", "far nonce", "2930", "legacy", "creation"],
)
def test_accepts_valid_transactions(changes: dict[str, Any]) -> None:
    transaction = decode_with_sender(raw(**changes))
    validate_transaction(transaction, BLOCK_PARAMETERS, FUNDED_ACCOUNT)
    assert transaction.sender == bytes.fromhex(SENDER.address[2:])


@pytest.mark.parametrize(
    ("encoded", "text"),
    [
        (b"", "typed transaction too short"),
        (b"\x05\x01", "transaction type not supported"),
        (b"\x03\xc0", "transaction type not supported"),
        (DEPOSIT, "transaction type not supported"),
        (b"\x02" + b"\xc0", "rlp: expected 12 fields, found 0"),
        (raw()[:-1], "rlp"),
        (raw(data="0x" + "ff" * 140_000, gas=10**7), "oversized data: transaction size"),
        (raw(chainId=902), "invalid chain id for signer: have 902 want 901"),
        (raw(gas=20_999), "intrinsic gas too low: gas 20999, minimum needed 21000"),
        (raw(gas=140_000_001), "exceeds block gas limit"),
        (raw(maxPriorityFeePerGas=2 * 10**9), "max priority fee per gas higher than max fee per gas"),
        (raw(maxFeePerGas=999_999), "max fee per gas less than block base fee: address 0x"),
        (raw(nonce=4), "nonce too low: next nonce 5, tx nonce 4"),
        (raw(nonce=5 + NONCES_AHEAD_MAX), "nonce too high: address 0x"),
        (raw(value=10**21), "insufficient funds for gas * price + value: balance 100000000000000000000, tx cost"),
    ],
)
def test_rejects_invalid_transactions_with_geth_messages(encoded: bytes, text: str) -> None:
    assert text in rejection_message(encoded)


def test_corrupt_signature_recovers_another_sender_or_fails() -> None:
    encoded = bytearray(raw())
    encoded[-40] ^= 0xFF
    try:
        assert decode_with_sender(bytes(encoded)).sender != bytes.fromhex(SENDER.address[2:])
    except InvalidTransaction as rejected:
        assert "sig" in str(rejected) or "sender" in str(rejected)


def test_balance_check_includes_queued_cost() -> None:
    assert "queued cost 100000000000000000000" in rejection_message(raw(), queued_cost=10**20)


def test_skips_account_checks_for_unknown_sender() -> None:
    validate_transaction(decode_with_sender(raw(nonce=0, value=10**30)), BLOCK_PARAMETERS, None)


def test_replacement_needs_ten_percent_higher_fees() -> None:
    old = decode_with_sender(raw(maxFeePerGas=10**9, maxPriorityFeePerGas=10))
    assert outbids(decode_with_sender(raw(maxFeePerGas=11 * 10**8, maxPriorityFeePerGas=11)), old)
    assert not outbids(decode_with_sender(raw(maxFeePerGas=11 * 10**8, maxPriorityFeePerGas=10)), old)
    assert not outbids(decode_with_sender(raw(maxFeePerGas=11 * 10**8 - 1, maxPriorityFeePerGas=20)), old)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ((1000, 100), (1100, 110), True),
        ((1000, 100), (1099, 200), False),
        ((1000, 100), (2000, 109), False),
        ((1000, 0), (2000, 0), False),
    ],
)
def test_replacement_must_raise_each_fee_by_a_tenth(old, new, expected) -> None:
    fees = [SimpleNamespace(max_fee_per_gas=cap, max_priority_fee_per_gas=tip) for cap, tip in (new, old)]
    assert outbids(*fees) is expected
