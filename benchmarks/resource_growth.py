"""Samples of the memory, threads and open files of processes, and their trend in the second half of a run."""

import os
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple


class Sample(NamedTuple):
    """One process at one position of the run, in the unit in which growth is reported."""

    position: float
    heap_mb: float
    """Anonymous memory, including what is swapped out."""
    mapped_mb: float
    """Resident pages of files, such as the state database. The kernel takes them back when it needs memory."""
    threads: int
    files: int


def take_sample(pid: int, position: float) -> Sample | None:
    """Return the resources of a process, or None if it has exited."""
    try:
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        heap, swap, mapped = (int(status[key].split()[0]) * 1024 / 1e6 for key in ("RssAnon", "VmSwap", "RssFile"))
        return Sample(position, heap + swap, mapped, int(status["Threads"]), len(os.listdir(f"/proc/{pid}/fd")))
    except OSError, KeyError:  # a zombie has no memory
        return None


def format_growth(samples: Mapping[str, Sequence[Sample]], end: float) -> str:
    """Format each process's least-squares growth in the second half, and its medians in the second and last quarter."""
    lines = [f"{'process':<26}{'heap, MB':>9}{'growth':>8}{'mapped':>8}{'growth':>8}{'threads':>10}{'files':>11}"]
    for name, own in sorted(samples.items()):
        second_half = [each for each in own if each.position >= end / 2]
        quarters = [[each for each in own if first <= 4 * each.position / end <= first + 1] for first in (1, 3)]
        if not all(quarters) or len({each.position for each in second_half}) < 2:
            lines.append(f"{name:<26}too few samples")
            continue
        positions, heap, mapped, *_ = zip(*second_half, strict=True)
        memory = (f"{mb[-1]:8.0f}{statistics.linear_regression(positions, mb).slope:+8.1f}" for mb in (heap, mapped))
        threads = " → ".join(str(statistics.median_low(each.threads for each in part)) for part in quarters)
        files = " → ".join(str(statistics.median_low(each.files for each in part)) for part in quarters)
        lines.append(f"{name:<27}{''.join(memory)}{threads:>10}{files:>11}")
    return "\n".join(lines)
