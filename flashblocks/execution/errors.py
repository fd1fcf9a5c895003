"""Errors that invalid input causes in execution. Any other exception indicates a bug in this package."""


class ExecutionError(Exception):
    """Base class of the errors that reject input to execution. The message is safe to show to a client."""


class InvalidTransaction(ExecutionError):
    """A transaction that cannot be included on the current state. Messages match geth's where geth has one."""


class InvalidBlock(ExecutionError):
    """A block that violates a consensus rule."""


class InvalidAttributes(ExecutionError):
    """Payload attributes from which no valid block can be built."""


class InvalidEncoding(ExecutionError):
    """Bytes that are not canonical RLP of the expected shape."""


class MissingState(ExecutionError):
    """A partial state (a witness) lacks a required trie node or contract code."""


class StateNotFetched(MissingState):
    """An account or slot has not been fetched from the forked chain yet. The caller may fetch it and retry."""

    def __init__(self, address: bytes, slot: int | None = None) -> None:
        slot_text = "" if slot is None else f", slot {slot:#x}"
        super().__init__(f"state not fetched from the forked chain yet: 0x{address.hex()}{slot_text}")
        self.address = address
        self.slot = slot


class CallReverted(ExecutionError):
    """Gas estimation found that the call fails at every gas limit. `revert_data` is the contract's revert output."""

    def __init__(self, text: str, revert_data: bytes = b"") -> None:
        super().__init__(text)
        self.revert_data = revert_data


class OutOfTime(ExecutionError):
    """The caller's deadline passed while a transaction was executing. The transaction may still be valid."""


class WasmTrap(Exception):
    """The WebAssembly EVM trapped, through its own fault and not the contract's. The instance must not be reused."""


class CallCannotStart(ExecutionError):
    """The top-level call cannot start, for example because its value exceeds the balance.

    Only deposits get this far.
    """


_ERROR_TEXTS = {
    "Revert": "execution reverted",
    "OutOfGas": "out of gas",
    "InvalidJumpDestination": "invalid jump destination",
    "InsufficientStack": "stack underflow",
    "FullStack": "stack limit reached 1024 (1023)",
    "WriteProtection": "write protection",
    "OutOfBoundsRead": "return data out of bounds",
    "ContractCreationCollision": "contract address collision",
    "InsufficientFunds": "insufficient balance for transfer",
}


def geth_error_text(error: Exception) -> str:
    """Return geth's message for an EVM error, preferring the exact one set while tracing (`evm.opcode_failure`)."""
    exact: str | None = getattr(error, "exact_text", None)
    return exact or _ERROR_TEXTS.get(type(error).__name__, str(error))
