"""Interpreter frames that report each instruction to a tracer, before and after it executes.

Tracing is enabled per state by setting `BlockState.frame_classes`, so other frames are unaffected. The hooks fire in
the same order and at the same points as geth's, so the resulting traces match geth's.
"""

from typing import Any

from eth.exceptions import ContractCreationCollision, FullStack, Halt, InsufficientFunds, StackDepthLimit, VMError

from flashblocks.execution.evm import frame as evm
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.frame import FRAME_CLASSES, CallOpcode, Frame, Message, TransactionContext
from flashblocks.execution.evm.interpreter import DEADLINE_CHECK_STEPS, STACK_LIMIT_WORDS, run_py_evm_opcode
from flashblocks.execution.evm.opcode_failure import OpcodeFailure, PreStepState, explain_failure
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.block_state import BlockState

# What revm can record (`engine/src/trace.rs`). The accesses omit those of failed instructions.
TRACE_TOP_CALL = 2
TRACE_SUBCALLS = 8
TRACE_LOGS = 16
TRACE_ACCESSES = 32


class Tracer:
    """Base class of tracers, which receive events while a transaction executes. Every hook is a no-op here.

    `kind` is the opcode of a call or creation; the transaction itself is a CALL or a CREATE.
    """

    revm_details: int | None = 0
    """The `TRACE_…` flags of what revm records for this tracer, or None if it needs the interpreter's instructions."""

    def on_tx_start(self, state: BlockState, tx: Transaction) -> None:
        """Handle the start of the transaction, before it runs on `state`."""

    def on_enter(self, kind: int, sender: bytes, to: bytes, data: bytes, gas: int, value: int | None) -> None:
        """Handle the start of a call or creation, even if the target has no code."""

    def on_exit(self, gas_used: int, output: bytes, error: VMError | None) -> None:
        """Handle the end of the most recently entered call."""

    def on_step(self, frame: TracedFrame, pc: int, opcode: int) -> None:
        """Handle an instruction that is about to execute."""

    def on_step_end(self, frame: TracedFrame, opcode: int, cost: int, failure: OpcodeFailure | None) -> None:
        """Handle a finished or failed instruction, after its sub-calls. `cost` includes all gas passed to them."""

    def on_log(self, address: bytes, topics: tuple[int, ...], data: bytes) -> None:
        """Handle a log that a contract emitted."""

    def on_subcall_logs(self, count: int) -> None:
        """Handle the logs that remain of a sub-call that revm has omitted."""

    def on_access(self, kind: int, account: bytes, slot: int = 0) -> None:
        """Handle an access that revm has recorded. The state does not have the call's writes yet.

        `kind` is SLOAD for a slot, BALANCE for an account, CALL for a callee, CREATE for a new contract, or
        SELFDESTRUCT for a contract that executes it.
        """

    def on_tx_end(self, gas_used: int, success: bool) -> None:
        """Handle the end of the transaction, after its fees are paid."""

    def result(self) -> Any:
        """Return the trace as a JSON-serializable value."""
        return {}


class TracedFrame(Frame):
    """A frame that reports its execution to the tracer of its state."""

    tracer: Tracer
    opcode = op.CALL
    callee = b""
    child_gas: tuple[int, int] | None = None
    """(gas given, gas left) of the call that the current instruction made."""
    last_gas_charge = 0
    """The amount that a py-evm opcode charged most recently."""

    def __init__(self, state: BlockState, message: Message, context: TransactionContext) -> None:
        super().__init__(state, message, context)
        self.tracer = state.tracer

    @classmethod
    def apply_message(
        cls, state: BlockState, message: Message, context: TransactionContext, parent_computation: Any = None
    ) -> Frame:
        """Apply a message and trace the call. Creations are traced by `apply_create_message` instead."""
        if message.is_create:
            return super().apply_message(state, message, context, parent_computation)
        kind = op.CALL
        sender = message.sender
        to = message.to
        if parent_computation is not None:
            kind = parent_computation.opcode
            sender = parent_computation.msg.storage_address
            to = parent_computation.callee
        value = None if kind == op.STATICCALL else message.value
        state.tracer.on_enter(kind, sender, to, bytes(message.data), message.gas, value)
        return _trace_exit(parent_computation, super().apply_message(state, message, context, parent_computation))

    @classmethod
    def apply_create_message(
        cls, state: BlockState, message: Message, context: TransactionContext, parent_computation: Any = None
    ) -> Frame:
        """Apply a creation and trace it."""
        kind = op.CREATE if parent_computation is None else parent_computation.opcode
        if len(message.code.raw) <= evm.INITCODE_SIZE_LIMIT_BYTES:
            state.tracer.on_enter(
                kind, message.sender, message.storage_address, message.code.raw, message.gas, message.value
            )
        return _trace_exit(
            parent_computation, super().apply_create_message(state, message, context, parent_computation)
        )

    @property
    def stack_words(self) -> list[int]:
        """The stack, with its top last. It holds only integers while this frame runs."""
        return self._stack.values  # type: ignore[return-value]

    def consume_gas(self, amount: int, reason: str = "") -> None:
        """Charge gas and record the amount, which is the only record of the gas given to an aborted creation."""
        self.last_gas_charge = amount
        self._gas_meter.consume_gas(amount, reason)

    def run(self) -> None:
        """Run the code one instruction at a time."""
        tracer = self.tracer
        meter = self._gas_meter
        raw = self.msg.code.raw
        stack = self.stack_words
        steps_until_check = DEADLINE_CHECK_STEPS
        size = len(raw)
        stream = self.code
        while True:
            pc = stream.program_counter
            opcode = raw[pc] if pc < size else op.STOP
            self.opcode = opcode
            self.child_gas = None
            before = meter.gas_remaining
            pre_step = PreStepState(before, len(stack), stack[-7:], len(self._memory._bytes), len(self.state.undo))
            tracer.on_step(self, pc, opcode)
            try:
                self._step(opcode, pc + 1, stack)
            except Halt:
                tracer.on_step_end(self, opcode, before - meter.gas_remaining, None)
                return
            except VMError as error:
                failure = explain_failure(self, opcode, pre_step, error)
                error.exact_text = failure.text
                tracer.on_step_end(self, opcode, failure.cost, failure)
                raise
            cost = before - meter.gas_remaining
            if self.child_gas is not None:
                given, returned = self.child_gas
                cost += returned - (given if opcode in (op.CREATE, op.CREATE2) else 0)
            tracer.on_step_end(self, opcode, cost, None)
            steps_until_check -= 1
            if not steps_until_check:
                steps_until_check = DEADLINE_CHECK_STEPS
                self.state.check_deadline()

    def _step(self, opcode: int, next_pc: int, stack: list[int]) -> None:
        if opcode == op.SELFDESTRUCT and stack:
            contract = self.msg.storage_address
            beneficiary = stack[-1].to_bytes(32, "big")[12:]
            balance = self.state.get_balance(contract)
            try:
                run_py_evm_opcode(self, opcode, next_pc, stack)
            except Halt:
                self.tracer.on_enter(opcode, contract, beneficiary, b"", 0, balance)
                self.tracer.on_exit(0, b"", None)
                raise
        arguments = stack[-3:]
        run_py_evm_opcode(self, opcode, next_pc, stack)
        if len(stack) > STACK_LIMIT_WORDS:
            raise FullStack("stack limit reached")
        if opcode < op.LOG0:
            return
        if opcode <= op.LOG4:
            self.tracer.on_log(*self._log_entries[-1])
        elif opcode in (op.CREATE, op.CREATE2) and self.child_gas is None:
            self._trace_aborted_create(opcode, *arguments)

    def _trace_aborted_create(self, opcode: int, size: int, at: int, value: int) -> None:
        """Trace a creation that failed before its initcode started."""
        gas = self._gas_meter.gas_remaining
        contract = self.msg.storage_address
        error: VMError
        if self.state.get_balance(contract) < value:
            given = gas - (gas >> 6)
            left = gas - (gas >> 6)
            error = InsufficientFunds("")
        elif self.msg.depth >= evm.CALL_DEPTH_LIMIT:
            given = gas - (gas >> 6)
            left = gas - (gas >> 6)
            error = StackDepthLimit("max call depth exceeded")
        else:
            given = self.last_gas_charge
            left = 0
            error = ContractCreationCollision("")
        self.child_gas = given, left
        self.tracer.on_enter(opcode, contract, b"", bytes(self._memory._bytes[at : at + size]), given, value)
        self.tracer.on_exit(given - left, b"", error)


def _trace_exit(parent: Any, child: Frame) -> Frame:
    gas = child.msg.gas
    left = child._gas_meter.gas_remaining
    if parent is not None:
        parent.child_gas = gas, left
    child.state.tracer.on_exit(gas - left, child._output, child._error)
    return child


def _traced_call(
    frame: TracedFrame, gas: int, kind: int, requested: int, target: int, value: int, *memory_ranges: int
) -> tuple[int, int]:
    """Run `evm.frame.call`, and trace the calls for which it creates no frame because no code runs."""
    frame.callee = (target & ((1 << 160) - 1)).to_bytes(20, "big")
    success, left = evm.call(frame, gas, kind, requested, target, value, *memory_ranges)
    if frame.child_gas is None:
        stipend = evm.GAS_CALL_STIPEND if value and kind in (op.CALL, op.CALLCODE) else 0
        available = left - stipend
        given = min(requested, available - (available >> 6)) + stipend
        frame.child_gas = given, given
        input_at, input_size = memory_ranges[:2]
        data = bytes(frame._memory._bytes[input_at : input_at + input_size]) if input_size else b""
        traced_value = None if kind == op.STATICCALL else frame.msg.value if kind == op.DELEGATECALL else value
        error = None
        if not success:
            deep = frame.msg.depth >= evm.CALL_DEPTH_LIMIT
            error = StackDepthLimit("max call depth exceeded") if deep else InsufficientFunds("")
        frame.tracer.on_enter(kind, frame.msg.storage_address, frame.callee, data, given, traced_value)
        frame.tracer.on_exit(0, b"", error)
    return success, left


def _build_traced_class(base: type[Frame]) -> type[Frame]:
    opcodes = {**base.opcodes, **{kind: CallOpcode(kind, _traced_call) for kind in op.CALL_ARGUMENTS}}
    return type(f"Traced{base.__name__}", (TracedFrame, base), {"opcodes": opcodes})


TRACED_FRAMES = {name: _build_traced_class(usual) for name, usual in FRAME_CLASSES.items()}
