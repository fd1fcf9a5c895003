"""Load the precompiles' native libraries at startup, so that no transaction has to, and record those that are unusable.

All but one load from the installation. Importing mclbn256 writes its libraries to the temporary directory and loads
them from there, which fails if that directory is full or mounted noexec.
"""

from __future__ import annotations

import importlib
import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

from flashblocks.actors.execution.evm.engine_cache import cache_directory
from flashblocks.execution.evm import p256

BN254_PACKAGE = "mclbn256"
SPARE_DIRECTORIES = ("/var/tmp", "/dev/shm")


@cache
def load_native_libraries() -> dict[str, str]:
    """Load the libraries once, and return the error of each that Python code has to replace."""
    loaders: dict[str, Callable[[], object]] = {
        BN254_PACKAGE: _load_bn254,
        "py-arkworks-bls12381": lambda: importlib.import_module("flashblocks.execution.evm.bls12_381"),
    }
    errors = {}
    for name, load in loaders.items():
        try:
            load()
        except (ImportError, OSError) as error:
            errors[name] = str(error)
    p256.p256_verify(b"")  # this imports cryptography, which has no replacement
    return errors


def _load_bn254() -> None:
    failure = ""
    for directory in _unpack_directories():
        try:
            return _import_bn254_in(directory)
        except OSError as error:
            failure = failure or f"{directory}: {error}"
    sys.modules[BN254_PACKAGE] = None  # type: ignore[assignment]  # a transaction must not try again
    raise OSError(f"{failure}; set TMPDIR to a directory that has 11 MB free and is not mounted noexec")


def _unpack_directories() -> list[Path]:
    directories = []
    with suppress(OSError):  # no temporary directory is writable
        directories.append(Path(tempfile.gettempdir()))
    with suppress(RuntimeError):
        directories.append(cache_directory())
    return [*directories, *map(Path, SPARE_DIRECTORIES)]


def _import_bn254_in(directory: Path) -> None:
    """Import the library through a subdirectory of `directory`, and remove that even if the import fails."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if os.statvfs(directory).f_flag & os.ST_NOEXEC:
        raise OSError("the file system is mounted noexec")
    original = tempfile.tempdir
    try:
        with tempfile.TemporaryDirectory(dir=directory) as tempfile.tempdir:
            importlib.import_module("flashblocks.execution.evm.bn254")
    finally:
        tempfile.tempdir = original
