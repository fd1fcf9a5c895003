"""What can be wrong with input to the execution rules; anything else that is raised is our own bug."""


class ExecutionError(Exception):
    """The base of every refusal of this room; the text is what a client may be shown."""


class InvalidTransaction(ExecutionError):
    """A transaction that cannot be included here and now; the texts are geth's where geth has one."""


class InvalidBlock(ExecutionError):
    """A block that breaks a rule of the chain."""


class InvalidAttributes(ExecutionError):
    """Payload attributes from which no valid block can be built."""


class InvalidEncoding(ExecutionError):
    """Bytes that are not canonical RLP of the expected shape."""


class MissingState(ExecutionError):
    """A trie node or a contract code that this partial state (a witness) does not contain."""


class StateNotFetched(MissingState):
    """A forked chain does not hold this account yet, or this slot of it: who can read it there may try again."""

    def __init__(self, address: bytes, slot: int | None = None) -> None:
        place = "" if slot is None else f", slot {slot:#x}"
        super().__init__(f"not read from the forked chain yet: 0x{address.hex()}{place}")
        self.address, self.slot = address, slot


class CallReverted(ExecutionError):
    """A gas estimate found that the call fails at any gas limit; `revert_data` is the contract's answer."""

    def __init__(self, text: str, revert_data: bytes = b"") -> None:
        super().__init__(text)
        self.revert_data = revert_data


class OutOfTime(ExecutionError):
    """The caller's deadline passed while a transaction ran. Says nothing about the transaction's validity."""


class WasmTrap(Exception):
    """The EVM's engine did what it may not: a fault of its own, not of what it ran. It is not to be used again."""


class CallCannotStart(ExecutionError):
    """The first call of a transaction cannot begin: the sender has less than it sends. Only a deposit gets that far."""


_ERROR_TEXTS = {
    "Revert": "execution reverted",
    "OutOfGas": "out of gas",
    "InvalidJumpDestination": "invalid jump destination",
    "InsufficientStack": "stack underflow",
    "FullStack": "stack limit reached 1024 (1023)",
    "WriteProtection": "write protection",
    "OutOfBoundsRead": "return data out of bounds",
    "ContractCreationCollision": "contract address collision",
    "ReservedBytesInCode": "invalid code: must not begin with 0xef",
    "InsufficientFunds": "insufficient balance for transfer",
}


def geth_error_text(error: Exception) -> str:
    """geth's words for why an execution failed; whoever looked on has found more exact ones (`evm.failure`)."""
    exact: str | None = getattr(error, "exact_text", None)
    return exact or _ERROR_TEXTS.get(type(error).__name__, str(error))
