"""The interpreter's call frames: py-evm's opcodes, precompiles and fork tables running on our own journal.

Importing this module imports py-evm (0.4 s). The rest of the package does not, so processes that never use the
interpreter avoid that cost.
"""

import sys
from collections.abc import Callable
from functools import cached_property
from typing import Any

import eth_hash.auto
from eth.exceptions import (
    Halt,
    InsufficientFunds,
    InvalidInstruction,
    OutOfGas,
    VMError,
    WriteProtection,
)
from eth.vm.code_stream import CodeStream
from eth.vm.forks.byzantium.opcodes import ensure_no_static
from eth.vm.forks.cancun.logic import selfdestruct_eip6780
from eth.vm.forks.cancun.opcodes import CANCUN_OPCODES
from eth.vm.forks.prague.computation import PragueComputation
from eth.vm.gas_meter import GasMeter
from eth.vm.memory import Memory
from eth.vm.opcode import as_opcode
from eth.vm.stack import Stack

from flashblocks.execution.chain_spec import ALL_RULES, Rules
from flashblocks.execution.errors import CallCannotStart, geth_error_text
from flashblocks.execution.evm import interpreter, precompiles
from flashblocks.execution.evm.gas_costs import expand_memory
from flashblocks.execution.evm.message import TRANSFER_ADDRESS, TRANSFER_TOPIC, EvmCall, EvmResult
from flashblocks.execution.evm.rejected_code import CODE_SIZE_LIMIT_BYTES, rejected_code_text
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import NO_CODE, Code

# One EVM frame is up to a dozen Python frames, and 1024 EVM frames may be nested.
RECURSION_LIMIT_FRAMES = 40_000
CALL_DEPTH_LIMIT = 1024

GAS_WARM_ACCESS = 100
GAS_COLD_ACCOUNT = 2_600
GAS_CALL_VALUE = 9_000
GAS_CALL_STIPEND = 2_300
GAS_NEW_ACCOUNT = 25_000
GAS_CODE_DEPOSIT_BYTE = 200
INITCODE_SIZE_LIMIT_BYTES = 49_152  # EIP-3860

GAS_SELFDESTRUCT = 5_000
GAS_CLZ = 5

CALL = 0xF1
CALLCODE = 0xF2
DELEGATECALL = 0xF4
STATICCALL = 0xFA
CLZ = 0x1E
SELFDESTRUCT = 0xFF

sys.setrecursionlimit(max(sys.getrecursionlimit(), RECURSION_LIMIT_FRAMES))
# py-evm hashes through eth_hash, whose default backend is ten times slower.
eth_hash.auto.keccak.hasher = keccak256


class LightGasMeter(GasMeter):  # type: ignore[misc]
    """py-evm's gas meter without validation and logging."""

    def __init__(self, gas: int) -> None:
        self.start_gas = gas
        self.gas_remaining = gas
        self.gas_refunded = 0

    def consume_gas(self, amount: int, reason: str) -> None:
        """Charge gas, or raise OutOfGas."""
        if amount > self.gas_remaining:
            raise OutOfGas(reason)
        self.gas_remaining -= amount

    def return_gas(self, amount: int) -> None:
        """Return the gas that a child call did not use."""
        self.gas_remaining += amount

    def refund_gas(self, amount: int) -> None:
        """Add to the refund counter (may be negative, EIP-2200)."""
        self.gas_refunded += amount


class LightStack(Stack):  # type: ignore[misc]
    """py-evm's stack without the methods that it binds per instance; most frames use only the list."""

    def __init__(self) -> None:
        self.values: list[int | bytes] = []

    def __len__(self) -> int:
        return len(self.values)

    @property
    def _append(self) -> Callable[[int | bytes], None]:
        return self.values.append

    @property
    def _pop(self) -> Callable[[], int | bytes]:
        return self.values.pop


class AnalysedCodeStream(CodeStream):  # type: ignore[misc]
    """py-evm's code stream, using the jump destinations cached on `Code` instead of analysing the code per frame."""

    def __init__(self, code: Code) -> None:
        self.program_counter = 0
        self._raw_code_bytes = code.raw
        self._length_cache = len(code.raw)
        self._code = code

    def is_valid_opcode(self, position: int) -> bool:
        """Return whether `position` is a valid jump destination. py-evm calls this only for jump targets."""
        valid = self._code.jump_destinations
        return position < len(valid) and valid[position] == 1


class Message:
    """One call or creation: py-evm's Message without its validation. `code` is a `Code`, not bytes."""

    __slots__ = (
        "code",
        "code_address",
        "data",
        "depth",
        "gas",
        "is_create",
        "is_delegation",
        "is_static",
        "sender",
        "should_transfer_value",
        "storage_address",
        "to",
        "value",
    )

    def __init__(
        self,
        gas: int,
        to: bytes,
        sender: bytes,
        value: int,
        data: bytes,
        code: Code,
        *,
        depth: int = 0,
        code_address: bytes | None = None,
        create_address: bytes | None = None,
        should_transfer_value: bool = True,
        is_static: bool = False,
        is_delegation: bool = False,
    ) -> None:
        self.gas = gas
        self.to = to
        self.sender = sender
        self.value = value
        self.data = data
        self.code = code
        self.depth = depth
        self.code_address = to if code_address is None else code_address
        self.storage_address = to if create_address is None else create_address
        self.is_create = create_address is not None
        self.should_transfer_value = should_transfer_value
        self.is_static = is_static
        self.is_delegation = is_delegation

    @property
    def data_as_bytes(self) -> bytes:
        """The call data, under the name that py-evm expects."""
        return self.data


class TransactionContext:
    """Values shared by all frames of a transaction."""

    __slots__ = ("gas_price", "origin")

    blob_versioned_hashes: tuple[bytes, ...] = ()

    def __init__(self, gas_price: int, origin: bytes) -> None:
        self.gas_price = gas_price
        self.origin = origin


class Frame(PragueComputation):  # type: ignore[misc]
    """One EVM call frame. Finished children are merged into the parent, so memory use depends only on call depth."""

    rules: Rules

    def __init__(self, state: BlockState, message: Message, context: TransactionContext) -> None:
        self.state = state
        self.msg = message
        self.transaction_context = context
        self._gas_meter = LightGasMeter(message.gas)
        self._stack = LightStack()
        self._memory = Memory()
        self._log_entries: list[tuple[bytes, tuple[int, ...], bytes]] = []
        self.accounts_to_delete: list[bytes] = []
        self.beneficiaries: list[bytes] = []
        self.contracts_created: list[bytes] = []

    @cached_property
    def code(self) -> AnalysedCodeStream:
        """The code stream, created only when a py-evm opcode needs it."""
        return AnalysedCodeStream(self.msg.code)

    @property
    def refund(self) -> int:
        """The refund counter of this frame and its successful children."""
        return self._gas_meter.gas_refunded  # type: ignore[no-any-return]

    def add_log_entry(self, account: bytes, topics: tuple[int, ...], data: bytes) -> None:
        """Record a log entry (LOG0 to LOG4)."""
        self._log_entries.append((account, topics, data))

    def log_transfer(self, sender: bytes, to: bytes, value: int) -> None:
        """Record an ether transfer as an ERC-20 Transfer log (eth_simulateV1's traceTransfers)."""
        topics = TRANSFER_TOPIC, int.from_bytes(sender, "big"), int.from_bytes(to, "big")
        self._log_entries.append((TRANSFER_ADDRESS, topics, value.to_bytes(32, "big")))

    def fail(self, error: VMError) -> None:
        """End the frame with `error`."""
        # The traceback references Python frames that reference this object. Break the cycle so that no GC is needed.
        error.__traceback__ = error.__context__ = None
        self._error = error
        if error.burns_gas:
            self._gas_meter.gas_remaining = 0
        if error.erases_return_data:
            self._output = b""
            self.return_data = b""

    def merge(self, child: Frame) -> None:
        """Adopt the logs, self-destructs and refunds of a child frame if it succeeded."""
        if child._error is None:
            if child._log_entries:
                self._log_entries += child._log_entries
            if child.accounts_to_delete:
                self.accounts_to_delete += child.accounts_to_delete
            self._gas_meter.gas_refunded += child._gas_meter.gas_refunded

    def add_child_computation(self, child: Frame) -> None:
        """Merge a finished creation. Called by py-evm's CREATE and CREATE2."""
        self.merge(child)
        failed = child._error is not None
        # A creation leaves return data only when it reverted (EIP-211).
        self.return_data = child._output if failed and not child._error.erases_return_data else b""

    def prepare_child_message(
        self, gas: int, to: bytes, value: int, data: bytes, code: bytes, create_address: bytes
    ) -> Message:
        """Build the message for py-evm's CREATE and CREATE2. The CALL family uses `call` instead."""
        sender = self.msg.storage_address
        depth = self.msg.depth + 1
        return Message(gas, to, sender, value, data, Code.from_bytes(code), depth=depth, create_address=create_address)

    @classmethod
    def apply_message(
        cls, state: BlockState, message: Message, context: TransactionContext, parent_computation: Frame | None = None
    ) -> Frame:
        """Transfer the value and run the code; revert all changes if it fails."""
        checkpoint = len(state.undo)
        value = message.value
        if value and message.should_transfer_value:
            available = state.get_balance(message.sender)
            if available < value:
                raise InsufficientFunds(f"{available} < {value}")
            if state.overflows(message.sender, message.storage_address, value):
                frame = cls(state, message, context)
                frame.fail(OutOfGas("balance overflow"))
                return frame
            if message.sender != message.storage_address:
                state.set_balance(message.sender, available - value)
                state.delta_balance(message.storage_address, value)
        else:
            state.touch_account(message.storage_address)
        frame = cls(state, message, context)
        if state.logs_transfers and value and message.should_transfer_value:
            frame.log_transfer(message.sender, message.storage_address, value)
        if parent_computation is not None:
            frame.contracts_created = parent_computation.contracts_created
        if message.is_create:
            frame.contracts_created.append(message.storage_address)
        try:
            precompile = cls._precompiles.get(message.code_address)
            if precompile is not None:
                if not message.is_delegation:  # EIP-7702: a delegation to a precompile runs nothing
                    state.check_deadline()
                    if state.deadline is not None:
                        frame.consume_gas = frame.consume_gas_within_deadline
                    precompile(frame)
            elif message.code is not NO_CODE:
                state.check_deadline()
                frame.run()
        except VMError as error:
            frame.fail(error)
            state.revert(checkpoint)
        return frame

    @classmethod
    def apply_create_message(
        cls, state: BlockState, message: Message, context: TransactionContext, parent_computation: Frame | None = None
    ) -> Frame:
        """Run initcode and deploy the code that it returns (EIP-161, 170, 3541, 3860)."""
        if len(message.code.raw) > INITCODE_SIZE_LIMIT_BYTES:
            raise OutOfGas("initcode above the EIP-3860 limit")
        checkpoint = len(state.undo)
        state.increment_nonce(message.storage_address)
        frame = cls.apply_message(state, message, context, parent_computation)
        if frame._error is not None:
            state.revert(checkpoint)
            return frame
        deployed = frame._output
        gas = GAS_CODE_DEPOSIT_BYTE * len(deployed)
        if len(deployed) > CODE_SIZE_LIMIT_BYTES or deployed[:1] == b"\xef" or gas > frame._gas_meter.gas_remaining:
            frame.fail(VMError(rejected_code_text(deployed)))
            state.revert(checkpoint)
            return frame
        frame._gas_meter.gas_remaining -= gas
        if deployed:
            state.set_code(message.storage_address, deployed)
        return frame

    def consume_gas_within_deadline(self, amount: int, reason: str = "") -> None:
        """Charge a precompile's gas, and raise OutOfTime if its work would not finish before the deadline."""
        self._gas_meter.consume_gas(amount, reason)
        precompiles.check_deadline(self.state, self.msg.code_address, amount)

    def run(self) -> None:
        """Run the code."""
        interpreter.run(self)


def call(
    frame: Frame,
    gas: int,
    kind: int,
    requested: int,
    target: int,
    value: int,
    input_at: int,
    input_size: int,
    output_at: int,
    output_size: int,
) -> tuple[int, int]:
    """Execute CALL, CALLCODE, DELEGATECALL or STATICCALL with the frame's remaining `gas`.

    Return (success, gas left).
    """
    message = frame.msg
    state = frame.state
    moves_value = value != 0 and kind in (CALL, CALLCODE)
    if moves_value and kind == CALL and message.is_static:
        raise WriteProtection("CALL with value in a static context")
    memory = frame._memory._bytes
    if input_size and input_at + input_size > len(memory):
        gas = expand_memory(gas, memory, input_at + input_size)
    if output_size and output_at + output_size > len(memory):
        gas = expand_memory(gas, memory, output_at + output_size)

    address = (target & ((1 << 160) - 1)).to_bytes(20, "big")
    gas = charge_account_access(gas, state, address)
    code = state.code_of(address)
    delegate = code.delegate if frame.rules.isthmus else None
    if delegate is not None:
        gas = charge_account_access(gas, state, delegate)
        code = state.code_of(delegate)
    if moves_value:
        gas -= GAS_CALL_VALUE
        if kind == CALL and state.account_is_empty(address):
            gas -= GAS_NEW_ACCOUNT
        if gas < 0:
            raise OutOfGas("call value")
    child_gas = min(requested, gas - (gas >> 6))  # EIP-150
    gas -= child_gas
    if moves_value:
        child_gas += GAS_CALL_STIPEND
    contract = message.storage_address
    if message.depth >= CALL_DEPTH_LIMIT or (moves_value and state.get_balance(contract) < value):
        frame.return_data = b""
        return 0, gas + child_gas
    if code is NO_CODE and (delegate is not None or address not in frame._precompiles):
        # The target has no code, so no frame is needed: transfer the value and return all gas.
        if kind == CALL and value:  # never a self-transfer, because the caller has code
            if state.overflows(contract, address, value):
                frame.return_data = b""
                return 0, gas
            state.set_balance(contract, state.get_balance(contract) - value)
            state.delta_balance(address, value)
            if state.logs_transfers:
                frame.log_transfer(contract, address, value)
        elif kind in (CALL, STATICCALL):
            state.touch_account(address)
        frame.return_data = b""
        return 1, gas + child_gas
    data = bytes(memory[input_at : input_at + input_size]) if input_size else b""
    child_message = Message(
        child_gas,
        address if kind in (CALL, STATICCALL) else contract,
        message.sender if kind == DELEGATECALL else contract,
        message.value if kind == DELEGATECALL else value,
        data,
        code,
        depth=message.depth + 1,
        code_address=delegate or address,
        should_transfer_value=moves_value,
        is_static=message.is_static or kind == STATICCALL,
        is_delegation=delegate is not None,
    )
    child = frame.apply_message(state, child_message, frame.transaction_context, frame)
    frame.merge(child)
    frame.return_data = output = child._output
    if output_size and output:
        written = min(output_size, len(output))
        memory[output_at : output_at + written] = output[:written]
    return (1 if child._error is None else 0), gas + child._gas_meter.gas_remaining


def charge_account_access(gas: int, state: BlockState, address: bytes) -> int:
    """Charge for a warm or cold account access (EIP-2929) and return the gas left."""
    if address in state.warm:
        gas -= GAS_WARM_ACCESS
    else:
        gas -= GAS_COLD_ACCOUNT
        state.mark_address_warm(address)
    if gas < 0:
        raise OutOfGas("account access")
    return gas


class CallOpcode:
    """A CALL-family opcode, which pops its arguments and makes the call. DELEGATECALL and STATICCALL take no value."""

    gas_cost = 0

    def __init__(self, kind: int, call: Callable[..., tuple[int, int]]) -> None:
        self.kind = kind
        self.call = call

    def __call__(self, computation: Frame) -> None:
        """Run the call."""
        if self.kind in (CALL, CALLCODE):
            requested, target, value, *memory = computation.stack_pop_ints(7)
        else:
            requested, target, *memory = computation.stack_pop_ints(6)
            value = 0
        meter = computation._gas_meter
        success, gas = self.call(computation, meter.gas_remaining, self.kind, requested, target, value, *memory)
        meter.gas_remaining = gas
        computation.stack_push_int(success)


def _selfdestruct(frame: Frame) -> None:
    """Execute SELFDESTRUCT (EIP-6780), and log the moved balance if transfers are being logged."""
    contract = frame.msg.storage_address
    balance = frame.state.get_balance(contract) if frame.state.logs_transfers else 0
    try:
        selfdestruct_eip6780(frame)
    except Halt:
        if balance:
            frame.log_transfer(contract, frame.beneficiaries[-1], balance)
        raise


def _clz(frame: Frame) -> None:
    """Execute CLZ (EIP-7939), which py-evm lacks."""
    if not frame.rules.osaka:
        raise InvalidInstruction("invalid opcode: CLZ")
    frame.stack_push_int(256 - frame.stack_pop1_int().bit_length())


def _build_opcode_table() -> dict[int, Any]:
    """Build the opcode table from Cancun's. Prague changed only the CALL family, replaced here; Osaka added CLZ."""
    table = dict(CANCUN_OPCODES)
    table[CLZ] = as_opcode(_clz, "CLZ", GAS_CLZ)
    # py-evm's entry warns of SELFDESTRUCT's deprecation each time it runs; this is the same opcode without the warning.
    table[SELFDESTRUCT] = as_opcode(ensure_no_static(_selfdestruct), "SELFDESTRUCT", GAS_SELFDESTRUCT)
    for kind in (CALL, CALLCODE, DELEGATECALL, STATICCALL):
        table[kind] = CallOpcode(kind, call)
    return table


def _build_frame_class(rules: Rules) -> type[Frame]:
    members = {"rules": rules, "opcodes": _build_opcode_table(), "_precompiles": precompiles.table(rules)}
    return type(f"{rules.name.capitalize()}Frame", (Frame,), members)


FRAME_CLASSES = {rules.name: _build_frame_class(rules) for rules in ALL_RULES}


def frame_class(state: BlockState) -> type[Frame]:
    """Return the frame class that executes code on `state`."""
    return (state.frame_classes or FRAME_CLASSES)[state.environment.rules.name]  # type: ignore[no-any-return]


def interpret(state: BlockState, call: EvmCall) -> EvmResult:
    """Run a call on the interpreter. Raises OutOfTime, CallCannotStart, and any error from reading the state."""
    try:
        frame = _run_top_frame(state, call)
    except InsufficientFunds as failure:
        raise CallCannotStart(str(failure)) from None
    gas_left = frame._gas_meter.gas_remaining
    error = frame._error
    if error is not None:
        return EvmResult(gas_left, error=geth_error_text(error), output=frame._output)
    logs = [
        Log(address, tuple([topic.to_bytes(32, "big") for topic in topics]), data)
        for address, topics, data in frame._log_entries
    ]
    return EvmResult(gas_left, frame.refund, None, frame._output, tuple(logs), tuple(frame.accounts_to_delete))


def _run_top_frame(state: BlockState, call: EvmCall) -> Frame:
    frames = frame_class(state)
    context = TransactionContext(call.gas_price, call.sender)
    gas = call.gas
    to = call.to
    sender = call.sender
    value = call.value
    if call.is_create:
        initcode = Message(gas, b"", sender, value, b"", Code.from_bytes(call.data), create_address=to)
        return frames.apply_create_message(state, initcode, context)
    code = state.code_of(call.code_address)
    is_delegation = call.code_address != to
    message = Message(
        gas, to, sender, value, call.data, code, code_address=call.code_address, is_delegation=is_delegation
    )
    return frames.apply_message(state, message, context)
