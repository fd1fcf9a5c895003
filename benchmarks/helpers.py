"""Shared benchmark helpers: a probe of CPU speed, and statistics."""

import os
import statistics
import threading
import time

from flashblocks.execution.primitives.secp256k1 import recover, sign

Figures = dict[str, float]


class CpuSpeedProbe:
    """Measures CPU speed by timing a few signature recoveries every half second in a thread."""

    def __init__(self) -> None:
        self._took_s: list[float] = []
        threading.Thread(target=self._run, daemon=True).start()

    def reset(self) -> None:
        """Start a new measurement."""
        self._took_s = []

    def recovery_s(self) -> float:
        """Return the mean CPU time of one recovery since the last reset."""
        return statistics.mean(self._took_s[:] or [self._time_recovery()])

    def _run(self) -> None:
        while True:
            time.sleep(0.5)
            self._took_s.append(self._time_recovery())

    @staticmethod
    def _time_recovery() -> float:
        digest = os.urandom(32)
        signature = sign(digest, b"\1" * 32)
        started_at = time.thread_time()
        for _ in range(20):
            recover(digest, signature)
        return (time.thread_time() - started_at) / 20


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds, or 0 if it has exited."""
    try:
        # The clock id from clock_getcpuclockid(3); /proc has only 10 ms resolution.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return 0.0


def print_rows(rows: dict[str, Figures], subjects: list[str]) -> None:
    """Print a table with a column for each subject."""
    print(" " * 48 + "".join(f"{subject:>14}" for subject in subjects))
    for label, row in rows.items():
        print(f"{label:48}" + "".join(f"{row[each]:14.1f}" if each in row else " " * 14 for each in subjects))


def quantiles(values: list[float]) -> dict[str, float]:
    """Return p50, p90, p99 and the maximum of `values`."""
    if not values:
        return {}
    ordered = sorted(values)
    points = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
    return {name: round(ordered[min(len(ordered) - 1, int(point * len(ordered)))], 1) for name, point in points.items()}
