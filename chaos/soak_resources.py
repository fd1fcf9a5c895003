"""Memory and file descriptor usage of every cluster process during a soak test."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

import msgspec
import psutil

from flashblocks.chaos.target import DrillError, DrillTarget

SAMPLE_PERIOD_S: Final = 5.0
WARMUP_S: Final = 30.0
"""Process age from which growth is measured. A younger process is still filling its caches."""
KIB: Final = 1024


class ResourceSample(msgspec.Struct, frozen=True):
    """A process's resident memory and number of open file descriptors at one time."""

    at_s: float
    resident_bytes: int
    descriptors: int


class ResourceGrowth(msgspec.Struct, frozen=True):
    """One process's resource usage from the end of its warm-up to its last sample."""

    name: str
    pid: int
    lived_s: float
    resident_mib_warm: float
    resident_mib_last: float
    resident_mib_most: float
    descriptors_warm: int
    descriptors_last: int
    descriptors_most: int

    @property
    def mib_per_hour(self) -> float:
        """Memory growth in MiB per hour, or 0 if the process was not observed for long enough."""
        watched_s = self.lived_s - WARMUP_S
        return 0.0 if watched_s < WARMUP_S else (self.resident_mib_last - self.resident_mib_warm) * 3600 / watched_s


class ResourceMonitor:
    """Samples every process listed in endpoints.json, including processes that start later."""

    def __init__(self, target: DrillTarget) -> None:
        self._target = target
        self._samples: dict[tuple[str, int], list[ResourceSample]] = {}

    async def watch(self) -> None:
        """Take a sample every SAMPLE_PERIOD_S until cancelled."""
        while True:
            self.sample(time.monotonic())
            await asyncio.sleep(SAMPLE_PERIOD_S)

    def sample(self, now: float) -> None:
        """Sample every process once, skipping any that has exited."""
        try:
            pids = self._target.endpoints().pids()
        except DrillError:
            return  # the cluster is shutting down
        for name, pid in pids.items():
            try:
                process = psutil.Process(pid)
                sample = ResourceSample(now, process.memory_info().rss, process.num_fds())
            except psutil.Error:
                continue
            self._samples.setdefault((name, pid), []).append(sample)

    def growth(self) -> list[ResourceGrowth]:
        """Return each process's growth, fastest first. Processes that exited during warm-up are omitted."""
        grown = [
            _growth(name, pid, samples)
            for (name, pid), samples in self._samples.items()
            if samples[-1].at_s - samples[0].at_s >= WARMUP_S
        ]
        return sorted(grown, key=lambda one: (-one.mib_per_hour, one.name))


def _growth(name: str, pid: int, samples: Sequence[ResourceSample]) -> ResourceGrowth:
    warm = next(sample for sample in samples if sample.at_s - samples[0].at_s >= WARMUP_S)
    last = samples[-1]
    since = [sample for sample in samples if sample.at_s >= warm.at_s]
    return ResourceGrowth(
        name=name,
        pid=pid,
        lived_s=round(last.at_s - samples[0].at_s, 1),
        resident_mib_warm=_mib(warm.resident_bytes),
        resident_mib_last=_mib(last.resident_bytes),
        resident_mib_most=_mib(max(sample.resident_bytes for sample in since)),
        descriptors_warm=warm.descriptors,
        descriptors_last=last.descriptors,
        descriptors_most=max(sample.descriptors for sample in since),
    )


def _mib(amount_bytes: int) -> float:
    return round(amount_bytes / KIB / KIB, 1)


def growth_table(growth: Sequence[ResourceGrowth]) -> str:
    """Format resource growth as a table with one row per process."""
    lines = ["process                        uptime     memory MiB (warm → last, peak)      open files"]
    for one in growth:
        memory = f"{one.resident_mib_warm:6.1f} → {one.resident_mib_last:6.1f} ({one.resident_mib_most:6.1f})"
        files = f"{one.descriptors_warm} → {one.descriptors_last} ({one.descriptors_most})"
        lines.append(f"{one.name:<28} {one.lived_s:6.0f} s   {memory}  {one.mib_per_hour:+8.1f}/h   {files}")
    return "\n".join(lines)
