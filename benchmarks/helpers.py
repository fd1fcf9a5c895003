"""Shared benchmark helpers: a probe of CPU speed, and statistics."""

import os
import statistics
import threading
import time
from collections.abc import Mapping, Sequence

from flashblocks.chaos.clients.load import quantiles
from flashblocks.execution.primitives.secp256k1 import recover, sign

Figures = dict[str, float]

P99_SAMPLES_MIN = 300
"""With fewer samples, the p99 is the maximum or one of the next two values."""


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
    width = max(map(len, rows), default=0)
    print(" " * width + "".join(f"{subject:>14}" for subject in subjects))
    for label, row in rows.items():
        cells = (f"{row[each]:.1f}".removesuffix(".0") if each in row else "" for each in subjects)
        print(f"{label:{width}}" + "".join(f"{cell:>14}" for cell in cells))


class Durations:
    """The p50, p99 and maximum of some durations in milliseconds. The p99 is left out if there are too few."""

    def __init__(self, samples: int, quantiles_ms: Mapping[str, float]) -> None:
        ranks = ("p50", "p99", "max") if samples >= P99_SAMPLES_MIN else ("p50", "max")
        self.samples = samples
        self.ms = {rank: quantiles_ms[rank] for rank in ranks if rank in quantiles_ms}

    @classmethod
    def of(cls, values_ms: Sequence[float]) -> Durations:
        return cls(len(values_ms), quantiles(values_ms))

    def figures(self, label: str) -> Figures:
        """Return the rows for `print_rows`."""
        return {f"{label}, {rank}, ms": ms for rank, ms in self.ms.items()} | {f"{label}, samples": self.samples}

    def __str__(self) -> str:
        return "".join(f"{rank} {ms:.0f} ms, " for rank, ms in self.ms.items()) + f"{self.samples} samples"
