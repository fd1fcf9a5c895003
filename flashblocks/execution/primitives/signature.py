"""Who signed: the address from a signature."""

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.secp256k1 import recover

CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
HALF_CURVE_ORDER = CURVE_ORDER // 2


def recover_allowing_high_s(digest: bytes, r: int, s: int, parity: int) -> bytes:
    """The address whose key signed `digest`, whatever half s lies in; raises InvalidTransaction when none can have."""
    signature = r.to_bytes(32, "big") + s.to_bytes(32, "big") + bytes((parity,))
    try:
        return keccak256(recover(digest, signature))[12:]
    except ValueError as error:
        raise InvalidTransaction("invalid sender: recovery failed") from error


def recover_address(digest: bytes, r: int, s: int, parity: int) -> bytes:
    """The signer's address; raises InvalidTransaction when there can be none (EIP-2: s must be in the lower half)."""
    if not 0 < r < CURVE_ORDER or not 0 < s <= HALF_CURVE_ORDER or parity not in (0, 1):
        raise InvalidTransaction("invalid transaction v, r, s values")
    return recover_allowing_high_s(digest, r, s, parity)
