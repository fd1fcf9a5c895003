"""Input and output of an EVM backend: the interface between transaction processing and the EVM."""

import msgspec

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log

# Address of the synthetic logs that record ether transfers (eth_simulateV1's traceTransfers).
TRANSFER_ADDRESS = b"\xee" * 20
TRANSFER_TOPIC = int.from_bytes(keccak256(b"Transfer(address,address,uint256)"), "big")


class EvmCall(msgspec.Struct, gc=False):
    """The top-level call or creation of a transaction, after its gas is bought and its nonce incremented.

    For a creation, `to` is the new contract's address and `data` its initcode. `code_address` is `to`, or the account
    to which `to` delegates. Prices and values are in wei.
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
    """The result of an `EvmCall`, whose writes are already in the state. `error` is geth's message, or None."""

    gas_left: int
    refund: int = 0
    error: str | None = None
    output: bytes = b""
    logs: tuple[Log, ...] = ()
    destroyed: tuple[bytes, ...] = ()
    """Self-destructed contracts, to be removed after the fees are paid."""
