"""bn254 and BLAKE2F in WebAssembly, for machines without their native wheels, which exist only for x86_64.

The crate `engine/portable` defines the interface. It is a module of its own, so that a machine with the wheels never
compiles it. An operation releases the GIL, because it may take a second, and has an instance to itself meanwhile.
"""

import atexit
import gzip
from collections.abc import Callable
from contextlib import suppress
from importlib.resources import files
from typing import TYPE_CHECKING

from flashblocks.execution.errors import WasmTrap

if TYPE_CHECKING:
    from flashblocks.execution.evm.wasm import Module

MODULE_FILE = "portable.wasm.gz"
OPERATIONS = ("bn254_add", "bn254_multiply", "bn254_pairing", "blake2f")
STATUS_OK = 0

ModuleLoader = Callable[[bytes], "Module"]

on_failure: Callable[[MemoryError | WasmTrap], None] | None = None
"""Set by the hosting process. Called when an instance cannot be created, or traps."""

_loaded_module: list[Module | None] = []
_idle_instances: list[_PortableInstance] = []  # at most one for each thread


class _PortableInstance:
    def __init__(self, module: Module) -> None:
        from flashblocks.execution.evm.wasm import Instance

        self._instance = Instance(module, {})
        self._reserve_input = self._instance.function("reserve_input")
        self._operations = {name: self._instance.function(name, releases_gil=True) for name in OPERATIONS}

    def run(self, operation: str, data: bytes) -> bytes:
        """Return the status byte, followed by the output or the error message."""
        memory = self._instance.memory
        at = self._reserve_input(len(data)) & 0xFFFFFFFF
        memory[at : at + len(data)] = data
        at, size = divmod(self._operations[operation](), 1 << 32)
        return memory[at : at + size].tobytes()


def load(loader: ModuleLoader | None = None) -> Module | None:
    """Return the module, or None if `wasmtime` cannot run. The first call compiles it, or asks `loader` for it."""
    if not _loaded_module:
        _loaded_module[:] = [_compile(loader)]
    return _loaded_module[0]


def _compile(loader: ModuleLoader | None) -> Module | None:
    try:
        from flashblocks.execution.evm.wasm import Module, WasmtimeError
    except ImportError, OSError:
        return None
    try:
        return (loader or Module.compile)(gzip.decompress((files(__package__) / MODULE_FILE).read_bytes()))
    except WasmtimeError:  # revm cannot run either, which `backend` reports
        return None


def run(operation: str, data: bytes) -> bytes | None:
    """Run one of `OPERATIONS` on an input of a valid size. Return its output, or None if WebAssembly cannot run.

    Raises:
        ValueError: If a point or coordinate is invalid.
    """
    module = load()
    if module is None:
        return None
    try:
        instance = _acquire_instance(module)
        response = instance.run(operation, data)
    except (MemoryError, WasmTrap) as error:
        if on_failure is not None:
            on_failure(error)
        return None
    _idle_instances.append(instance)
    if response[0] != STATUS_OK:
        raise ValueError(response[1:].decode())
    return response[1:]


def _acquire_instance(module: Module) -> _PortableInstance:
    with suppress(IndexError):
        return _idle_instances.pop()
    return _PortableInstance(module)


@atexit.register
def _release_all() -> None:
    """Release all WebAssembly objects at exit; wasmtime cannot free them once its own modules are unloaded."""
    _loaded_module[:] = [None]
    _idle_instances.clear()
