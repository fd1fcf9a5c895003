"""File systems with the restrictions of hardened or shared machines. A test that cannot mount one is skipped."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest


@contextmanager
def _mounted(path: Path, *command: str | Path) -> Iterator[Path]:
    path.mkdir()
    if not shutil.which(command[0]) or subprocess.run([*command, path], capture_output=True, check=False).returncode:
        pytest.skip(f"needs root and {command[0]}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def tmpfs(path: Path, options: str) -> AbstractContextManager[Path]:
    """Mount a tmpfs with options such as `noexec` or `size=1m`."""
    return _mounted(path, "mount", "-t", "tmpfs", "-o", options, "tmpfs")


def without_shared_mappings(path: Path) -> AbstractContextManager[Path]:
    """Mount a FUSE file system that refuses shared memory mappings, as many shared folders do."""
    backing = path.with_name(f"{path.name}-backing")
    backing.mkdir()
    return _mounted(path, "bindfs", "-o", "direct_io", backing)
