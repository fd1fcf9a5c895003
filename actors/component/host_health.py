"""Detection of an overloaded host or a full disk, to explain why a component is slow or unresponsive."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

DISK_FREE_BYTES_MIN = 20 * 1000 * 1000
LOAD_PER_CORE_MAX = 3.0


def describe_host_problems(*directories: Path | str) -> str:
    """Describe CPU overload and any full disks among `directories`; return an empty string if the host is fine."""
    found = []
    load = os.getloadavg()[0]
    cores = len(os.sched_getaffinity(0))
    if load > LOAD_PER_CORE_MAX * cores:
        found.append(f"this machine is overloaded: load average {load:.0f} on {cores} cores")
    for directory in directories:
        try:
            free = shutil.disk_usage(directory).free
        except OSError:
            continue
        if free < DISK_FREE_BYTES_MIN:
            found.append(f"the disk of {directory} is full")
    return "; ".join(found)


def with_host_problems(text: str, *directories: Path | str) -> str:
    """Return `text` with a description of any host problems appended."""
    return "; ".join(filter(None, (text, describe_host_problems(*directories))))
