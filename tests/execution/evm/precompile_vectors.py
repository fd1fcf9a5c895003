"""Valid and mutated inputs of every precompile, for comparisons between implementations."""

import random

from eth.exceptions import OutOfGas, VMError

from flashblocks.execution.chain_spec import ISTHMUS
from flashblocks.execution.evm import precompiles
from tests.execution.evm.precompile_calls import (
    BLS_ORDER,
    BN_ORDER,
    COMMITMENT,
    KZG_PROOF,
    KZG_Y,
    Computation,
    bls_g1,
    bls_g1_outside_subgroup,
    bls_g2,
    bn_g1,
    bn_g2,
    kzg_input,
    word,
)

GAS = 200_000  # more would let a mutated blake2f input run for hours in EELS
NATIVE = precompiles.table(ISTHMUS)

# EIP-152: state, message "abc", offset and flag after the four bytes of the number of rounds; then the output.
BLAKE2_STATE = (
    "48c9bdf267e6096a3ba7ca8485ae67bb2bf894fe72f36e3cf1361d5f3af54fa5"
    "d182e6ad7f520e511f6c3e2b8c68059b6bbd41fbabd9831f79217e1319cde05b"
)
BLAKE2_REST = "616263" + "00" * 125 + "0300000000000000" + "0000000000000000"

# RIP-7212's first test case: hash, r, s, x, y.
P256_VALID_INPUT = bytes.fromhex(
    "4cee90eb86eaa050036147a12d49004b6b9c72bd725d39d4785011fe190f0b4d"
    "a73bd4903f0ce3b639bbbf6e8e80d16931ff4bcf5993d58468e8fb19086e8cac"
    "36dbcd03009df8c59286b162af3bd7fcc0450c9aa81be5d10d312af6c66b1d60"
    "4aebd3099c618202fcfe16ae7770b0c49ab5eadf74b754204a3bb6060e44eff3"
    "7618b065f9832de4ca6ca971a7a1adc826d0f7c00181a5fb2ddf79ae00b4e10e"
)

# A pairing takes a second in Python; point evaluation costs a second to set up.
SLOW_IN_PYTHON = (0x08, 0x0A, 0x0F)


class GasLimitedComputation(Computation):
    """A computation that runs out of gas above `GAS`."""

    def consume_gas(self, amount: int, reason: str) -> None:
        super().consume_gas(amount, reason)
        if self.gas > GAS:
            raise OutOfGas(reason)


def run_ours(number: int, data: bytes) -> tuple[bytes, int] | None:
    """Run our precompile and return (output, gas), or None if it fails."""
    computation = GasLimitedComputation(data)
    try:
        NATIVE[precompiles.address(number)](computation)
    except VMError:
        return None
    return computation.output, computation.gas


def valid_inputs(rng: random.Random) -> dict[int, list[bytes]]:
    """Return valid inputs for each precompile, by number."""
    a = rng.randrange(1, BN_ORDER)
    b = rng.randrange(1, BLS_ORDER)
    g1 = bls_g1(b)
    g2 = bls_g2(b + 1)
    bn1 = bn_g1(a)
    bn2 = bn_g2(a + 1)
    modexp = word(3) + word(2) + word(33) + rng.randbytes(38)
    return {
        0x01: [rng.randbytes(32) + word(27) + word(a) + word(a + 1)],
        0x02: [b"", rng.randbytes(77)],
        0x03: [b"", rng.randbytes(77)],
        0x04: [b"", rng.randbytes(77)],
        0x05: [modexp, word(1) + word(40) + word(32) + rng.randbytes(73)],
        0x06: [bn1 + bn_g1(3), bn1 + bytes(64), bn1],
        0x07: [bn1 + rng.randbytes(32), bn1 + word(BN_ORDER)],
        0x08: [bn1 + bn2, bn1 + bn2 + bn_g1(BN_ORDER - a) + bn2],
        0x09: [bytes.fromhex("0000000c" + BLAKE2_STATE + BLAKE2_REST + "01")],
        0x0A: [kzg_input(bytes.fromhex(COMMITMENT), word(5), bytes.fromhex(KZG_Y), bytes.fromhex(KZG_PROOF))],
        0x0B: [g1 + bls_g1(7), g1 + bytes(128), bls_g1_outside_subgroup() + g1],
        0x0C: [g1 + rng.randbytes(32), g1 + word(3) + bls_g1(9) + word(BLS_ORDER + 5)],
        0x0D: [g2 + bls_g2(7), g2 + bytes(256)],
        0x0E: [g2 + rng.randbytes(32)],
        0x0F: [g1 + g2, g1 + bls_g2(2) + bls_g1(BLS_ORDER - b) + bls_g2(2)],
        0x10: [bytes(16) + b"\1" + rng.randbytes(47)],
        0x11: [bytes(16) + b"\1" + rng.randbytes(47) + bytes(16) + b"\2" + rng.randbytes(47)],
    }


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Return `data` extended, truncated or with one bit flipped."""
    kind = rng.randrange(4)
    if kind == 0 or not data:
        return data + rng.randbytes(rng.choice([1, 32]))
    if kind == 1:
        return data[: rng.randrange(len(data))]
    at = rng.randrange(len(data))
    return data[:at] + bytes((data[at] ^ 1 << rng.randrange(8),)) + data[at + 1 :]
