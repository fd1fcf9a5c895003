"""Recover the signer's address from an ECDSA signature."""

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.secp256k1 import recover

CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
HALF_CURVE_ORDER = CURVE_ORDER // 2


def recover_allowing_high_s(digest: bytes, r: int, s: int, parity: int) -> bytes:
    """Recover the signer's address without the low-s check of EIP-2. Raises InvalidTransaction on failure."""
    signature = r.to_bytes(32, "big") + s.to_bytes(32, "big") + bytes((parity,))
    try:
        return keccak256(recover(digest, signature))[12:]
    except ValueError as error:
        raise InvalidTransaction("invalid sender: recovery failed") from error


def recover_address(digest: bytes, r: int, s: int, parity: int) -> bytes:
    """Recover the signer's address, requiring a low s (EIP-2). Raises InvalidTransaction for an invalid signature."""
    if not 0 < r < CURVE_ORDER or not 0 < s <= HALF_CURVE_ORDER or parity not in (0, 1):
        raise InvalidTransaction("invalid transaction v, r, s values")
    return recover_allowing_high_s(digest, r, s, parity)
