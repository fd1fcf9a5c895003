"""Encoders of the transactions and calls that only tests send."""

from collections.abc import Mapping

from flashblocks.execution.evm.assembler import selector
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.post_exec import POST_EXEC_TYPE, POST_EXEC_VERSION
from flashblocks.execution.primitives.rlp import RlpItem, encode, minimal_bytes
from flashblocks.execution.primitives.signing import sign_digest
from flashblocks.execution.primitives.transaction import AUTHORIZATION_MAGIC, Authorization


def sign_authorization(private_key: bytes, chain_id: int, address: bytes, nonce: int) -> Authorization:
    """Sign an EIP-7702 authorization that delegates the key's account to the code at `address`."""
    message = encode([minimal_bytes(chain_id), address, minimal_bytes(nonce)])
    r, s, parity = sign_digest(keccak256(AUTHORIZATION_MAGIC + message), private_key)
    return Authorization(chain_id, address, nonce, parity, r, s)


def encode_post_exec(number: int, refunds: Mapping[int, int]) -> bytes:
    """Encode the post-exec transaction of block `number`; `refunds` is gas by transaction index."""
    entries: list[RlpItem] = [[minimal_bytes(index), minimal_bytes(gas)] for index, gas in sorted(refunds.items())]
    return bytes((POST_EXEC_TYPE,)) + encode([minimal_bytes(POST_EXEC_VERSION), minimal_bytes(number), entries])


def balance_of_calldata(owner: bytes) -> bytes:
    """Return the calldata for ``balanceOf(owner)``."""
    return selector("balanceOf(address)") + owner.rjust(32, b"\0")
