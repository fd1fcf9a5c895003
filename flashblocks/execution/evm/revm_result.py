"""Decode revm's result of a call and apply its state writes. `engine/src/message.rs` defines the format.

The encoded result describes the call completely, so a node that receives it can apply it without running the code.
"""

from struct import Struct

from flashblocks.execution.evm.assembler import opcode_name
from flashblocks.execution.evm.message import EvmResult
from flashblocks.execution.evm.rejected_code import rejected_code_text
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import Code

DESTROYED = 1
NEW_CODE = 2
SIZE_BYTES = 4

_RESULT = Struct("<BBQqII")
_WRITTEN_ACCOUNT = Struct("<20sBQ32s")
_SIZE = Struct("<I")
_SLOT = Struct("32s32s")
_LOG_HEADS = tuple(Struct(f"<20sx{'32s' * count}I") for count in range(5))  # by the number of topics
_number = int.from_bytes

# Status codes of a call, and geth's error message for each.
_REVERTED = 1
_UNKNOWN_OPCODE = 10
_ERRORS = (
    None,
    "execution reverted",
    "out of gas",
    "write protection",
    "invalid jump destination",
    "stack underflow",
    "stack limit reached 1024 (1023)",
    "return data out of bounds",
    "contract address collision",
)


def _trace_size_bytes(result: bytes) -> int:
    """Return the size of the trace that precedes the result."""
    return SIZE_BYTES + int(_SIZE.unpack_from(result)[0])


def memory_pages(result: bytes) -> int:
    """Return the size of revm's memory after the call, in 64 KiB pages."""
    return int(_RESULT.unpack_from(result, _trace_size_bytes(result))[4])


def apply_result(
    state: BlockState, result: bytes, at: int = SIZE_BYTES, *, ran_on_this_state: bool = True
) -> EvmResult:
    """Decode the result at offset `at` and apply its writes to `state`.

    Pass `ran_on_this_state=False` if the call was executed on another copy of the state.
    """
    status, opcode, gas_left, refund, _, size = _RESULT.unpack_from(result, at)
    at += _RESULT.size + size
    output = result[at - size : at]
    error: str | None
    if status > _REVERTED and output:  # the code that a creation returned
        error = rejected_code_text(output)
        output = b""
    else:
        error = f"invalid opcode: {opcode_name(opcode)}" if status == _UNKNOWN_OPCODE else _ERRORS[status]
    (count,) = _SIZE.unpack_from(result, at)
    at += 4
    logs = []
    for _ in range(count):
        head = _LOG_HEADS[result[at + 20]]
        fields = head.unpack_from(result, at)
        data_at = at + head.size
        at = data_at + fields[-1]
        logs.append(Log(fields[0], fields[1:-1], result[data_at:at]))
    destroyed = _apply_account_writes(state, result, at, ran_on_this_state)
    return EvmResult(gas_left, refund, error, output, tuple(logs), destroyed)


def _apply_account_writes(state: BlockState, result: bytes, at: int, ran_on_this_state: bool) -> tuple[bytes, ...]:
    """Apply the account writes of a result, and return the addresses that self-destructed."""
    (count,) = _SIZE.unpack_from(result, at)
    at += 4
    destroyed: tuple[bytes, ...] = ()
    for _ in range(count):
        address, flags, nonce, balance = _WRITTEN_ACCOUNT.unpack_from(result, at)
        at += _WRITTEN_ACCOUNT.size
        if flags & NEW_CODE:
            end = at + 4 + _SIZE.unpack_from(result, at)[0]
            code = Code.from_bytes(result[at + 4 : end])
            at = end
        else:
            code = state.code_of(address)
        (slots,) = _SIZE.unpack_from(result, at)
        at += 4
        if flags & DESTROYED:
            destroyed += (address,)
        state.write(address, (nonce, _number(balance), code))
        if slots:
            end = at + 64 * slots
            words = _decode_slots(result[at:end])
            if not ran_on_this_state:  # read the old values first, which the undo log needs
                for slot, _ in words:
                    state.get_storage(address, slot)
            state.write_slots(address, words)
            at = end
    return destroyed


def _decode_slots(data: bytes) -> list[tuple[int, int]]:
    return [(_number(slot), _number(value)) for slot, value in _SLOT.iter_unpack(data)]
