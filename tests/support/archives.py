"""Unpacking of the tar archives that the tests keep or take from the repository's history."""

import tarfile
from pathlib import Path


def unpack(archive: Path, directory: Path) -> None:
    """Extract *archive* into *directory*."""
    with tarfile.open(archive) as files:
        files.extractall(directory)
