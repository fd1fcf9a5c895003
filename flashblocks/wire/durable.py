"""Atomic replacement of a file, for everything in a data directory that must survive a power loss."""

import os
from pathlib import Path

PRIVATE_MODE = 0o600
PUBLIC_MODE = 0o666  # less the umask


def write_file(path: Path, content: bytes, *, private: bool = False, durable: bool = True) -> None:
    """Replace *path* atomically: a reader sees the old content or the new. If OSError is raised, nothing is left over.

    Args:
        private: Whether only the owner may read the file.
        durable: Whether to return only once the file would survive a power loss. Files that describe running
            processes do not need that.
    """
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_MODE if private else PUBLIC_MODE)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            if durable:
                file.flush()
                os.fsync(descriptor)
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_directory(path.parent)


def make_directory(path: Path) -> None:
    """Create the directory *path* and its parents, unless they exist, so that they survive a power loss."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(exist_ok=True)
        sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the files that were created, renamed or deleted in the directory *path* survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
