"""A low-overhead wrapper of `wasmtime`: compiled modules, instances, and calls into them.

wasmtime's public calls validate and convert every value, which takes 65 µs per call. Its ctypes layer (`wasmtime._ffi`)
takes 4 µs, and only this module uses it. The GIL is held by default, because a thread that released it on every call
would wait to reacquire it in every callback. Other threads run during the callbacks.

A trap is a signal, because explicit checks would make revm two to four times slower. wasmtime installs its handlers
once, with the first engine, and passes any other signal on to the handlers that it replaced.
"""

import ctypes
import errno
import faulthandler
import signal
import traceback
from collections.abc import Callable, Iterator, Mapping
from importlib.metadata import version
from typing import Any

import wasmtime
from wasmtime import WasmtimeError
from wasmtime import _ffi as ffi

from flashblocks.execution.errors import WasmTrap

__all__ = ["VERSION", "Instance", "Module", "WasmTrap", "WasmtimeError", "restore_trap_handlers"]

VERSION = version("wasmtime")
MEMORY_END_BYTES = 1 << 32
ARGUMENTS_MAX = 2
TRAP_SIGNALS = (signal.SIGILL, signal.SIGSEGV, signal.SIGFPE)
SIGACTION_BYTES = 256  # more than the C structure has on any platform
STDERR = 2

_library: Any = ctypes.PyDLL(ffi.dll._name, handle=ffi.dll._handle)  # the same library, called with the GIL held
_call = _library.wasmtime_func_call_unchecked
_call.restype = ctypes.c_void_p  # no `argtypes`, which would convert on every call; callers pass C types
_call_without_gil = ctypes.CDLL(ffi.dll._name, handle=ffi.dll._handle).wasmtime_func_call_unchecked
_call_without_gil.restype = ctypes.c_void_p
_new_function = _library.wasmtime_func_new_unchecked
_new_function.argtypes = [ctypes.c_void_p] * 6
_new_function.restype = None
_Import = ctypes.PYFUNCTYPE(ctypes.c_size_t)  # wasmtime passes four arguments, omitted here to avoid converting them
_sigaction = ctypes.CDLL(None).sigaction
_trap_handlers: dict[int, Any] = {}


class Module:
    """A compiled WebAssembly module, from which any number of instances can be created."""

    def __init__(self, engine: wasmtime.Engine, module: wasmtime.Module) -> None:
        self.engine = engine
        self.module = module

    @staticmethod
    def compile(raw: bytes) -> Module:
        """Compile WebAssembly on a single thread, because the process may fork later."""
        engine = _engine()
        return Module(engine, wasmtime.Module(engine, raw))

    @staticmethod
    def load(path: str) -> Module:
        """Memory-map a file written from `machine_code`, so that all processes share its pages.

        The file is executed without validation, so it must belong to the current user.

        Raises:
            WasmtimeError: If the file was compiled for another wasmtime version or processor.
        """
        engine = _engine()
        return Module(engine, wasmtime.Module.deserialize_file(engine, path))

    def machine_code(self) -> bytes:
        """Serialize the compiled code for `load`."""
        return bytes(self.module.serialize())


def _engine() -> wasmtime.Engine:
    config = wasmtime.Config()
    config.wasm_wide_arithmetic = True
    config.parallel_compilation = False
    config.memory_may_move = False
    if not faulthandler.is_enabled():  # enabled later, it would take a trap for a crash
        faulthandler.enable(STDERR, all_threads=False)
    engine = wasmtime.Engine(config)
    if not _trap_handlers:
        for number in TRAP_SIGNALS:
            _trap_handlers[number] = ctypes.create_string_buffer(SIGACTION_BYTES)
            _sigaction(number, None, _trap_handlers[number])
    return engine


def restore_trap_handlers() -> None:
    """Reinstall wasmtime's signal handlers, which Ray replaces in a worker that was forked after the engine loaded."""
    for number, handler in _trap_handlers.items():
        _sigaction(number, handler, None)


def _serve_calls(run: Callable[[], None], on_error: Callable[[BaseException], None]) -> Iterator[int]:
    """Call `run` for each item after the first, and yield the null pointer that tells wasmtime to continue.

    If a callback raises, ctypes returns an undefined pointer, and the process crashes. A function cannot prevent that,
    because a pending signal, such as Ctrl-C, raises before its first line. A generator resumes inside its `try`.
    """
    while True:
        try:
            while True:
                yield 0
                run()
        except GeneratorExit:
            return
        except BaseException as error:
            # Omit this frame, because clearing the traceback's frames would close the generator.
            on_error(error.with_traceback(error.__traceback__ and error.__traceback__.tb_next))


class Instance:
    """A module instance and its linear memory, which stay valid until `close` or as long as this object lives.

    `imports` are functions without arguments. What one raises goes to `on_error`, and the module continues.

    Raises:
        MemoryError: If the operating system refuses the instance's memory or its 4 GiB of addresses.
        WasmTrap: If the module cannot be instantiated for another reason.
    """

    def __init__(
        self,
        module: Module,
        imports: Mapping[str, Callable[[], None]],
        on_error: Callable[[BaseException], None] = traceback.print_exception,
    ) -> None:
        self._store = wasmtime.Store(module.engine)
        self._context = ctypes.cast(self._store._context(), ctypes.c_void_p)
        self._callbacks: list[Any] = []
        functions = [
            self._create_import(declared.type, _serve_calls(imports[declared.name or ""], on_error))
            for declared in module.module.imports
        ]
        try:
            self._exports = wasmtime.Instance(self._store, module.module, functions).exports(self._store)
        except (WasmtimeError, wasmtime.Trap) as error:
            self._store.close()
            reason = " ".join(str(error).split())
            raise (MemoryError if f"(os error {errno.ENOMEM})" in reason else WasmTrap)(reason) from None
        memory = self._exports["memory"]
        assert isinstance(memory, wasmtime.Memory)
        self._linear_memory = memory
        base = ctypes.addressof(memory.data_ptr(self._store).contents)
        # Map the maximum size: the memory never moves, and callers do not read beyond its current size.
        self.memory = memoryview((ctypes.c_ubyte * MEMORY_END_BYTES).from_address(base)).cast("B")

    def pages(self) -> int:
        """Return the current size of the memory, in 64 KiB pages."""
        return self._linear_memory.size(self._store)

    def close(self) -> None:
        """Return the memory to the operating system now. The instance's functions must not be called afterwards."""
        self.memory.release()
        self._store.close()
        self._callbacks.clear()  # they usually refer to this object's owner, which makes a reference cycle

    def _create_import(self, kind: Any, calls: Iterator[int]) -> wasmtime.Func:
        next(calls)
        callback = _Import(calls.__next__)
        function = ffi.wasmtime_func_t()
        self._callbacks.append(callback)
        _new_function(
            self._context, ctypes.cast(kind.ptr(), ctypes.c_void_p), callback, None, None, ctypes.byref(function)
        )
        return wasmtime.Func._from_raw(function)

    def function(self, name: str, *, releases_gil: bool = False) -> Callable[..., int]:
        """Return an exported function that takes up to two integers and returns one. Calling it may raise WasmTrap."""
        export = self._exports[name]
        assert isinstance(export, wasmtime.Func)
        raw = (ctypes.c_uint64 * (2 * ARGUMENTS_MAX))()  # 16 bytes per value
        trap = ctypes.c_void_p()
        count = ctypes.c_size_t(ARGUMENTS_MAX)
        context = self._context
        function = ctypes.byref(export._func)
        values = ctypes.byref(raw)
        trapped = ctypes.byref(trap)
        call = _call_without_gil if releases_gil else _call

        def run(first: int = 0, second: int = 0) -> int:
            raw[0], raw[2] = first, second
            error = call(context, function, values, count, trapped)
            if error:
                raise WasmTrap(name)
            if trap:
                raised = ctypes.cast(trap, ctypes.POINTER(ffi.wasm_trap_t))
                trap.value = None
                raise WasmTrap(wasmtime.Trap._from_ptr(raised).message.splitlines()[-1])
            return raw[0]

        return run
