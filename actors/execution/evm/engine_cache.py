"""A per-machine cache of the compiled EVM engine. Later processes map it in milliseconds and share its memory.

The file is in the user's cache directory. It is executed as is, so it is used only if no other user can have written
it and it ends with the SHA-256 of its code. wasmtime rejects a file that this processor cannot run. In all these cases
the engine is recompiled and the file replaced.
"""

from __future__ import annotations

import os
import platform
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from flashblocks.execution.evm import backend
from flashblocks.wire.durable import write_file

if TYPE_CHECKING:
    from flashblocks.execution.evm.wasm import Module

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
CHECKSUM_BYTES = sha256().digest_size


def load_engine(directory: Path | None = None) -> None:
    """Select the compiled wasm engine as the EVM, or py-evm's interpreter if `wasmtime` is missing or cannot run.

    If the cache is unusable, the engine is compiled for this process only, which takes a third of a second.
    """
    try:
        from flashblocks.execution.evm.wasm import WasmtimeError, restore_trap_handlers
    except (ImportError, OSError) as error:
        backend.select_interpreter(f"wasmtime cannot be loaded: {error}")
        return
    if not backend.is_selected():
        try:
            backend.select_module(load_module(backend.engine_code(), directory))
        except WasmtimeError as error:  # for example, the process may not make memory executable
            backend.select_interpreter(f"wasmtime cannot run: {' '.join(str(error).split())}")
    restore_trap_handlers()


def load_module(raw: bytes, directory: Path | None = None) -> Module:
    """Return the compiled form of a WebAssembly binary, from the cache if possible. Raises WasmtimeError."""
    from flashblocks.execution.evm.wasm import VERSION, Module, WasmtimeError

    name = sha256(f"{VERSION} {platform.machine()} ".encode() + raw).hexdigest()[:16]
    try:
        path = (directory or cache_directory()) / f"engine-{name}.bin"
    except RuntimeError:
        return Module.compile(raw)
    with suppress(OSError, WasmtimeError), _open_if_private(path) as file:
        if _has_valid_checksum(file.read()):
            return Module.load(f"/dev/fd/{file.fileno()}")
    module = Module.compile(raw)
    with suppress(OSError):
        _store(path, module.machine_code())
    return module


def cache_directory() -> Path:
    """Return this user's flashblocks cache directory, under `XDG_CACHE_HOME` or `~/.cache`.

    Raises:
        RuntimeError: If the user has no home directory, as with an arbitrary user id in a container.
    """
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "flashblocks"


def _has_valid_checksum(content: bytes) -> bool:
    return sha256(content[:-CHECKSUM_BYTES]).digest() == content[-CHECKSUM_BYTES:]


@contextmanager
def _open_if_private(path: Path) -> Iterator[BinaryIO]:
    """Open the file for reading. Raises OSError if another user could have written it."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW)) as file:
        for found in (os.stat(path.parent), os.fstat(file.fileno())):
            if found.st_uid != os.geteuid() or found.st_mode & WRITABLE_BY_OTHERS:
                raise PermissionError(f"{path} is writable by other users")
        yield file


def _store(path: Path, code: bytes) -> None:
    """Write the code and its checksum atomically, because another process may be about to load it."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = path.parent.stat().st_mode
    if mode & WRITABLE_BY_OTHERS:  # created under a umask such as 002; the file would never be trusted
        path.parent.chmod(stat.S_IMODE(mode) & ~WRITABLE_BY_OTHERS)
    write_file(path, code + sha256(code).digest(), private=True)  # wasmtime ignores what follows its ELF image
