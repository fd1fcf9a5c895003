"""Calls a precompile without an EVM, and encodes curve points and proofs as its input."""

import hashlib
from typing import Any

from eth.exceptions import VMError

from flashblocks.execution.evm import precompiles

BN_ORDER = 21888242871839275222246405745257275088548364400416034343698204186575808495617
BLS_ORDER = 0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001

COMMITMENT = "a3c9330a06642467615c00ef352b887068536b670fd7bdae362414d378cf1b3a88fe3eb4264a88612814aecf8fd6acfc"
KZG_Y = "3a0a770383968dd2465a442b0d317a924bfe49bbd378b6c5274e92b06a7f6786"
KZG_PROOF = "813ca1804eedcbb52ee9abe2ee54ef5c3e1930fc7bc7d4c1d4613d8b4bd7dd123c7dae53dea1a3fa9b29899e2a5a8b3a"


class Message:
    def __init__(self, data: bytes) -> None:
        self.data = self.data_as_bytes = data


class Computation:
    """The minimal computation interface that a precompile uses."""

    def __init__(self, data: bytes) -> None:
        self.msg = Message(data)
        self._output = b""
        self.gas = 0

    def consume_gas(self, amount: int, reason: str) -> None:
        self.gas += amount

    @property
    def output(self) -> bytes:
        return self._output

    @output.setter
    def output(self, value: bytes) -> None:
        self._output = value


def run(table: Any, number: int, data: bytes) -> tuple[bytes, int] | None:
    computation = Computation(data)
    try:
        table[precompiles.address(number)](computation)
    except VMError:
        return None
    return computation.output, computation.gas


def word(value: int) -> bytes:
    return int(value).to_bytes(32, "big")


def bn_g1(k: int) -> bytes:
    from py_ecc.optimized_bn128 import G1, multiply, normalize

    if k % BN_ORDER == 0:
        return bytes(64)
    x, y = normalize(multiply(G1, k))
    return word(x) + word(y)


def bn_g2(k: int) -> bytes:
    from py_ecc.optimized_bn128 import G2, multiply, normalize

    if k % BN_ORDER == 0:
        return bytes(128)
    x, y = normalize(multiply(G2, k))
    return b"".join(word(c) for c in (x.coeffs[1], x.coeffs[0], y.coeffs[1], y.coeffs[0]))


def bls_g1(k: int) -> bytes:
    from py_ecc.optimized_bls12_381 import G1, multiply, normalize

    if k % BLS_ORDER == 0:
        return bytes(128)
    return b"".join(int(c).to_bytes(64, "big") for c in normalize(multiply(G1, k)))


def bls_g2(k: int) -> bytes:
    from py_ecc.optimized_bls12_381 import G2, multiply, normalize

    if k % BLS_ORDER == 0:
        return bytes(256)
    x, y = normalize(multiply(G2, k))
    return b"".join(int(c).to_bytes(64, "big") for c in (*x.coeffs, *y.coeffs))


def bls_g1_outside_subgroup() -> bytes:
    """Return a point that is on the curve but not in the subgroup."""
    p = 0x1A0111EA397FE69A4B1BA7B6434BACD764774B84F38512BF6730D2A0F6B0F6241EABFFFEB153FFFFB9FEFFFFFFFFAAAB
    x = 4
    while True:
        y = pow(x**3 + 4, (p + 1) // 4, p)
        if y * y % p == (x**3 + 4) % p:
            return x.to_bytes(64, "big") + y.to_bytes(64, "big")
        x += 1


def kzg_input(commitment: bytes, z: bytes, y: bytes, proof: bytes) -> bytes:
    return b"\1" + hashlib.sha256(commitment).digest()[1:] + z + y + commitment + proof
