"""A small EVM assembler, so that the genesis contracts are readable source instead of opaque hex."""

from collections.abc import Mapping

from flashblocks.execution.primitives.keccak import keccak256

LABEL_BYTES = 2
ERROR_SELECTOR = bytes.fromhex("08c379a0")  # Error(string), the revert data of Solidity's require

_MNEMONICS_BY_FIRST_OPCODE = {
    0x00: "stop add mul sub div sdiv mod smod addmod mulmod exp signextend",
    0x10: "lt gt slt sgt eq iszero and or xor not byte shl shr sar clz",
    0x20: "keccak256",
    0x30: "address balance origin caller callvalue calldataload calldatasize calldatacopy codesize codecopy gasprice "
    "extcodesize extcodecopy returndatasize returndatacopy extcodehash blockhash coinbase timestamp number prevrandao "
    "gaslimit chainid selfbalance basefee blobhash blobbasefee",
    0x50: "pop mload mstore mstore8 sload sstore jump jumpi pc msize gas jumpdest tload tstore mcopy push0",
    0xF0: "create call callcode return delegatecall create2",
    0xFA: "staticcall",
    0xFD: "revert invalid selfdestruct",
}
OPCODES = {
    name: first + offset
    for first, names in _MNEMONICS_BY_FIRST_OPCODE.items()
    for offset, name in enumerate(names.split())
}
OPCODES.update({f"dup{n}": 0x7F + n for n in range(1, 17)})
OPCODES.update({f"swap{n}": 0x8F + n for n in range(1, 17)})
OPCODES.update({f"log{n}": 0xA0 + n for n in range(5)})


_GETH_OPCODE_NAMES = {opcode: name.upper() for name, opcode in OPCODES.items()}
_GETH_OPCODE_NAMES |= {0x5F + size: f"PUSH{size}" for size in range(33)}
_GETH_OPCODE_NAMES[OPCODES["prevrandao"]] = "DIFFICULTY"  # geth still uses the old name


def opcode_name(opcode: int) -> str:
    """Return an opcode's name as geth prints it."""
    return _GETH_OPCODE_NAMES.get(opcode) or f"opcode {opcode:#x} not defined"


def selector(signature: str) -> bytes:
    """Return a function's selector: the first four bytes of the hash of its signature."""
    return keccak256(signature.encode())[:4]


def dispatch(functions: Mapping[str, str]) -> str:
    """Return assembly that jumps to the called function's label, or falls through for an unknown selector.

    The selector stays at the bottom of the stack.
    """
    tests = [f"dup1 0x{selector(signature).hex()} eq @{label} jumpi" for signature, label in functions.items()]
    return "\n".join(["push0 calldataload 224 shr", *tests])


def return_string(text: str) -> str:
    """Return assembly that returns `text` as an ABI-encoded string."""
    return _exit_with_data("return", _abi_encode_string(text))


def revert_with_reason(text: str) -> str:
    """Return assembly that reverts like Solidity's `require(false, text)`."""
    return _exit_with_data("revert", ERROR_SELECTOR + _abi_encode_string(text))


def _abi_encode_string(text: str) -> bytes:
    encoded = text.encode()
    return (32).to_bytes(32, "big") + len(encoded).to_bytes(32, "big") + encoded + bytes(-len(encoded) % 32)


def _exit_with_data(mnemonic: str, data: bytes) -> str:
    words = [(at, data[at : at + 32].ljust(32, b"\0")) for at in range(0, len(data), 32)]
    return " ".join([*(f"0x{word.hex()} {at} mstore" for at, word in words), f"{len(data)} push0 {mnemonic}"])


def assemble(source: str) -> bytes:
    """Assemble `source` into bytecode.

    Instructions and `label:` definitions are separated by whitespace, and `;` starts a comment. A label is a JUMPDEST,
    and `@label` pushes its position. Hex and decimal numbers are pushed in as few bytes as they need.

    Raises:
        ValueError: If a mnemonic or label is unknown.
    """
    words = [word for line in source.splitlines() for word in line.split(";")[0].split()]
    code = bytearray()
    labels: dict[str, int] = {}
    uses: list[tuple[int, str]] = []
    for word in words:
        if word.endswith(":"):
            labels[word[:-1]] = len(code)
            code.append(0x5B)
        elif word.startswith("@"):
            code.append(0x5F + LABEL_BYTES)
            uses.append((len(code), word[1:]))
            code += bytes(LABEL_BYTES)
        elif word in OPCODES:
            code.append(OPCODES[word])
        else:
            code += _push(word)
    for at, label in uses:
        if label not in labels:
            raise ValueError(f"unknown label {label}")
        code[at : at + LABEL_BYTES] = labels[label].to_bytes(LABEL_BYTES, "big")
    return bytes(code)


def _push(word: str) -> bytes:
    if word.startswith("0x"):
        value = bytes.fromhex(word[2:])
    else:
        number = int(word)
        value = number.to_bytes(max(1, (number.bit_length() + 7) // 8), "big")
    if not 0 < len(value) <= 32:
        raise ValueError(f"cannot push {word}")
    return b"\x5f" if value == b"\0" else bytes((0x5F + len(value),)) + value
