"""Transactions from other libraries decode correctly, and malformed bytes raise only InvalidTransaction."""

from typing import Any

import pytest
from eth_account import Account as Wallet
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import decode_list, encode, encode_bytes
from flashblocks.execution.primitives.signing import address_of, sign_digest, sign_transaction
from flashblocks.execution.primitives.transaction import (
    decode_transaction,
    encode_deposit,
    peek_nonce,
    recover_sender,
)

KEY = TEST_ACCOUNTS[3].private_key
TO = b"\x31" * 20
COMMON = {"nonce": 7, "gas": 90_000, "to": "0x" + TO.hex(), "value": 5, "data": "0x0102", "chainId": 901}
SLOT = "0x" + "07".rjust(64, "0")
ACCESS = [{"address": "0x" + "32" * 20, "storageKeys": [SLOT]}]
DYNAMIC = {"maxFeePerGas": 10, "maxPriorityFeePerGas": 2}


def sign_with_eth_account(fields: dict[str, Any]) -> bytes:
    return bytes(Wallet.sign_transaction({**COMMON, **fields}, KEY).raw_transaction)


def eth_account_authorization() -> Any:
    return Wallet.sign_authorization({"chainId": 901, "address": "0x" + "33" * 20, "nonce": 3}, KEY)


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"gasPrice": 9}, 0),
        ({"gasPrice": 9, "accessList": ACCESS, "type": 1}, 1),
        ({**DYNAMIC, "accessList": ACCESS, "type": 2}, 2),
        ({**DYNAMIC, "type": 4}, 4),
    ],
)
def test_decodes_transactions_signed_by_eth_account(fields: dict[str, Any], kind: int) -> None:
    if kind == 4:
        fields = {**fields, "authorizationList": [eth_account_authorization()]}
    raw = sign_with_eth_account(fields)
    tx = decode_transaction(raw)
    assert (tx.type, tx.nonce, tx.gas_limit, tx.to, tx.value, tx.data) == (kind, 7, 90_000, TO, 5, b"\1\2")
    assert tx.chain_id == 901
    assert tx.max_fee_per_gas == fields.get("gasPrice", 10)
    assert tx.max_priority_fee_per_gas == fields.get("gasPrice", 2)
    assert tx.sender == TEST_ACCOUNTS[3].address
    assert tx.hash == keccak256(raw)
    if kind in (1, 2):
        assert tx.access_list == ((b"\x32" * 20, (7,)),)
    if kind == 4:
        (authorization,) = tx.authorization_list
        assert authorization.authority() == TEST_ACCOUNTS[3].address
        assert (authorization.address, authorization.nonce) == (b"\x33" * 20, 3)


@pytest.mark.parametrize("kind", [0, 1, 2])
def test_eth_account_recovers_sender_of_signed_transaction(kind: int) -> None:
    raw = sign_transaction(KEY, chain_id=901, nonce=1, to=TO, value=1, kind=kind)
    assert Wallet.recover_transaction(raw).lower() == "0x" + address_of(KEY).hex()


def test_contract_creation_and_unprotected_legacy() -> None:
    assert decode_transaction(sign_transaction(KEY, chain_id=901, nonce=0, to=None, data=b"\1")).to is None
    fields = decode_list(sign_transaction(KEY, chain_id=901, nonce=0, to=TO, kind=0))[:6]
    r, s, parity = sign_digest(keccak256(encode(fields)), KEY)
    numbers = [value.to_bytes(32, "big").lstrip(b"\0") for value in (27 + parity, r, s)]
    tx = decode_transaction(encode([*fields, *numbers]))
    assert tx.chain_id is None
    assert tx.sender == address_of(KEY)


def test_deposits_round_trip() -> None:
    fields: dict[str, Any] = {"source_hash": b"\1" * 32, "sender": b"\2" * 20, "mint": 9, "value": 8, "gas_limit": 7}
    for to in (None, TO):
        for system in (False, True):
            tx = decode_transaction(encode_deposit(to=to, data=b"abc", is_system=system, **fields))
            assert (tx.type, tx.sender, tx.to, tx.mint, tx.value, tx.gas_limit) == (0x7E, b"\2" * 20, to, 9, 8, 7)
            assert (tx.source_hash, tx.data, tx.is_system) == (b"\1" * 32, b"abc", system)
            assert recover_sender(tx) == b"\2" * 20


@pytest.mark.parametrize(
    ("raw", "text"),
    [
        (b"", "too short"),
        (b"\x03" + encode([b""] * 14), "type not supported"),  # blobs
        (b"\x05\xc0", "type not supported"),
        (b"\x02", "rlp"),
        (b"\x02\xc0", "expected 12 fields"),
        (encode([b""] * 9), "v, r, s"),
        (b"\x02" + encode([b"\0", *[b""] * 11]), "leading zero"),
        (b"\x02" + encode([b"", b"\1" * 9, *[b""] * 10]), "too large"),
        (b"\x02" + encode([*[b""] * 5, b"\1" * 19, *[b""] * 6]), "expected 20 bytes"),
        (b"\x02" + encode([*[b""] * 8, b"", *[b""] * 3]), "expected a list"),
        (b"\x7e" + encode([b"\1" * 32, b"\2" * 20, b"", b"", b"", b"", b"\2", b""]), "boolean"),
    ],
)
def test_rejects_malformed_transactions(raw: bytes, text: str) -> None:
    with pytest.raises(InvalidTransaction, match=text):
        decode_transaction(raw)


@pytest.mark.parametrize("kind", [0, 1, 2])
def test_nonce_is_read_without_decoding(kind: int) -> None:
    for nonce, size in ((0, 0), (1, 200), (127, 70_000), (128, 0), (256, 0), (2**64 - 1, 0)):
        fees = {"max_fee_per_gas": 1_000 + nonce**2, "max_priority_fee_per_gas": nonce}
        raw = sign_transaction(KEY, chain_id=84532, nonce=nonce, to=TO, kind=kind, data=bytes(size), **fees)
        assert peek_nonce(raw) == nonce
    assert {peek_nonce(each) for each in (raw[:1], b"", b"\x7e" + raw[1:])} == {None}


VALID_TRANSACTIONS = [
    sign_transaction(KEY, chain_id=901, nonce=0, to=TO, kind=kind, access_list=((TO, (1,)),) if kind else ())
    for kind in (0, 1, 2)
]


@settings(max_examples=300)
@given(st.sampled_from(VALID_TRANSACTIONS), st.integers(0, 200), st.integers(0, 255), st.booleans())
def test_mutated_transaction_is_invalid_or_has_another_sender(raw: bytes, at: int, value: int, cut: bool) -> None:
    at %= len(raw)
    changed = raw[:at] if cut else raw[:at] + bytes([value]) + raw[at + 1 :]
    try:
        tx = decode_transaction(changed)
        tx.sender  # noqa: B018 - recovery may raise too
    except InvalidTransaction:
        return
    assert tx.hash == keccak256(changed)
    assert changed == raw or tx.sender != address_of(KEY)


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_invalid_transaction(data: bytes) -> None:
    for prefix in (b"", b"\x01", b"\x02", b"\x04", b"\x7e"):
        for body in (data, encode_bytes(data), encode([data, [data, [data]]])):
            try:
                decode_transaction(prefix + body)
            except InvalidTransaction:
                pass
