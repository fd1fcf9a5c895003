"""Load the precompiles' compiled code at startup, so that no transaction has to."""

import tempfile
from contextlib import suppress
from functools import cache

from flashblocks.actors.execution.evm.engine_cache import load_module
from flashblocks.execution.evm import precompiles


@cache
def load_native_libraries() -> None:
    """Load the native wheels once, and the cached WebAssembly module if it has to replace one."""
    # mclbn256 unpacks its libraries into the temporary directory, and leaves them there if that is full or noexec.
    original = tempfile.tempdir
    try:
        with suppress(OSError), tempfile.TemporaryDirectory() as tempfile.tempdir:
            precompiles.bn254_library()
    finally:
        tempfile.tempdir = original
    precompiles.warm_up(load_module)
