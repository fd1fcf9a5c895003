"""Reconstruct the error message and gas cost that geth reports in traces for a failed instruction.

Geth checks before it executes: stack height, constant gas, memory size, then dynamic gas. The engines know
only that gas ran out, and where. This code runs once per failing frame, and only while tracing.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from eth.exceptions import (
    FullStack,
    InsufficientStack,
    InvalidInstruction,
    InvalidJumpDestination,
    OutOfBoundsRead,
    OutOfGas,
    VMError,
    WriteProtection,
)

from flashblocks.execution.errors import geth_error_text
from flashblocks.execution.evm import gas_costs
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.assembler import opcode_name

UINT64_END = 1 << 64
MEMORY_END_BYTES = 0x1FFFFFFFE0  # above this, geth's memory gas calculation overflows
GAS_COLD_ACCOUNT_SURCHARGE = gas_costs.GAS_COLD_ACCOUNT - gas_costs.GAS_WARM
INITCODE_SIZE_LIMIT_BYTES = 49_152  # EIP-3860
OUT_OF_GAS = "out of gas"
WRITE_PROTECTION_ERROR = "out of gas: write protection"
REENTRANCY_SENTRY_ERROR = "out of gas: not enough gas for reentrancy sentry"

# Geth's constant gas for the opcodes where it differs from py-evm's.
_CONSTANT_GAS = {
    **dict.fromkeys(
        (op.BALANCE, op.EXTCODESIZE, op.EXTCODEHASH, op.EXTCODECOPY, *op.CALL_ARGUMENTS), gas_costs.GAS_WARM
    ),
    **dict.fromkeys((op.EXP, *range(op.LOG0, op.LOG4 + 1)), 0),
}
_STACK_INPUTS = {
    **dict.fromkeys((*range(op.ADD, op.ADDMOD), op.EXP, op.SIGNEXTEND, *range(op.LT, op.CLZ), op.KECCAK256), 2),
    **dict.fromkeys((op.MSTORE, op.MSTORE8, op.SSTORE, op.TSTORE, op.RETURN, op.REVERT, op.JUMPI), 2),
    **dict.fromkeys((op.ISZERO, op.NOT, op.CLZ, op.BLOBHASH, op.CALLDATALOAD, op.BLOCKHASH, op.MLOAD), 1),
    **dict.fromkeys((op.TLOAD, op.POP, op.JUMP, op.SLOAD, op.BALANCE, op.EXTCODESIZE, op.EXTCODEHASH), 1),
    **dict.fromkeys((op.ADDMOD, op.MULMOD, op.CALLDATACOPY, op.CODECOPY, op.RETURNDATACOPY, op.MCOPY, op.CREATE), 3),
    **{op.SELFDESTRUCT: 1, op.EXTCODECOPY: 4, op.CREATE2: 4},
    **op.CALL_ARGUMENTS,
    **{op.DUP1 + number: number + 1 for number in range(16)},
    **{op.SWAP1 + number: number + 2 for number in range(16)},
    **{op.LOG0 + number: number + 2 for number in range(5)},
}
# The stack words on which gas depends, of the opcodes that the interpreter can fail before it has popped them.
_GAS_INPUTS = {**dict.fromkeys((op.EXP, *range(op.LOG0, op.LOG4 + 1)), 2), op.CREATE: 3, op.CREATE2: 3}
_GAS_DEPENDENT_ERRORS = (OutOfGas, WriteProtection, OutOfBoundsRead)  # geth computes the gas first
_WRITES = frozenset({op.SSTORE, op.TSTORE, *range(op.LOG0, op.LOG4 + 1), op.CREATE, op.CREATE2, op.SELFDESTRUCT})
# Stack positions, from the top, of the (offset, size) arguments of each memory range that an opcode accesses.
_MEMORY_RANGE_ARGUMENTS = {
    **dict.fromkeys((op.KECCAK256, op.RETURN, op.REVERT, *range(op.LOG0, op.LOG4 + 1)), ((0, 1),)),
    **dict.fromkeys((op.CALLDATACOPY, op.CODECOPY, op.RETURNDATACOPY), ((0, 2),)),
    **dict.fromkeys((op.CREATE, op.CREATE2), ((1, 2),)),
    **dict.fromkeys((op.CALL, op.CALLCODE), ((3, 4), (5, 6))),
    **dict.fromkeys((op.DELEGATECALL, op.STATICCALL), ((2, 3), (4, 5))),
    op.MCOPY: ((0, 2), (1, 2)),
    op.EXTCODECOPY: ((1, 3),),
}
_FIXED_MEMORY_ACCESS_BYTES = {op.MLOAD: 32, op.MSTORE: 32, op.MSTORE8: 1}
# Opcodes charged per 32-byte word: (stack position of the size argument, gas per word).
_PER_WORD_GAS = {
    op.KECCAK256: (1, 6),
    **dict.fromkeys((op.CALLDATACOPY, op.CODECOPY, op.RETURNDATACOPY, op.MCOPY), (2, 3)),
    op.EXTCODECOPY: (3, 3),
    op.CREATE: (2, 2),
    op.CREATE2: (2, 8),
}


class PreStepState(NamedTuple):
    """A frame's state before an instruction. `stack_words` holds the topmost words, with the top last."""

    gas: int
    stack_height: int
    stack_words: list[int]
    memory_bytes: int
    undo_length: int


class OpcodeFailure(NamedTuple):
    """Cost and error of a failed instruction. If it never `started`, geth reports the error on that step."""

    cost: int
    text: str
    started: bool = False


class FailedStep(NamedTuple):
    """An instruction that failed in revm, and its frame before it. `stack_words` is as in `PreStepState`."""

    opcode: int
    is_static: bool
    targets_jumpdest_byte: bool
    gas: int
    stack_height: int
    return_data_bytes: int
    stack_words: list[int]


def explain_failure(frame: Any, opcode: int, before: PreStepState, error: VMError) -> OpcodeFailure:
    """Return geth's cost and error for an instruction that failed in the interpreter."""
    failure = _early_failure(frame.opcodes, opcode, before, type(error))
    if failure is not None:
        return failure
    text = geth_error_text(error)
    if not isinstance(error, _GAS_DEPENDENT_ERRORS):
        return OpcodeFailure(before.gas - frame._gas_meter.gas_remaining, text, started=True)
    memory = _memory_gas(before.memory_bytes, _memory_end(opcode, before.stack_words))
    cost = _constant_gas(frame.opcodes, opcode) + memory + _dynamic_gas(frame, opcode, before)
    return OpcodeFailure(cost, text, started=not isinstance(error, OutOfGas))


def failure_text(frame_class: Any, step: FailedStep) -> str:
    """Return the error that `explain_failure` gives if the same instruction fails in the interpreter."""
    kind = _interpreter_error(frame_class, step)
    failure = _early_failure(frame_class.opcodes, step.opcode, step, kind)
    return geth_error_text(kind()) if failure is None else failure.text


def _interpreter_error(frame_class: Any, step: FailedStep) -> Any:
    """Return the error type of the interpreter's first check that fails. revm checks in another order."""
    opcode = step.opcode
    words = step.stack_words
    required = _STACK_INPUTS.get(opcode, 0)
    if opcode not in frame_class.opcodes or opcode == op.INVALID:
        return InvalidInstruction
    is_creation = opcode in (op.CREATE, op.CREATE2)
    if not is_creation and step.gas < frame_class.opcodes[opcode].gas_cost:
        return OutOfGas
    if opcode == op.CLZ and not frame_class.rules.osaka:
        return InvalidInstruction
    if step.is_static and opcode in _WRITES:
        return WriteProtection
    if opcode == op.SSTORE and step.gas <= gas_costs.GAS_SSTORE_SENTRY:
        return OutOfGas
    if step.stack_height < required:
        return InsufficientStack
    if opcode == op.CALL and step.is_static and words[-3]:
        return WriteProtection
    if opcode == op.RETURNDATACOPY and words[-2] + words[-3] > step.return_data_bytes:
        return OutOfBoundsRead
    if opcode in (op.JUMP, op.JUMPI):
        return InvalidInstruction if step.targets_jumpdest_byte else InvalidJumpDestination
    return FullStack if not required or op.DUP1 <= opcode <= op.DUP16 else OutOfGas


def _early_failure(
    opcodes: Mapping[int, Any], opcode: int, before: PreStepState | FailedStep, kind: type[VMError]
) -> OpcodeFailure | None:
    """Return the failure that geth finds before it knows the dynamic gas, if there is one."""
    constant = _constant_gas(opcodes, opcode)
    underflow = f"stack underflow ({before.stack_height} <=> {_STACK_INPUTS.get(opcode, 0)})"
    if kind is InsufficientStack:
        return OpcodeFailure(constant, underflow)
    if kind is FullStack:
        return OpcodeFailure(constant, "stack limit reached 1024 (1023)")
    if kind is InvalidInstruction:
        return OpcodeFailure(0, f"invalid opcode: {opcode_name(opcode)}", started=True)
    if kind not in _GAS_DEPENDENT_ERRORS:
        return None
    if before.gas < constant:
        return OpcodeFailure(constant, OUT_OF_GAS)
    if before.stack_height < _GAS_INPUTS.get(opcode, 0):
        return OpcodeFailure(constant, underflow)
    end = _memory_end(opcode, before.stack_words)
    if end >= UINT64_END - 31:
        return OpcodeFailure(constant, "gas uint64 overflow")
    if kind is WriteProtection and opcode in (op.SSTORE, op.CALL, op.SELFDESTRUCT):
        return OpcodeFailure(constant, WRITE_PROTECTION_ERROR)
    if end > MEMORY_END_BYTES:
        return OpcodeFailure(constant, f"{OUT_OF_GAS}: gas uint64 overflow")
    if opcode in op.CALL_ARGUMENTS:
        return OpcodeFailure(constant, f"{OUT_OF_GAS}: {OUT_OF_GAS}")
    if opcode in (op.CREATE, op.CREATE2) and before.stack_words[-3] > INITCODE_SIZE_LIMIT_BYTES and kind is OutOfGas:
        limit = f"code size {before.stack_words[-3]} limit {INITCODE_SIZE_LIMIT_BYTES}"
        return OpcodeFailure(constant, f"{OUT_OF_GAS}: max initcode size exceeded: {limit}")
    if opcode == op.SSTORE and before.gas <= gas_costs.GAS_SSTORE_SENTRY:
        return OpcodeFailure(0, REENTRANCY_SENTRY_ERROR)
    return None


def _constant_gas(opcodes: Mapping[int, Any], opcode: int) -> int:
    return _CONSTANT_GAS.get(opcode, opcodes[opcode].gas_cost if opcode in opcodes else 0)


def _memory_end(opcode: int, words: list[int]) -> int:
    if opcode in _FIXED_MEMORY_ACCESS_BYTES:
        return words[-1] + _FIXED_MEMORY_ACCESS_BYTES[opcode]
    spans = [(words[-1 - at], words[-1 - size]) for at, size in _MEMORY_RANGE_ARGUMENTS.get(opcode, ())]
    return max((at + size for at, size in spans if size), default=0)


def _memory_gas(size: int, end: int) -> int:
    old_words = (size + 31) // 32
    new_words = (end + 31) // 32
    return (
        3 * (new_words - old_words) + new_words * new_words // 512 - old_words * old_words // 512
        if new_words > old_words
        else 0
    )


def _dynamic_gas(frame: Any, opcode: int, before: PreStepState) -> int:
    """Return an instruction's gas other than its constant cost and memory expansion."""
    words = before.stack_words
    state = frame.state
    contract = frame.msg.storage_address
    if opcode in _PER_WORD_GAS:
        at, price = _PER_WORD_GAS[opcode]
        by_size = price * ((words[-1 - at] + 31) // 32)
        return by_size + (_cold_surcharge(frame, before, _address(words[-1])) if opcode == op.EXTCODECOPY else 0)
    if opcode == op.EXP:
        return 10 + gas_costs.GAS_EXP_BYTE * ((words[-2].bit_length() + 7) // 8)
    if op.LOG0 <= opcode <= op.LOG4:
        return 375 * (opcode - op.LOG0 + 1) + gas_costs.GAS_LOG_BYTE * words[-2]
    if opcode in (op.BALANCE, op.EXTCODESIZE, op.EXTCODEHASH):
        return _cold_surcharge(frame, before, _address(words[-1]))
    if opcode == op.SLOAD:
        return gas_costs.GAS_COLD_SLOT if _was_cold(state, before, (contract, words[-1])) else gas_costs.GAS_WARM
    if opcode == op.SSTORE:
        state.revert(before.undo_length)  # the frame fails anyway, so it is safe to retry with unlimited gas
        return UINT64_END - gas_costs.sstore(frame, state, contract, UINT64_END, words[-1], words[-2])
    if opcode == op.SELFDESTRUCT:
        beneficiary = _address(words[-1])
        new = 25_000 if state.account_is_empty(beneficiary) and state.get_balance(contract) else 0
        return new + (gas_costs.GAS_COLD_ACCOUNT if _was_cold(state, before, beneficiary) else 0)
    return 0


def _cold_surcharge(frame: Any, before: PreStepState, account: bytes) -> int:
    return GAS_COLD_ACCOUNT_SURCHARGE if _was_cold(frame.state, before, account) else 0


def _was_cold(state: Any, before: PreStepState, warm_key: Any) -> bool:
    if warm_key not in state.warm:
        return True
    return any(container is state.warm and key == warm_key for container, key, _ in state.undo[before.undo_length :])


def _address(word: int) -> bytes:
    return word.to_bytes(32, "big")[12:]
