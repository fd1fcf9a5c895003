"""Decode the trace that revm records (`engine/src/trace.rs`), and report it to a tracer as the interpreter would.

Importing this module imports py-evm, whose errors the tracers receive.
"""

from struct import Struct

from eth.exceptions import (
    ContractCreationCollision,
    InsufficientFunds,
    OutOfGas,
    Revert,
    StackDepthLimit,
    VMError,
)

from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.frame import frame_class
from flashblocks.execution.evm.opcode_failure import FailedStep, failure_text
from flashblocks.execution.evm.precompiles import PrecompileCall
from flashblocks.execution.evm.rejected_code import rejected_code_text
from flashblocks.execution.evm.traced_frame import TRACE_ACCESSES
from flashblocks.execution.state.block_state import BlockState

ENTER, LEAVE, LOG, FAILURE, SUBCALL_LOGS, DISCARDED = range(6)

# How a call ended. An outcome that is not named here is a lack of gas, follows a FAILURE event, or has rejected code.
SUCCEEDED = 0
REVERTED = 1
COLLIDED = 8
TOO_DEEP = 11
OUT_OF_FUNDS = 12
PRECOMPILE_FAILED = 13

_ERROR_TYPES = {
    COLLIDED: ContractCreationCollision,
    OUT_OF_FUNDS: InsufficientFunds,
}
_ENTER_RECORD = Struct("<B20s20sQ32sI")
_LEAVE_RECORD = Struct("<BQI")
_LOG_RECORDS = tuple(Struct(f"<20sx{'32s' * count}I") for count in range(5))  # by the number of topics
_FAILURE_RECORD = Struct("<B??QIII")
_ACCESS_RECORD = Struct("<B20s32s")
_COUNT = Struct("<I")
_number = int.from_bytes


class InstructionFailed(VMError):  # type: ignore[misc]
    """The error of a call that ended at a failed instruction, which is `step`."""

    def __init__(self, text: str, step: FailedStep) -> None:
        super().__init__(text)
        self.step = step


def replay_trace(trace: bytes, state: BlockState) -> bool:
    """Invoke the hooks of the state's tracer for each event. Return False if revm has discarded the trace.

    The call's writes must not have been applied to `state` yet. Raises OutOfTime, and the tracer's errors.
    """
    if trace == bytes((DISCARDED,)):
        return False
    if state.tracer.revm_details == TRACE_ACCESSES:
        on_access = state.tracer.on_access
        for kind, account, slot in _ACCESS_RECORD.iter_unpack(trace):
            on_access(kind, account, _number(slot))
    else:
        _replay_calls(trace, state)
    return True


def _replay_calls(trace: bytes, state: BlockState) -> None:
    tracer = state.tracer
    error: VMError | None = None
    to = data = b""
    at = gas = 0
    end = len(trace)
    while at < end:
        event = trace[at]
        at += 1
        if event == ENTER:
            kind, sender, to, gas, value, size = _ENTER_RECORD.unpack_from(trace, at)
            at += _ENTER_RECORD.size + size
            data = trace[at - size : at]
            tracer.on_enter(kind, sender, to, data, gas, None if kind == op.STATICCALL else _number(value))
        elif event == LEAVE:
            outcome, gas_used, size = _LEAVE_RECORD.unpack_from(trace, at)
            at += _LEAVE_RECORD.size + size
            output = trace[at - size : at]
            if outcome == PRECOMPILE_FAILED:
                error = _precompile_error(state, to, data, gas)
            elif outcome != SUCCEEDED and error is None:
                error = _call_error(outcome, output)
            tracer.on_exit(gas_used, output if outcome <= REVERTED else b"", error)
            error = None
        elif event == LOG:
            head = _LOG_RECORDS[trace[at + 20]]
            address, *topics, size = head.unpack_from(trace, at)
            at += head.size + size
            tracer.on_log(address, tuple(map(_number, topics)), trace[at - size : at])
        elif event == FAILURE:
            *fields, size = _FAILURE_RECORD.unpack_from(trace, at)
            at += _FAILURE_RECORD.size + size
            words = [_number(trace[offset : offset + 32]) for offset in range(at - 32, at - size - 1, -32)]
            step = FailedStep._make((*fields, words))
            error = InstructionFailed(failure_text(frame_class(state), step), step)
        elif event == SUBCALL_LOGS:
            tracer.on_subcall_logs(_COUNT.unpack_from(trace, at)[0])
            at += _COUNT.size
        else:  # an access begins with its opcode
            kind, account, slot = _ACCESS_RECORD.unpack_from(trace, at - 1)
            at += _ACCESS_RECORD.size - 1
            tracer.on_access(kind, account, _number(slot))


def _call_error(outcome: int, output: bytes) -> VMError:
    if outcome == REVERTED:
        return Revert(output)
    if output:
        return VMError(rejected_code_text(output))
    if outcome == TOO_DEEP:
        return StackDepthLimit("max call depth exceeded")
    return _ERROR_TYPES.get(outcome, OutOfGas)("")


def _precompile_error(state: BlockState, address: bytes, data: bytes, gas: int) -> VMError:
    """Repeat a failed call with the interpreter's precompile, because revm's do not say why they fail."""
    state.check_deadline()
    try:
        frame_class(state)._precompiles[address](PrecompileCall(state, _number(address), gas, memoryview(data)))
    except VMError as error:
        error.__traceback__ = error.__context__ = error.__cause__ = None  # they would form a reference cycle
        return error
    raise AssertionError(f"precompile 0x{address.hex()} fails only in revm")
