"""WebAssembly by the wheel `wasmtime`: a compiled module, and instances that are called with next to nothing between.

The wheel's own calls check and convert every value, 65 µs each time. Its ctypes layer (`wasmtime._ffi`) takes 4; what
is used of it is named here alone. The interpreter's lock is held throughout, as by any Python code: a thread that let
go of it at every call would wait for its turn at every answer. Others have theirs when the module asks something.
"""

import ctypes
from collections.abc import Callable, Mapping
from importlib.metadata import version
from typing import Any

import wasmtime
from wasmtime import WasmtimeError
from wasmtime import _ffi as ffi

from flashblocks.execution.errors import WasmTrap

__all__ = ["VERSION", "Instance", "Module", "WasmTrap", "WasmtimeError"]

VERSION = version("wasmtime")
MEMORY_END_BYTES = 1 << 32
ARGUMENTS_MAX = 2

_library: Any = ctypes.PyDLL(ffi.dll._name, handle=ffi.dll._handle)  # the same functions, called with the lock held
_call = _library.wasmtime_func_call_unchecked
_call.restype = ctypes.c_void_p  # without `argtypes`, which converts at each call: arguments have their C types
_new_function = _library.wasmtime_func_new_unchecked
_new_function.argtypes = [ctypes.c_void_p] * 6
_new_function.restype = None
_Import = ctypes.PYFUNCTYPE(ctypes.c_size_t)  # it is called with four arguments, which would be converted for nothing


class Module:
    """Machine code of one module, for as many instances as are wanted."""

    def __init__(self, engine: wasmtime.Engine, module: wasmtime.Module) -> None:
        self.engine, self.module = engine, module

    @staticmethod
    def compile(raw: bytes) -> "Module":
        """Compile WebAssembly, on one thread: processes may be forked off later."""
        engine = _engine()
        return Module(engine, wasmtime.Module(engine, raw))

    @staticmethod
    def load(path: str) -> "Module":
        """Map a file of what `machine_code` gave, which all processes then share.

        It is run as it is: it must be this user's own. Raises WasmtimeError for that of another version or processor.
        """
        engine = _engine()
        return Module(engine, wasmtime.Module.deserialize_file(engine, path))

    def machine_code(self) -> bytes:
        """For `load`."""
        return bytes(self.module.serialize())


def _engine() -> wasmtime.Engine:
    config = wasmtime.Config()
    config.wasm_wide_arithmetic = True
    config.parallel_compilation = False
    config.memory_may_move = False
    return wasmtime.Engine(config)


class Instance:
    """One instance with its memory, which live as long as this object does.

    `imports` are functions without arguments; they must not raise. Raises MemoryError where there is no room for it.
    """

    def __init__(self, module: Module, imports: Mapping[str, Callable[[], None]]) -> None:
        self._store = wasmtime.Store(module.engine)
        self._context = ctypes.cast(self._store._context(), ctypes.c_void_p)
        self._callbacks: list[Any] = []
        functions = [
            self._create_import(declared.type, imports[declared.name or ""]) for declared in module.module.imports
        ]
        try:
            self._exports = wasmtime.Instance(self._store, module.module, functions).exports(self._store)
        except WasmtimeError as error:
            raise MemoryError(str(error)) from None
        memory = self._exports["memory"]
        assert isinstance(memory, wasmtime.Memory)
        base = ctypes.addressof(memory.data_ptr(self._store).contents)
        # All that it may ever grow to: it does not move, and nobody reads where nothing is yet.
        self.memory = memoryview((ctypes.c_ubyte * MEMORY_END_BYTES).from_address(base)).cast("B")

    def _create_import(self, kind: Any, run: Callable[[], None]) -> wasmtime.Func:
        def called() -> int:
            run()
            return 0

        callback, function = _Import(called), ffi.wasmtime_func_t()
        self._callbacks.append(callback)
        _new_function(
            self._context, ctypes.cast(kind.ptr(), ctypes.c_void_p), callback, None, None, ctypes.byref(function)
        )
        return wasmtime.Func._from_raw(function)

    def function(self, name: str) -> Callable[..., int]:
        """An export that takes two whole numbers at most and gives one; raises Trapped."""
        export = self._exports[name]
        assert isinstance(export, wasmtime.Func)
        raw = (ctypes.c_uint64 * (2 * ARGUMENTS_MAX))()  # 16 bytes for a value
        trap, count = ctypes.c_void_p(), ctypes.c_size_t(ARGUMENTS_MAX)
        context, function, values, trapped = (
            self._context,
            ctypes.byref(export._func),
            ctypes.byref(raw),
            ctypes.byref(trap),
        )

        def run(first: int = 0, second: int = 0) -> int:
            raw[0], raw[2] = first, second
            error = _call(context, function, values, count, trapped)
            if error:
                raise WasmTrap(name)
            if trap:
                raised = ctypes.cast(trap, ctypes.POINTER(ffi.wasm_trap_t))
                trap.value = None
                raise WasmTrap(wasmtime.Trap._from_ptr(raised).message.splitlines()[-1])
            return raw[0]

        return run
