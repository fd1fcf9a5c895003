"""MODEXP matches the built-in `pow` for every kind of modulus, and lets other threads run."""

import random
import sys
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.execution.evm.modexp import modexp

SIZES = st.sampled_from([0, 1, 7, 8, 9, 16, 31, 32, 33, 64, 200])


def mod_pow(*operands: int) -> int:
    encoded = [number.to_bytes((number.bit_length() + 7) // 8) for number in operands]
    return int.from_bytes(modexp(b"".join([*(len(number).to_bytes(32) for number in encoded), *encoded])))


@given(st.data(), SIZES, SIZES, SIZES)
def test_matches_builtin_pow(data: st.DataObject, base: int, exponent: int, modulus: int) -> None:
    b, e, m = (data.draw(st.integers(0, 256**size - 1)) for size in (base, exponent, modulus))
    assert mod_pow(b, e, m) == (pow(b, e, m) if m else 0)


@pytest.mark.parametrize("modulus", [1, 2, 3, 4, 2**63, 2**64 - 1, 2**64, 2**64 + 1, 2**256, 2**256 - 1, 6 * 2**64])
def test_edge_case_operands(modulus: int) -> None:
    rng = random.Random(modulus)
    for base in (0, 1, 2, modulus - 1, modulus, modulus + 1, rng.getrandbits(300)):
        for exponent in (0, 1, 2, 3, 63, 64, 65, rng.getrandbits(700)):
            assert mod_pow(base, exponent, modulus) == pow(base, exponent, modulus)


def test_modulus_of_zero_gives_zeros_of_its_length() -> None:
    assert modexp(b"".join(size.to_bytes(32) for size in (1, 1, 3)) + b"\2\5") == bytes(3)


def test_long_call_lets_another_thread_run() -> None:
    has_run = threading.Event()
    may_run = threading.Event()
    thread = threading.Thread(target=lambda: may_run.wait() and has_run.set())
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1_000)  # the other thread runs only if this one releases the GIL
    try:
        thread.start()
        may_run.set()
        assert any(mod_pow(3, 2**2048 - 1, 2**2048 - 5) and has_run.is_set() for _ in range(1_000))
    finally:
        sys.setswitchinterval(interval_s)
        thread.join()
