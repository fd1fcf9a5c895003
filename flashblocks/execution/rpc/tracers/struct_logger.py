"""geth's struct logger, the default of `debug_trace…`: every instruction with its gas and stack."""

from typing import Any

import msgspec
import orjson
from eth.exceptions import VMError

from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.assembler import opcode_name
from flashblocks.execution.evm.opcode_failure import OpcodeFailure
from flashblocks.execution.evm.traced_frame import TracedFrame, Tracer
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.wire.hexadecimal import data

_OPCODE_NAMES = tuple(map(opcode_name, range(256)))
_encode = msgspec.json.Encoder().encode


class StructLoggerConfig(msgspec.Struct, frozen=True):
    """Which fields the struct logger records. `limit` caps the number of instructions; 0 means no limit."""

    memory: bool = False
    stack: bool = True
    storage: bool = True
    return_data: bool = False
    limit: int = 0


class _Step(msgspec.Struct, rename="camel", omit_defaults=True, gc=False):
    """An entry of `structLogs`."""

    pc: int
    op: str
    gas: int
    gas_cost: int
    depth: int
    refund: int = 0
    stack: list[str] | None = None
    memory: list[str] | None = None
    return_data: str | None = None
    storage: dict[str, str] | None = None
    error: str | None = None


class StructLogger(Tracer):
    """A tracer that encodes each instruction as JSON immediately, which needs a tenth of the memory of objects."""

    revm_details = None

    def __init__(self, config: StructLoggerConfig, budget: TraceSizeBudget) -> None:
        self._config = config
        self._budget = budget
        self._encoded_steps: list[bytes] = []
        self._open_steps: list[tuple[int, _Step] | None] = []
        self._storage: dict[bytes, dict[str, str]] = {}
        self._frames: list[TracedFrame] = []
        self._ancestor_refunds = self._depth = 0
        self._output = b""
        self._gas_used = 0
        self._failed = False

    def on_enter(self, *_: Any) -> None:
        """Track the call depth."""
        self._depth += 1

    def on_exit(self, gas_used: int, output: bytes, error: VMError | None) -> None:
        """Keep the call's output; the last call to exit is the top-level one, whose output is the transaction's."""
        self._depth -= 1
        self._output = output

    def on_step(self, frame: TracedFrame, pc: int, opcode: int) -> None:
        """Record everything about an instruction except its cost, which is known only afterwards."""
        config = self._config
        if config.limit and len(self._encoded_steps) >= config.limit:
            self._open_steps.append(None)
            return
        entry = _Step(pc, _OPCODE_NAMES[opcode], frame._gas_meter.gas_remaining, 0, frame.msg.depth + 1)
        entry.refund = self._refund(frame)
        stack = frame.stack_words
        if config.stack:
            entry.stack = list(map(hex, stack))
        memory = frame._memory._bytes
        if config.memory and memory:
            self._budget.consume(len(memory))
            entry.memory = [data(memory[at : at + 32]) for at in range(0, len(memory), 32)]
        if config.return_data and frame.return_data:
            entry.return_data = data(frame.return_data)
        if config.storage and ((opcode == op.SLOAD and stack) or (opcode == op.SSTORE and len(stack) > 1)):
            contract = frame.msg.storage_address
            slot = stack[-1]
            value = stack[-2] if opcode == op.SSTORE else frame.state.get_storage(contract, slot)
            known = self._storage.setdefault(contract, {})
            known[_word(slot)] = _word(value)
            entry.storage = dict(known)
        self._open_steps.append((len(self._encoded_steps), entry))
        self._encoded_steps.append(b"")

    def on_step_end(self, frame: TracedFrame, opcode: int, cost: int, failure: OpcodeFailure | None) -> None:
        """Add the instruction's cost, and its error if it failed before starting."""
        running = self._open_steps.pop()
        if running is None:
            return
        at, entry = running
        entry.gas_cost = cost
        if opcode == op.SSTORE:  # geth counts the refund with the gas cost, before execution
            entry.refund = self._refund(frame)
        if failure is not None and not failure.started:
            entry.error = failure.text
        self._encoded_steps[at] = written = _encode(entry)
        self._budget.consume(len(written) + 1)

    def on_tx_end(self, gas_used: int, success: bool) -> None:
        """Record the transaction's gas used and whether it failed."""
        self._gas_used = gas_used
        self._failed = not success

    def result(self) -> dict[str, Any]:
        """Return `{gas, failed, returnValue, structLogs}`."""
        return {
            "gas": self._gas_used,
            "failed": self._failed,
            "returnValue": data(self._output),
            "structLogs": orjson.Fragment(b"[" + b",".join(self._encoded_steps) + b"]"),
        }

    def _refund(self, frame: TracedFrame) -> int:
        """Return the transaction-wide refund counter. Each frame holds only its own share."""
        depth = frame.msg.depth
        frames = self._frames
        if len(frames) != depth + 1 or frames[-1] is not frame:
            frames[depth:] = [frame]
            self._ancestor_refunds = sum(ancestor._gas_meter.gas_refunded for ancestor in frames[:-1])
        return self._ancestor_refunds + frame._gas_meter.gas_refunded


def _word(value: int) -> str:
    return f"0x{value:064x}"
