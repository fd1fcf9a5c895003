"""Damage to each sector of a directory's files, for the property tests of everything that is stored."""

import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

SECTOR_BYTES = 512
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 8))]


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted(directory.iterdir()) if path.name.lower() != "lock"}


def restore(directory: Path, files: dict[str, bytes]) -> None:
    shutil.rmtree(directory)
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content)


def damage_each_sector(directory: Path, versions: list[dict[str, bytes]], chance: random.Random) -> Iterator[str]:
    """Fill `directory` with the last of `versions` with one defect at a time, and yield where that is.

    The file is cut off at a sector, or the sector is zeroed, has a bit flipped, or is that of an earlier version.
    """
    for name, content in versions[-1].items():
        for start in range(0, len(content), SECTOR_BYTES):
            before, sector, after = content[:start], content[start:][:SECTOR_BYTES], content[start + SECTOR_BYTES :]
            flipped = bytearray(sector)
            flipped[chance.randrange(len(sector))] ^= 1 << chance.randrange(8)
            earlier = (version[name][start:][: len(sector)] for version in versions if name in version)
            others = {bytes(len(sector)), bytes(flipped), *(each.ljust(len(sector), b"\0") for each in earlier)}
            for damaged in (before, *(before + each + after for each in sorted(others - {sector}))):
                restore(directory, versions[-1] | {name: damaged})
                yield f"{name} at {start}"
