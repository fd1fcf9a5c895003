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


class StructLoggerConfig(msgspec.Struct, frozen=True):
    """Which fields the struct logger records. `limit` caps the number of instructions; 0 means no limit."""

    memory: bool = False
    stack: bool = True
    storage: bool = True
    return_data: bool = False
    limit: int = 0


class StructLogger(Tracer):
    """A tracer that encodes each instruction as JSON immediately, which needs a tenth of the memory of objects."""

    revm_details = None

    def __init__(self, config: StructLoggerConfig, budget: TraceSizeBudget) -> None:
        self._config = config
        self._budget = budget
        self._encoded_steps: list[bytes] = []
        self._open_steps: list[tuple[int, dict[str, Any]] | None] = []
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
        entry: dict[str, Any] = {
            "pc": pc,
            "op": opcode_name(opcode),
            "gas": frame._gas_meter.gas_remaining,
            "gasCost": 0,
            "depth": frame.msg.depth + 1,
        }
        self._set_refund(entry, frame)
        stack = frame.stack_words
        if config.stack:
            entry["stack"] = [hex(word) for word in stack]
        memory = frame._memory._bytes
        if config.memory and memory:
            self._budget.consume(len(memory))
            entry["memory"] = [data(memory[at : at + 32]) for at in range(0, len(memory), 32)]
        if config.return_data and frame.return_data:
            entry["returnData"] = data(frame.return_data)
        if config.storage and ((opcode == op.SLOAD and stack) or (opcode == op.SSTORE and len(stack) > 1)):
            contract = frame.msg.storage_address
            slot = stack[-1]
            value = stack[-2] if opcode == op.SSTORE else frame.state.get_storage(contract, slot)
            known = self._storage.setdefault(contract, {})
            known[_word(slot)] = _word(value)
            entry["storage"] = dict(known)
        self._open_steps.append((len(self._encoded_steps), entry))
        self._encoded_steps.append(b"")

    def on_step_end(self, frame: TracedFrame, opcode: int, cost: int, failure: OpcodeFailure | None) -> None:
        """Add the instruction's cost, and its error if it failed before starting."""
        running = self._open_steps.pop()
        if running is None:
            return
        at, entry = running
        entry["gasCost"] = cost
        if opcode == op.SSTORE:  # geth counts the refund with the gas cost, before execution
            self._set_refund(entry, frame)
        if failure is not None and not failure.started:
            entry["error"] = failure.text
        # Copy the result: orjson trims it from a much larger buffer, which would leave the heap fragmented.
        self._encoded_steps[at] = written = bytes(memoryview(orjson.dumps(entry)))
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

    def _set_refund(self, entry: dict[str, Any], frame: TracedFrame) -> None:
        """Set the entry's transaction-wide refund counter, unless it is 0. Each frame holds only its own share."""
        depth = frame.msg.depth
        frames = self._frames
        if len(frames) != depth + 1 or frames[-1] is not frame:
            frames[depth:] = [frame]
            self._ancestor_refunds = sum(ancestor._gas_meter.gas_refunded for ancestor in frames[:-1])
        refunded = self._ancestor_refunds + frame._gas_meter.gas_refunded
        if refunded:
            entry["refund"] = refunded
        else:
            entry.pop("refund", None)


def _word(value: int) -> str:
    return f"0x{value:064x}"
