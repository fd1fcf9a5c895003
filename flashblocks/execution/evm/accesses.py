"""The account or slot that an instruction is about to access, as geth's tracers find it on the stack."""

from collections.abc import Sequence

from flashblocks.execution.evm import opcodes as op

_ADDRESS_ON_TOP_OPCODES = frozenset({op.EXTCODECOPY, op.EXTCODEHASH, op.EXTCODESIZE, op.BALANCE, op.SELFDESTRUCT})


def instruction_access(opcode: int, stack: Sequence[int], contract: bytes) -> tuple[int, bytes, int] | None:
    """Return the arguments of `Tracer.on_access` for an instruction of `contract`. The top of the stack is last."""
    if not stack:
        return None
    if opcode in (op.SLOAD, op.SSTORE):
        return op.SLOAD, contract, stack[-1]
    if opcode in _ADDRESS_ON_TOP_OPCODES:
        return op.BALANCE, _address(stack[-1]), 0
    if opcode in op.CALL_ARGUMENTS and len(stack) > 4:
        return op.CALL, _address(stack[-2]), 0
    return None


def _address(word: int) -> bytes:
    return word.to_bytes(32, "big")[12:]
