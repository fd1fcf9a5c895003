"""Who runs code: revm where the wheel `wasmtime` is installed, py-evm's interpreter elsewhere and for whoever looks on.

Machines are kept for the next transaction. Taking one from a list is safe in any thread, and it serves one at a time.
"""

import atexit
import gzip
import struct
from collections import deque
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

revm_faults: "deque[str]" = deque(maxlen=16)
"""What the engine could not execute, newest last: whoever runs the process takes them out and tells."""

_idle_instances: "list[RevmInstance]" = []
_selected_module: "list[Module | None]" = []


def engine_code() -> bytes:
    """The engine as WebAssembly."""
    return gzip.decompress((files(__package__) / ENGINE_FILE).read_bytes())


def select_module(module: "Module | None") -> None:
    """Run code by this module from now on, or, for None, by the interpreter alone."""
    _selected_module[:] = [module]
    _idle_instances.clear()
    fastlz.native_fastlz_size = None if module is None else _fastlz_size


def is_selected() -> bool:
    """Whether it is settled who runs code in this process."""
    return bool(_selected_module)


def warm_up() -> None:
    """Load now what would otherwise be loaded inside a block."""
    import flashblocks.execution.evm.precompiles  # noqa: F401

    instance = _acquire_instance()
    if instance is None:
        load_interpreter()
    else:
        _release_instance(instance)


def load_interpreter() -> None:
    """py-evm takes more than a second to import: for who will need it, and has time now."""
    import flashblocks.execution.evm.frame  # noqa: F401


def run(state: BlockState, call: EvmCall) -> EvmResult:
    """Run a call on `state`, which has then what it wrote. Raises OutOfTime, CannotRun, and what
    reading the state raises; then nothing was written, or the caller takes it back.
    """
    if state.precomputed_result is not None:
        return _apply_precomputed(state, call, state.precomputed_result)
    is_traced = state.frame_classes is not None
    if (
        state.force_interpreter
        or state.logs_transfers
        or (is_traced and not _traces_calls_only(state))
        or not _fits_revm_integers(state, call)
    ):
        return _interpret(state, call)
    instance = _acquire_instance()
    if instance is None:
        return _interpret(state, call)
    _check_value(state, call)
    try:
        if is_traced:
            return instance.run_traced(state, call, state.tracer) or _interpret(state, call)
        return instance.run(state, call)
    except WasmTrap as error:
        # A fault of the engine's, of which the state has seen nothing: the transaction is executed all the same.
        revm_faults.append(str(error))
        instance = None
        return _interpret(state, call)
    finally:
        if instance is not None:
            _release_instance(instance)


def _check_value(state: BlockState, call: EvmCall) -> None:
    if state.get_balance(call.sender) < call.value:
        raise CallCannotStart(f"{state.get_balance(call.sender)} < {call.value}")


def _apply_precomputed(state: BlockState, call: EvmCall, precomputed: bytes) -> EvmResult:
    """Have the call's result and writes as an engine elsewhere has answered; nothing runs."""
    _check_value(state, call)
    try:
        return apply_result(state, precomputed, ran_on_this_state=False)
    except (struct.error, IndexError, ValueError) as error:
        raise InvalidTransaction(f"what was found elsewhere cannot be read: {error}") from error


def _traces_calls_only(state: BlockState) -> bool:
    """Whether whoever looks on wants calls alone, and the fork's usual precompiles."""
    from flashblocks.execution.evm.traced_frame import TRACED_FRAMES

    return state.frame_classes is TRACED_FRAMES and state.tracer.traces_calls_only


def _fits_revm_integers(state: BlockState, call: EvmCall) -> bool:
    """Whether the block's numbers have 64 bits, and the price 128, as on every chain; callers may pretend others."""
    block = state.environment
    widest = max(block.number, block.timestamp, block.gas_limit, block.base_fee, state.blob_base_fee, call.gas)
    return widest < 1 << 64 and call.gas_price < 1 << 128


def _interpret(state: BlockState, call: EvmCall) -> EvmResult:
    from flashblocks.execution.evm.frame import interpret  # imports py-evm

    return interpret(state, call)


def _acquire_instance() -> "RevmInstance | None":
    try:
        return _idle_instances.pop()
    except IndexError:
        wasm_module = selected_module()
    if wasm_module is None:
        return None
    from flashblocks.execution.evm.revm_host import RevmInstance

    try:
        return RevmInstance(wasm_module)
    except MemoryError:  # where a process may have few addresses
        return None


def _release_instance(instance: "RevmInstance") -> None:
    if not instance.exceeds_memory_limit:
        _idle_instances.append(instance)


def selected_module() -> "Module | None":
    """Who runs code in this process; None for the interpreter."""
    if not _selected_module:
        select_module(_compile_module())
    return _selected_module[0]


@atexit.register
def _release_all() -> None:
    """The wheel cannot free what is left when its own modules are gone."""
    _selected_module[:] = [None]
    _idle_instances.clear()
    _compile_module.cache_clear()


@cache
def _compile_module() -> "Module | None":
    """Compiled in this process, where nobody has chosen a module: a third of a second."""
    try:
        from flashblocks.execution.evm.wasm import Module
    except ImportError:
        return None
    return Module.compile(engine_code())


def _fastlz_size(data: bytes) -> int:
    instance = _acquire_instance()
    if instance is None:
        return fastlz.python_fastlz_size(data)
    size = instance.fastlz_size(data)
    _release_instance(instance)
    return size
