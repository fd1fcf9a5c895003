"""Detection of an overloaded host, a used-up CPU quota or a full disk, to explain why a component is slow."""

import os
import shutil
import time
from pathlib import Path

DISK_FREE_BYTES_MIN = 20 * 1000 * 1000
LOAD_PER_CORE_MAX = 3.0
IDLE_FRACTION_MIN = 0.1
"""With this much idle time a host is not overloaded: the load average also counts disk waits and past bursts."""
THROTTLED_FRACTION_MIN = 0.5
"""A CPU quota is used up if it throttles its cgroup in this share of the scheduler's periods."""
CPU_SAMPLE_S = 0.5
CPU_STATISTICS = Path("/proc/stat")
VM_STATISTICS = Path("/proc/vmstat")
OWN_CGROUPS = Path("/proc/self/cgroup")
CGROUP_ROOT = Path("/sys/fs/cgroup")


def describe_host_problems(*directories: Path | str) -> str:
    """Describe CPU overload and any full disks among `directories`; return an empty string if the host is fine.

    If the load average is high, or a CPU quota has ever been used up, this blocks for CPU_SAMPLE_S to see whether the
    CPU is short now.
    """
    found = []
    load = os.getloadavg()[0]
    cores = os.sched_getaffinity(0)
    if load > LOAD_PER_CORE_MAX * len(cores) and _idle_fraction(cores) < IDLE_FRACTION_MIN:
        found.append(f"this machine is overloaded: load average {load:.0f} on {len(cores)} cores")
    if _is_throttled():
        found.append("the CPU quota of this container or service is used up: raise it, as with `docker run --cpus`")
    return "; ".join([*found, *describe_full_disks(*directories)])


def describe_full_disks(*directories: Path | str) -> list[str]:
    """Return a description of each of `directories` whose disk is full."""
    found = []
    for directory in directories:
        try:
            free = shutil.disk_usage(directory).free
        except OSError:
            continue
        if free < DISK_FREE_BYTES_MIN:
            found.append(f"the disk of {directory} is full")
    return found


def with_host_problems(text: str, *directories: Path | str) -> str:
    """Return `text` with a description of any host problems appended."""
    return "; ".join(filter(None, (text, describe_host_problems(*directories))))


def _idle_fraction(cores: set[int]) -> float:
    """Measure the share of time in which these cores are idle; 0 if the system does not report it."""
    try:
        idle_before, total_before = _cpu_ticks(cores)
        time.sleep(CPU_SAMPLE_S)
        idle, total = _cpu_ticks(cores)
    except OSError:
        return 0.0
    return (idle - idle_before) / max(1, total - total_before)


def _is_throttled() -> bool:
    """Measure whether the CPU quota of this process's cgroup, or of one above it, is used up."""
    before = {path: counts for path in _cgroup_statistics() if (counts := _count_periods(path))[1]}
    if before:
        time.sleep(CPU_SAMPLE_S)
    for path, (periods_before, throttled_before) in before.items():
        periods, throttled = _count_periods(path)
        if throttled - throttled_before >= THROTTLED_FRACTION_MIN * max(1, periods - periods_before):
            return True
    return False


def _cgroup_statistics() -> list[Path]:
    """Return where cgroup v1 or v2 would have the cpu.stat of this process's cgroup and of those above it."""
    try:
        lines = OWN_CGROUPS.read_text().splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        _, controllers, name = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            root = CGROUP_ROOT / "cpu" if controllers else CGROUP_ROOT
            own = Path(name.lstrip("/"))
            found += [root / each / "cpu.stat" for each in (own, *own.parents)]
    return found


def _count_periods(statistics: Path) -> tuple[int, int]:
    """Return in how many periods a cgroup has run under a quota, and in how many of them it was throttled."""
    try:
        counts = dict(line.split() for line in statistics.read_text().splitlines())
    except OSError:
        return 0, 0
    return int(counts.get("nr_periods", 0)), int(counts.get("nr_throttled", 0))


def count_out_of_memory_kills() -> int:
    """Return how many processes the kernel has killed for memory since it booted, or 0 if it does not say."""
    try:
        lines = VM_STATISTICS.read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith("oom_kill ")), 0)


def _cpu_ticks(cores: set[int]) -> tuple[int, int]:
    """Return the idle ticks, including disk waits, and the total ticks of these cores."""
    names = {f"cpu{core}" for core in cores}
    lines = (line.split() for line in CPU_STATISTICS.read_text().splitlines())
    # user, nice, system, idle, iowait, irq, softirq, steal
    rows = [list(map(int, fields[1:9])) for fields in lines if fields and fields[0] in names]
    return sum(row[3] + row[4] for row in rows), sum(map(sum, rows))
