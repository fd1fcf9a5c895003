"""Modular exponentiation through OpenSSL matches the built-in `pow` for every kind of modulus."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.execution.evm import modular_power
from flashblocks.execution.evm.modular_power import mod_pow

SIZES = st.sampled_from([1, 7, 8, 9, 16, 31, 32, 33, 64, 200])


@pytest.fixture(autouse=True)
def always_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modular_power, "OPENSSL_WORK_MIN", 0)
    if modular_power.load_libcrypto() is None:
        pytest.skip("this Python build does not expose OpenSSL")


@given(st.data(), SIZES, SIZES, SIZES)
def test_matches_builtin_pow(data: st.DataObject, base: int, exponent: int, modulus: int) -> None:
    b, e, m = (data.draw(st.integers(0, 256**size - 1)) for size in (base, exponent, modulus))
    m = max(m, 1)
    assert mod_pow(b, e, m) == pow(b, e, m)


@given(st.integers(0, 2**300), st.integers(0, 2**90), st.integers(0, 200), st.integers(0, 2**70))
def test_moduli_with_large_power_of_two_factor(base: int, exponent: int, twos: int, odd: int) -> None:
    modulus = (2 * odd + 1) << twos
    assert mod_pow(base, exponent, modulus) == pow(base, exponent, modulus)


@pytest.mark.parametrize("modulus", [1, 2, 3, 4, 2**63, 2**64 - 1, 2**64, 2**64 + 1, 2**256, 2**256 - 1, 6 * 2**64])
def test_edge_case_operands(modulus: int) -> None:
    rng = random.Random(modulus)
    for base in (0, 1, 2, modulus - 1, modulus, modulus + 1, rng.getrandbits(300)):
        for exponent in (0, 1, 2, 3, 63, 64, 65, rng.getrandbits(700)):
            assert mod_pow(base, exponent, modulus) == pow(base, exponent, modulus)


def test_falls_back_to_builtin_pow_without_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modular_power, "load_libcrypto", lambda: None)
    assert mod_pow(3, 10**30, 10**9 + 7) == pow(3, 10**30, 10**9 + 7)
