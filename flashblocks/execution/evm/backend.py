"""Select the EVM backend: revm if `wasmtime` can run, otherwise (and to trace opcodes) the interpreter.

Idle revm instances are kept for the next transaction. Popping one from the list is thread-safe, and each instance runs
one transaction at a time. An instance that is not kept is closed at once.
"""

import atexit
import gzip
import mmap
import struct
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING

from flashblocks.execution.errors import CallCannotStart, InvalidTransaction, WasmTrap
from flashblocks.execution.evm.message import EvmCall, EvmResult
from flashblocks.execution.evm.revm_result import apply_result
from flashblocks.execution.primitives import fastlz
from flashblocks.execution.state.block_state import BlockState

if TYPE_CHECKING:
    from flashblocks.execution.evm.revm_host import RevmInstance
    from flashblocks.execution.evm.wasm import Module

ENGINE_FILE = "engine.wasm.gz"
IDLE_PAGES_MAX = 640
"""Limit on the total memory of the idle instances, in 64 KiB pages: 40 MiB."""
INTERPRETER_IMPORT_BYTES = 32 << 20  # importing py-evm takes up to half of this


class Fallback(StrEnum):
    """Why the interpreter runs a call that revm should have run."""

    NOT_INSTALLED = "not_installed"
    OUT_OF_MEMORY = "out_of_memory"
    FAULT = "fault"


on_fallback: Callable[[Fallback, str], None] | None = None
"""Set by the hosting process. Called with the reason and its details, in the thread that runs the call."""

revm_faults: deque[str] = deque(maxlen=16)
"""Messages of recent revm traps, newest last. The hosting process drains and counts them."""

_idle_instances: list[RevmInstance] = []
_selected_module: list[Module | None] = []
_interpreter_reason = ["no engine was selected"]


def engine_code() -> bytes:
    """Return the WebAssembly binary of revm."""
    return gzip.decompress((files(__package__) / ENGINE_FILE).read_bytes())


def select_module(module: Module | None) -> None:
    """Run code on this compiled module from now on, or only on the interpreter if `module` is None."""
    _selected_module[:] = [module]
    _close_idle_instances()
    fastlz.native_fastlz_size = None if module is None else _fastlz_size


def select_interpreter(reason: str) -> None:
    """Run code only on the interpreter from now on, and report `reason` with each fallback."""
    _interpreter_reason[:] = [reason]
    select_module(None)


def is_selected() -> bool:
    """Return whether this process has already selected its EVM backend."""
    return bool(_selected_module)


def warm_up() -> None:
    """Load the EVM backend now, so that it is not loaded while a block is executing."""
    import flashblocks.execution.evm.precompiles  # noqa: F401

    instance = _acquire_instance()
    if instance is None:
        load_interpreter()
    else:
        _release_instance(instance)


@cache
def load_interpreter() -> None:
    """Import py-evm, which takes more than a second.

    Raises MemoryError if it may not fit, because a partial import would keep the last memory of the process.
    """
    try:
        mmap.mmap(-1, INTERPRETER_IMPORT_BYTES, flags=mmap.MAP_PRIVATE).close()
    except OSError:
        if "flashblocks.execution.evm.frame" not in sys.modules:
            raise MemoryError("not enough memory to load the interpreter") from None
    import flashblocks.execution.evm.frame  # noqa: F401


def run(state: BlockState, call: EvmCall) -> EvmResult:
    """Run a call on `state` and apply its writes.

    Raises OutOfTime, CallCannotStart, or any error from reading the state. The caller must then revert any writes.
    """
    if state.precomputed_result is not None:
        return _apply_precomputed(state, call, state.precomputed_result)
    is_traced = state.frame_classes is not None
    if (
        state.force_interpreter
        or state.logs_transfers
        or (is_traced and not _can_trace_in_revm(state))
        or not _fits_revm_integers(state, call)
    ):
        return _interpret(state, call)
    instance = _acquire_instance()
    if instance is None:
        return _interpret(state, call)
    _check_value(state, call)
    try:
        if is_traced:
            return instance.run_traced(state, call) or _interpret(state, call)
        return instance.run(state, call)
    except WasmTrap as error:
        # revm itself failed and left the state untouched, so run the transaction on the interpreter instead.
        instance.close()
        instance = None
        _report_fallback(Fallback.FAULT, str(error))
        return _interpret(state, call)
    finally:
        if instance is not None:
            _release_instance(instance)


def _check_value(state: BlockState, call: EvmCall) -> None:
    if state.get_balance(call.sender) < call.value:
        raise CallCannotStart(f"{state.get_balance(call.sender)} < {call.value}")


def _apply_precomputed(state: BlockState, call: EvmCall, precomputed: bytes) -> EvmResult:
    """Apply the result and writes that revm computed on another node, without running any code."""
    _check_value(state, call)
    try:
        return apply_result(state, precomputed, ran_on_this_state=False)
    except (struct.error, IndexError, ValueError) as error:
        raise InvalidTransaction(f"cannot decode the shared execution result: {error}") from error


def _can_trace_in_revm(state: BlockState) -> bool:
    """Return whether the tracer needs no instruction events and the fork's precompiles are not overridden."""
    from flashblocks.execution.evm.traced_frame import TRACED_FRAMES

    return state.frame_classes is TRACED_FRAMES and state.tracer.revm_details is not None


def _fits_revm_integers(state: BlockState, call: EvmCall) -> bool:
    """Return whether block values fit in 64 bits and the gas price in 128. Only RPC overrides can exceed that."""
    block = state.environment
    widest = max(block.number, block.timestamp, block.gas_limit, block.base_fee, state.blob_base_fee, call.gas)
    return widest < 1 << 64 and call.gas_price < 1 << 128


def _interpret(state: BlockState, call: EvmCall) -> EvmResult:
    load_interpreter()
    from flashblocks.execution.evm.frame import interpret

    return interpret(state, call)


def _acquire_instance() -> RevmInstance | None:
    try:
        return _idle_instances.pop()
    except IndexError:
        wasm_module = selected_module()
    if wasm_module is None:
        _report_fallback(Fallback.NOT_INSTALLED, _interpreter_reason[0])
        return None
    from flashblocks.execution.evm.revm_host import RevmInstance

    try:
        return RevmInstance(wasm_module)
    except MemoryError as error:
        _report_fallback(Fallback.OUT_OF_MEMORY, f"an instance needs 4 GiB of addresses; raise ulimit -v: {error}")
    except WasmTrap as error:
        _report_fallback(Fallback.FAULT, str(error))
    return None


def _release_instance(instance: RevmInstance) -> None:
    pages = instance.pages
    for idle in _idle_instances:
        pages += idle.pages
    if pages <= IDLE_PAGES_MAX:
        _idle_instances.append(instance)
    else:
        instance.close()


def _close_idle_instances() -> None:
    with suppress(IndexError):  # another thread may take the last one
        while True:
            _idle_instances.pop().close()


def _report_fallback(reason: Fallback, details: str) -> None:
    if reason is Fallback.FAULT:
        revm_faults.append(details)
    if on_fallback is not None:
        on_fallback(reason, details)


def selected_module() -> Module | None:
    """Return the compiled revm module that this process uses, or None for the interpreter."""
    if not _selected_module:
        select_module(_compile_module())
    return _selected_module[0]


@atexit.register
def _release_all() -> None:
    """Release all WebAssembly objects at exit; wasmtime cannot free them once its own modules are unloaded."""
    _selected_module[:] = [None]
    _close_idle_instances()
    _compile_module.cache_clear()


@cache
def _compile_module() -> Module:
    """Compile revm in this process (about 0.3 s), if no module was selected."""
    from flashblocks.execution.evm.wasm import Module

    return Module.compile(engine_code())


def _fastlz_size(data: bytes) -> int:
    instance = _acquire_instance()
    if instance is None:
        return fastlz.python_fastlz_size(data)
    try:
        size = instance.fastlz_size(data)
    except WasmTrap as error:
        instance.close()
        _report_fallback(Fallback.FAULT, str(error))
        return fastlz.python_fastlz_size(data)
    _release_instance(instance)
    return size
