"""What whoever runs code is given, and what it gives back: the seam between the rules of transactions and the EVM."""

import msgspec

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log

# Whose logs show movements of wei, where a caller wants to see them (eth_simulateV1).
TRANSFER_ADDRESS = b"\xee" * 20
TRANSFER_TOPIC = int.from_bytes(keccak256(b"Transfer(address,address,uint256)"), "big")


class EvmCall(msgspec.Struct, gc=False):
    """The call or creation of a transaction whose gas is bought and whose nonce is used. Gas and wei.

    `to` is the contract, also one that is to be created; then `data` is its initcode. `code_at` is `to`, or the account
    that it delegates to.
    """

    gas: int
    gas_price: int
    sender: bytes
    to: bytes
    value: int
    data: bytes
    code_address: bytes
    is_create: bool = False


class EvmResult(msgspec.Struct, gc=False):
    """What became of it; the state has what it wrote. `error` is geth's text, None for success."""

    gas_left: int
    refund: int = 0
    error: str | None = None
    output: bytes = b""
    logs: tuple[Log, ...] = ()
    destroyed: tuple[bytes, ...] = ()
    """Contracts to remove once the fees are paid."""
