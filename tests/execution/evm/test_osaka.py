"""Osaka's EVM changes: CLZ and the new precompile prices and limits, checked against the values in the EIPs."""

from typing import Any

import pytest
from eth.exceptions import OutOfGas

from flashblocks.execution.chain_spec import JOVIAN, KARST, OSAKA
from flashblocks.execution.evm import precompiles
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.evm.modexp import modexp_gas
from flashblocks.execution.rpc.calls import call
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from tests.execution.evm.precompile_calls import Computation, run, word

TARGET = b"\x61" * 20
TABLE = precompiles.table(KARST)

CLZ = [(0, 256), (1, 255), (2**200, 55), (2**254, 1), (2**255 - 1, 1), (2**255, 0), (2**256 - 1, 0)]


@pytest.mark.usefixtures("each_engine")
def test_clz(new_chain: Any) -> None:
    # The SLOAD lifts the gas above the calldata floor (EIP-7623), which would otherwise hide the cost of CLZ.
    code = assemble("9 sload pop push0 calldataload") + b"\x1e" + assemble("push0 mstore 32 push0 return")
    plain = assemble("9 sload pop push0 calldataload push0 mstore 32 push0 return")
    account = Account(1, 0, Code.from_bytes(code), None)
    other = Account(1, 0, Code.from_bytes(plain), None)
    before, since = (
        new_chain({TARGET: account, b"\x62" * 20: other}, jovian_time=0, **more) for more in ({}, {"karst_time": 0})
    )
    for chain in (since, before, since):
        for value, zeros in CLZ:
            found = call(chain.spec, chain.head, chain.state, to=TARGET, data=word(value), gas=100_000)
            if chain is before:
                assert (found.error, found.gas_used) == ("invalid opcode: CLZ", 100_000)
                continue
            assert found.output == word(zeros)
            without = call(chain.spec, chain.head, chain.state, to=b"\x62" * 20, data=word(value))
            assert found.gas_used - without.gas_used == 5


def modexp_input(base: bytes, exponent: bytes, modulus: bytes) -> bytes:
    return word(len(base)) + word(len(exponent)) + word(len(modulus)) + base + exponent + modulus


ONES = b"\xff" * 32
TWO = b"\2"
FIVE = b"\5"


@pytest.mark.parametrize(
    ("data", "gas", "output"),
    [
        (b"", 500, b""),
        (bytes(96), 500, b""),
        (modexp_input(TWO, b"\3", FIVE), 500, b"\3"),
        (modexp_input(ONES, ONES, b"\xff" * 31 + b"\xfe"), 4_080, word(1)),
        (modexp_input(TWO, b"\x80" + bytes(32), FIVE), 4_336, b"\1"),  # the first 32 bytes of the exponent count
        (modexp_input(TWO, bytes(32) + b"\1", FIVE), 500, b"\2"),
        (modexp_input(TWO, bytes(1_024), FIVE), 253_952, b"\1"),
        (modexp_input(b"\3" * 1_024, TWO, b"\xff" * 1_024), 32_768, None),
    ],
    ids=[f"M{number}" for number in ("1", "1b", "2", "3", "4", "5", "6", "7")],
)
def test_modexp(data: bytes, gas: int, output: bytes | None) -> None:
    found = run(TABLE, precompiles.MODEXP, data)
    assert found is not None
    assert found[1] == gas
    if output is None:
        assert int.from_bytes(found[0], "big") == int.from_bytes(b"\3" * 1_024, "big") ** 2 % (2**8192 - 1)
    else:
        assert found[0] == output


@pytest.mark.parametrize("place", range(3))
def test_modexp_rejects_any_length_above_1024(place: int) -> None:
    lengths = [0, 0, 0]
    lengths[place] = 1_025
    with pytest.raises(OutOfGas):
        TABLE[precompiles.address(precompiles.MODEXP)](Computation(b"".join(word(length) for length in lengths)))
    assert run(precompiles.table(JOVIAN), precompiles.MODEXP, b"".join(word(length) for length in lengths)) is not None


@pytest.mark.parametrize(
    ("size", "old", "new"),
    [
        (64, (200, 200, 341), (500, 500, 2_048)),
        (128, (200, 200, 1_365), (512, 512, 8_192)),
        (256, (341, 341, 5_461), (2_048, 2_048, 32_768)),
        (512, (1_365, 1_365, 21_845), (8_192, 8_192, 131_072)),
        (1_024, (5_461, 5_461, 87_381), (32_768, 32_768, 524_288)),
    ],
)
def test_modexp_gas_matches_eip_7883(size: int, old: tuple[int, ...], new: tuple[int, ...]) -> None:
    inputs = [modexp_input(b"\7" * size, exponent, b"\x0b" * size) for exponent in (b"\2", b"\3", b"\1\0\1")]
    assert tuple(modexp_gas(data) for data in inputs) == old
    assert tuple(modexp_gas(data, osaka=True) for data in inputs) == new


# Corner cases of EIP-7951: x above the order of the curve, a result at infinity. Hash, r, s, x, y.
P256 = [
    (
        "bb5a52f42f9c9261ed4361f59422a1e30036e7c32b270c8807a419feca605023"
        "000000000000000000000000000000004319055358e8617b0c46353d039cdaab"
        "ffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc63254e"
        "0ad99500288d466940031d72a9f5445a4d43784640855bf0a69874d2de5fe103"
        "c5011e6ef2c42dcd50d5d3d29f99ae6eba2c80c9244f4c5422f0979ff0c3ba5e",
        word(1),
    ),
    (
        "bb5a52f42f9c9261ed4361f59422a1e30036e7c32b270c8807a419feca605023"
        "7fffffff800000007fffffffffffffffde737d56d38bcf4279dce5617e3192a8"
        "555555550000000055555555555555553ef7a8e48d07df81a693439654210c70"
        "b533d4695dd5b8c5e07757e55e6e516f7e2c88fa0239e23f60e8ec07dd70f287"
        "1b134ee58cc583278456863f33c3a85d881f7d4a39850143e29d4eaf009afe47",
        b"",
    ),
    *[("00" * size, b"") for size in (0, 100, 160, 161)],
]


@pytest.mark.parametrize(("data", "output"), P256)
def test_p256(data: str, output: bytes) -> None:
    assert run(TABLE, precompiles.P256_VERIFY, bytes.fromhex(data)) == (output, 6_900)


def test_pairing_input_limit_applies_to_karst_but_not_osaka() -> None:
    pairing = precompiles.address(precompiles.BN254_PAIRING)
    data = bytes(57_600 + 192)
    with pytest.raises(OutOfGas, match="above 57600"):
        TABLE[pairing](Computation(data))
    precompiles.table(OSAKA)[pairing](Computation(data))
