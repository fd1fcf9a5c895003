"""The interpreter's main loop, which executes one instruction at a time.

Stack operations and jumps, which make up most code, are handled inline; py-evm implements all other instructions. The
stack holds only integers.
"""

from collections.abc import Callable
from typing import Any

from eth.exceptions import FullStack, Halt, InsufficientStack, InvalidInstruction, InvalidJumpDestination, OutOfGas

from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.assembler import opcode_name

STACK_LIMIT_WORDS = 1_024
DEADLINE_CHECK_STEPS = 64

OTHER, PUSH, DUP, SWAP, POP, JUMP, JUMPDEST = range(7)


def _opcode_table(value_of: Callable[[int], int]) -> bytes:
    return bytes(value_of(opcode) for opcode in range(256))


def _opcode_kind(opcode: int) -> int:
    for kind, first, last in ((PUSH, op.PUSH0, op.PUSH32), (DUP, op.DUP1, op.DUP16), (SWAP, op.SWAP1, op.SWAP16)):
        if first <= opcode <= last:
            return kind
    return {op.POP: POP, op.JUMP: JUMP, op.JUMPI: JUMP, op.JUMPDEST: JUMPDEST}.get(opcode, OTHER)


def _stack_inputs(opcode: int) -> int:
    by_kind = {DUP: opcode - op.DUP1 + 1, SWAP: opcode - op.SWAP1 + 2, POP: 1, JUMP: 2 if opcode == op.JUMPI else 1}
    return by_kind.get(_opcode_kind(opcode), 0)


_KINDS = _opcode_table(_opcode_kind)
_STACK_INPUTS = _opcode_table(_stack_inputs)  # required stack height, by opcode
_STATIC_GAS = _opcode_table(
    lambda opcode: {op.PUSH0: 2, op.POP: 2, op.JUMP: 8, op.JUMPI: 10, op.JUMPDEST: 1}.get(opcode, 3)
)


def run(frame: Any) -> None:
    """Run a frame to its end, raising its VM errors. The local `gas` replaces the meter for inline instructions."""
    meter = frame._gas_meter
    stack = frame._stack.values
    code = frame.msg.code.raw
    destinations = frame.msg.code.jump_destinations
    size = len(code)
    gas = meter.gas_remaining
    kinds = _KINDS
    prices = _STATIC_GAS
    needs = _STACK_INPUTS
    steps_until_check = DEADLINE_CHECK_STEPS
    pc = 0
    while True:
        opcode = code[pc] if pc < size else op.STOP
        pc += 1
        kind = kinds[opcode]
        if kind == OTHER:
            meter.gas_remaining = gas
            try:
                run_py_evm_opcode(frame, opcode, pc, stack)
            except Halt:
                return
            gas = meter.gas_remaining
        else:
            gas -= prices[opcode]
            need = needs[opcode]
            if len(stack) < need:
                raise InsufficientStack("stack underflow")
            if kind == PUSH:
                end = pc + opcode - op.PUSH0
                word = int.from_bytes(code[pc:end], "big")
                stack.append(word << 8 * (end - size) if end > size else word)
                pc = end
            elif kind == DUP:
                stack.append(stack[-need])
            elif kind == SWAP:
                stack[-1], stack[-need] = stack[-need], stack[-1]
            elif kind == POP:
                stack.pop()
            elif kind == JUMP and (target := jump(stack, need == 2, destinations)) is not None:
                pc = target
        if gas < 0:
            raise OutOfGas("static")
        if len(stack) > STACK_LIMIT_WORDS:
            raise FullStack("stack limit reached")
        steps_until_check -= 1
        if not steps_until_check:
            steps_until_check = DEADLINE_CHECK_STEPS
            frame.state.check_deadline()


def jump(stack: list[int], conditional: bool, destinations: bytes) -> int | None:
    """Execute JUMP or JUMPI. Return the target, or None if the condition is false."""
    target = stack.pop()
    if conditional and not stack.pop():
        return None
    if target >= len(destinations) or not destinations[target]:
        raise InvalidJumpDestination("bad jump")
    return target


def run_py_evm_opcode(frame: Any, opcode: int, next_pc: int, stack: list[Any]) -> None:
    """Execute one instruction through py-evm, which reads `next_pc` from the frame's code stream."""
    function = frame.opcodes.get(opcode)
    if function is None:
        raise InvalidInstruction(f"invalid opcode: {opcode_name(opcode)}")
    frame.code.program_counter = next_pc
    # Calling the object itself would recurse in C, and 1,024 nested calls would then need a large stack.
    function.__call__(computation=frame)
    if stack and type(stack[-1]) is not int:
        stack[-1] = int.from_bytes(stack[-1], "big")  # py-evm pushes at most one word, possibly as bytes
