"""Tests that the native Keccak-256 matches an independent implementation."""

from Crypto.Hash import keccak
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.wire.keccak import keccak256


@given(st.binary(max_size=500))
def test_keccak_matches_pycryptodome(data: bytes) -> None:
    assert keccak256(data) == keccak.new(digest_bits=256, data=data).digest()


def test_keccak_of_empty_input() -> None:
    assert keccak256(b"").hex() == "c5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470"
