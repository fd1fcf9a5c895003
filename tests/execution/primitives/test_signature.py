"""Signing and recovery through libsecp256k1 match the pure-Python implementation of eth-keys."""

import pytest
from eth_keys.backends.native.ecdsa import ecdsa_raw_recover, ecdsa_raw_sign, private_key_to_public_key
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.signature import (
    CURVE_ORDER,
    HALF_CURVE_ORDER,
    recover_address,
    recover_allowing_high_s,
)
from flashblocks.execution.primitives.signing import address_of, sign_digest

KEYS = st.integers(1, CURVE_ORDER - 1).map(lambda number: number.to_bytes(32, "big"))
DIGESTS = st.binary(min_size=32, max_size=32)


@settings(max_examples=30, deadline=None)  # each example takes about 10 ms in Python
@given(KEYS, DIGESTS)
def test_native_and_pure_python_agree(key: bytes, digest: bytes) -> None:
    r, s, parity = sign_digest(digest, key)
    assert (parity, r, s) == ecdsa_raw_sign(digest, key)
    assert recover_address(digest, r, s, parity) == address_of(key) == keccak256(private_key_to_public_key(key))[12:]


@settings(max_examples=60, deadline=None)
@given(DIGESTS, st.integers(1, 2**256 - 1), st.integers(1, CURVE_ORDER - 1), st.integers(0, 1))
def test_recovery_from_arbitrary_values_matches_pure_python(digest: bytes, r: int, s: int, parity: int) -> None:
    """ECRECOVER may receive any values, including a high s. Half of all r values are not on the curve."""
    try:
        expected = keccak256(ecdsa_raw_recover(digest, (parity, r, s)))[12:] if r < CURVE_ORDER else None
    except Exception:  # eth-keys raises its own exception for an invalid point
        expected = None
    if expected is None:
        with pytest.raises(InvalidTransaction):
            recover_allowing_high_s(digest, r, s, parity)
    else:
        assert recover_allowing_high_s(digest, r, s, parity) == expected


def test_transaction_signature_requires_low_s() -> None:
    digest = b"\x77" * 32
    r, s, parity = sign_digest(digest, b"\1" * 32)
    assert s <= HALF_CURVE_ORDER
    assert recover_allowing_high_s(digest, r, CURVE_ORDER - s, 1 - parity) == recover_address(digest, r, s, parity)
    with pytest.raises(InvalidTransaction):
        recover_address(digest, r, CURVE_ORDER - s, 1 - parity)
