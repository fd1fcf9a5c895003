"""What is wrong with the machine itself, in words: a component that is slow or silent may not be to blame."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

DISK_FREE_BYTES_MIN = 20 * 1000 * 1000
LOAD_PER_CORE_MAX = 3.0


def describe_host_problems(*directories: Path | str) -> str:
    """``this machine is overloaded …; the disk of … is full``; empty where nothing is wrong with it."""
    found = []
    load, cores = os.getloadavg()[0], len(os.sched_getaffinity(0))
    if load > LOAD_PER_CORE_MAX * cores:
        found.append(f"this machine is overloaded: {load:.0f} processes want its {cores} cores")
    for directory in directories:
        try:
            free = shutil.disk_usage(directory).free
        except OSError:
            continue
        if free < DISK_FREE_BYTES_MIN:
            found.append(f"the disk of {directory} is full")
    return "; ".join(found)


def with_host_problems(text: str, *directories: Path | str) -> str:
    """The text, and what is wrong with the machine."""
    return "; ".join(filter(None, (text, describe_host_problems(*directories))))
