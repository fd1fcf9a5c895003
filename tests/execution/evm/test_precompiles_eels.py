"""Precompiles match EELS, Ethereum's executable specification, in output, gas and failures."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.chain_spec import KARST
from flashblocks.execution.evm import precompiles
from flashblocks.execution.evm.modexp import modexp, modexp_gas
from tests.execution.eels import EelsFork, import_eels
from tests.execution.evm.precompile_calls import run, word
from tests.execution.evm.precompile_vectors import (
    GAS,
    NATIVE,
    P256_VALID_INPUT,
    SLOW_IN_PYTHON,
    mutated,
    run_ours,
    valid_inputs,
)
from tests.support.seeds import seeds

import_eels()
from ethereum.exceptions import EthereumException  # noqa: E402
from ethereum.forks.osaka.vm.precompiled_contracts.p256verify import p256verify as eels_p256  # noqa: E402
from ethereum.forks.prague.fork_types import Address  # noqa: E402
from ethereum.forks.prague.vm.precompiled_contracts.mapping import PRE_COMPILED_CONTRACTS  # noqa: E402
from ethereum.forks.prague.vm.precompiled_contracts.modexp import gas_cost  # noqa: E402
from ethereum_types.bytes import Bytes  # noqa: E402
from ethereum_types.numeric import U256, Uint  # noqa: E402

OSAKA = EelsFork("osaka")


class EelsEvm:
    """The minimal EELS frame interface that a precompile uses."""

    def __init__(self, data: bytes) -> None:
        self.message = type("Message", (), {"data": Bytes(data)})()
        self.gas_left = Uint(GAS)
        self.output = Bytes(b"")


def run_eels(number: int, data: bytes) -> tuple[bytes, int] | None:
    """Run EELS's precompile and return (output, gas), or None if it fails."""
    evm = EelsEvm(data)
    function: Any = PRE_COMPILED_CONTRACTS[Address(precompiles.address(number))]
    try:
        function(evm)
    except EthereumException:
        return None
    return bytes(evm.output), GAS - int(evm.gas_left)


def compare(number: int, seed: int, mutations: int) -> None:
    rng = random.Random(seed)
    for data in valid_inputs(rng)[number]:
        for each in (data, *[mutated(rng, data) for _ in range(mutations)]):
            assert run_ours(number, each) == run_eels(number, each), (number, each.hex())


@pytest.mark.release
@pytest.mark.parametrize("number", range(0x01, 0x12))
def test_eels_agrees(number: int) -> None:
    compare(number, number, 1 if number in SLOW_IN_PYTHON else 6)


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("number", range(0x01, 0x12))
def test_eels_agrees_long(number: int) -> None:
    for seed in seeds(100, 10 if number in SLOW_IN_PYTHON else 60):
        compare(number, seed, 8)


def test_p256_agrees_with_eels() -> None:
    rng = random.Random(7)
    for data in (
        P256_VALID_INPUT,
        b"\x3c" + P256_VALID_INPUT[1:],
        *[mutated(rng, P256_VALID_INPUT) for _ in range(20)],
    ):
        evm: Any = EelsEvm(data)
        eels_p256(evm)
        assert run(NATIVE, precompiles.P256_VERIFY, data) == (bytes(evm.output), 3_450)


def random_modexp(rng: random.Random) -> bytes:
    """Return a MODEXP input with lengths near Osaka's price boundaries, leading zeros, and sometimes truncated."""
    edges = (0, 1, 8, 31, 32, 33, 40, 64, 100, 256, 1_023, 1_024, 1_025)
    sizes = [rng.choice(edges) if rng.random() < 0.7 else rng.randrange(70) for _ in range(3)]
    numbers = b"".join(bytes(zeros := rng.randrange(size + 1)) + rng.randbytes(size - zeros) for size in sizes)
    data = b"".join(word(size) for size in sizes) + numbers
    return data[: rng.randrange(len(data) + 1)] if rng.random() < 0.2 else data


def compare_osaka(seed: int) -> None:
    """Compare MODEXP and P256VERIFY with EELS under Osaka's rules."""
    rng = random.Random(seed)
    for number, data in (
        (precompiles.MODEXP, random_modexp(rng)),
        (precompiles.P256_VERIFY, mutated(rng, P256_VALID_INPUT)),
    ):
        evm: Any = EelsEvm(data)
        evm.gas_left = Uint(10**10)
        try:
            OSAKA.precompiles[OSAKA.types.Address(precompiles.address(number))](evm)
            expected = bytes(evm.output), 10**10 - int(evm.gas_left)
        except EthereumException:
            expected = None
        assert run(precompiles.table(KARST), number, data) == expected, (seed, number, data.hex())


@pytest.mark.extended
def test_osaka_agrees_with_eels() -> None:
    for seed in range(300):
        compare_osaka(seed)


@pytest.mark.release
@pytest.mark.timeout(3600)
def test_osaka_agrees_with_eels_long() -> None:
    for seed in seeds(1_000, 49_000):
        compare_osaka(seed)


SIZES = st.integers(0, 70)


@settings(max_examples=200)
@given(SIZES, SIZES, SIZES, st.binary(max_size=200))
def test_modexp_agrees_with_eels(base: int, exponent: int, modulus: int, body: bytes) -> None:
    data = word(base) + word(exponent) + word(modulus) + body
    padded = body.ljust(210, b"\0")
    head = int.from_bytes(padded[base : base + min(exponent, 32)], "big")
    assert modexp_gas(data) == int(gas_cost(U256(base), U256(modulus), U256(exponent), U256(head)))
    b, e, m = (
        int.from_bytes(p, "big")
        for p in (padded[:base], padded[base : base + exponent], padded[base + exponent : base + exponent + modulus])
    )
    assert modexp(data) == ((pow(b, e, m) if m else 0).to_bytes(modulus, "big"))
