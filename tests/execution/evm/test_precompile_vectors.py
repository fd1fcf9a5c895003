"""Precompiles against the test vectors of their EIPs, with and without native wheels."""

import hashlib
import random

import pytest
from eth.exceptions import VMError

from flashblocks.execution.evm import precompiles
from tests.execution.evm.precompile_calls import (
    Computation,
    run,
    word,
)
from tests.execution.evm.precompile_vectors import BLAKE2_REST, BLAKE2_STATE, NATIVE, P256_VALID_INPUT, valid_inputs

BLAKE2_VECTORS = [
    ("00000000", "01", "08c9bcf367e6096a3ba7ca8485ae67bb2bf894fe72f36e3cf1361d5f3af54fa5"
     "d282e6ad7f520e511f6c3e2b8c68059b9442be0454267ce079217e1319cde05b"),
    ("0000000c", "01", hashlib.blake2b(b"abc").hexdigest()),
    ("0000000c", "00", "75ab69d3190a562c51aef8d88f1c2775876944407270c42c9844252c26d28752"
     "98743e7f6d5ea2f2d3e8d226039cd31b4e426ac4f2d3d666a610c2116fde4735"),
    ("00000001", "01", "b63a380cb2897d521994a85234ee2c181b5f844d2c624c002677e9703449d2fb"
     "a551b3a8333bcdf5f2f7e08993d53923de3d64fcc68c034e717b9293fed7a421"),
]  # fmt: skip


@pytest.mark.parametrize(("rounds", "flag", "output"), BLAKE2_VECTORS)
@pytest.mark.usefixtures("each_platform")
def test_blake2f_vectors_of_eip_152(rounds: str, flag: str, output: str) -> None:
    data = bytes.fromhex(rounds + BLAKE2_STATE + BLAKE2_REST + flag)
    assert run(NATIVE, 0x09, data) == (bytes.fromhex(output), int(rounds, 16))


@pytest.mark.usefixtures("each_platform")
def test_blake2f_rejects_invalid_vectors_of_eip_152() -> None:
    good = bytes.fromhex("0000000c" + BLAKE2_STATE + BLAKE2_REST + "01")
    for bad in (b"", good[1:], b"\0" + good, good[:-1] + b"\2"):
        assert run(NATIVE, 0x09, bad) is None


def test_p256_vectors() -> None:
    assert run(NATIVE, precompiles.P256_VERIFY, P256_VALID_INPUT) == (word(1), 3_450)
    assert run(NATIVE, precompiles.P256_VERIFY, b"\x3c" + P256_VALID_INPUT[1:]) == (b"", 3_450)


def test_gas_is_charged_before_the_work() -> None:
    class OutOfGasComputation(Computation):
        def consume_gas(self, amount: int, reason: str) -> None:
            raise VMError(f"cannot pay {amount} for {reason}")

    costly = bytes.fromhex("ffffffff" + BLAKE2_STATE + BLAKE2_REST + "01")  # four billion rounds
    for number, inputs in {**valid_inputs(random.Random(3)), 0x09: [costly]}.items():
        with pytest.raises(VMError, match="cannot pay"):
            NATIVE[precompiles.address(number)](OutOfGasComputation(inputs[0]))
