"""Measure an idle cluster's CPU time and wake-ups by component, and its disk growth, for each block time.

    python benchmarks/idle.py [--block-times 2,0.2] [--groups 5] [--seconds 30] [--baseline OTHER/bin/flashblocks]

Each block time and release gets its own cluster, one after another. A wake-up is a voluntary context switch of any
thread. A group's disk use after one day is extrapolated from the growth during the run. The Raft journal counts
with its size limit. Traces and logs are left out, because the whole cluster has one budget for them.

Wait for the load average to fall first. Otherwise the components postpone loading the interpreter into the measurement.
"""

import argparse
import json
import os
import re
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from helpers import CpuSpeedProbe, cpu_s

from flashblocks.actors.cluster.reaper import descendants
from flashblocks.actors.cluster.run_directory import STATE_FILE
from flashblocks.actors.component.own_programs import find_program

FLASHBLOCKS = find_program("flashblocks")
NAME = "idle"
COMMAND_S_MAX = 300.0
WARM_UP_S = 25  # after 20 s the rpc-node and a fallback EL load the interpreter, which takes a second
DAY_S = 86_400

BytesWritten = dict[str, Counter[str]]
"""Bytes by group and kind of file."""
_PLACE = r"sequencer-(?P<group>\d+)/(?P<component>[^/]+)/"
KINDS = {
    "blocks": re.compile(_PLACE + r"chain/(blocks|snapshot)-"),
    "transaction index": re.compile(_PLACE + r"chain/transactions\.db$"),
    "Raft": re.compile(_PLACE + "raft/log-"),
}
RAFT_BYTES_MAX = 2 * 32 * 2**20 + 6 * 2**20
"""Two preallocated segments and a snapshot. The log is compacted every 2,000 entries; a segment holds 25,000."""


class Cost(NamedTuple):
    """What a cluster takes in a second: CPU seconds, the same in signature recoveries, and wake-ups."""

    cores: float
    signatures: float
    wakeups: float


def run(executable: Path, directory: str, *arguments: str) -> str:
    """Run a `flashblocks` command and return its output."""
    environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": directory}
    command = [executable, *arguments, "--name", NAME]
    done = subprocess.run(
        command, env=environment, stdout=subprocess.PIPE, text=True, timeout=COMMAND_S_MAX, check=True
    )
    return done.stdout


def processes(endpoints: dict[str, Any], directory: str) -> dict[int, str]:
    """Return the component kind of each process, by pid."""
    supervisor = json.loads(Path(directory, NAME, STATE_FILE).read_bytes())["supervisor_pid"]
    found = dict.fromkeys([supervisor, *descendants(supervisor)], "Ray and others")
    for group in endpoints["groups"]:
        found.update({actor["pid"]: kind for kind, actor in group["actors"].items()})
    for kind, key in (("proxy", "proxies"), ("rpc-node", "rpc_nodes"), ("ingress", "ingress")):
        found.update({each["pid"]: kind for each in endpoints[key]})
    return found


def count_wakeups(kinds: dict[int, str]) -> Counter[tuple[str, Path]]:
    """Return the wake-ups so far, by component kind and thread."""
    counts: Counter[tuple[str, Path]] = Counter()
    for pid, kind in kinds.items():
        for path in Path(f"/proc/{pid}").glob("task/*/status"):
            with suppress(OSError):  # the thread has ended
                counts[kind, path] = int(path.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return counts


def file_sizes(data_dir: Path) -> dict[tuple[str, str, str], int]:
    """Return the bytes on disk by group, component and kind of file."""
    sizes: Counter[tuple[str, str, str]] = Counter()
    for path in data_dir.rglob("*"):
        name = path.relative_to(data_dir).as_posix()
        found = next(((kind, where) for kind, pattern in KINDS.items() if (where := pattern.match(name))), None)
        if found is not None:
            with suppress(FileNotFoundError):  # rotated since the listing
                sizes[found[1]["group"], found[1]["component"], found[0]] += path.stat().st_size
    return sizes


def extrapolate_to_day(
    before: dict[tuple[str, str, str], int], after: dict[tuple[str, str, str], int], took: float
) -> BytesWritten:
    """Extrapolate the observed growth to one day, by group and kind of file."""
    days: BytesWritten = defaultdict(Counter)
    for place, size in after.items():
        group, _, kind = place
        grown = size + (size - before.get(place, 0)) * DAY_S / took
        days[group][kind] += RAFT_BYTES_MAX if kind == "Raft" else int(grown)
    return days


def measure(command: Path, block_time: str, groups: int, seconds: int, speed: CpuSpeedProbe) -> Cost:
    """Print and return the cost of one idle cluster."""
    # short, because Ray's socket paths have a length limit
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        data_dir = Path(directory) / "data"
        up = ["up", "--groups", str(groups), "--no-page", "--detach", "--json", "--data-dir", str(data_dir)]
        try:
            endpoints = json.loads(run(command, directory, *up, "--block-time", block_time))
            time.sleep(WARM_UP_S)
            kinds = processes(endpoints, directory)
            sizes = file_sizes(data_dir)
            speed.reset()
            started_at = time.monotonic()
            used = {pid: -cpu_s(pid) for pid in kinds}
            wakeups_before = count_wakeups(kinds)
            time.sleep(seconds)
            took = time.monotonic() - started_at
            recovery_s = speed.recovery_s()
            for pid in kinds:
                used[pid] += cpu_s(pid)
            wakeups = count_wakeups(kinds) - wakeups_before
            days = extrapolate_to_day(sizes, file_sizes(data_dir), took)
        finally:
            run(command, directory, "down")
    by_kind: Counter[str] = Counter()
    for pid, kind in kinds.items():
        by_kind[kind] += used[pid]
    cores = sum(used.values()) / took
    print(f"  {cores:.3f} cores, {wakeups.total() / took:.0f} wake-ups a second")
    for kind, spent_s in by_kind.most_common():
        count = sum(count for (each, _), count in wakeups.items() if each == kind)
        print(f"    {kind:16}{spent_s / took:.3f} cores {count / took:5.0f} wake-ups")
    print(f"  {cores / recovery_s:.0f} signatures a second; signature recovery took {1e6 * recovery_s:.0f} µs")
    largest = max(days.values(), key=Counter.total)
    by_file = ", ".join(f"{kind} {size / 1e6:.0f}" for kind, size in largest.most_common())
    print(f"  after a day a group has {largest.total() / 1e6:.0f} MB on disk ({by_file})")
    return Cost(cores, cores / recovery_s, wakeups.total() / took)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--block-times", default="2,0.2", help="comma-separated block times, in seconds (default: %(default)s)"
    )
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument(
        "--seconds", type=int, default=30, help="duration of each measurement, in seconds (default: %(default)s)"
    )
    parser.add_argument(
        "--command",
        type=Path,
        default=FLASHBLOCKS,
        help="the flashblocks command to measure (default: the one of this installation)",
    )
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    options = parser.parse_args()
    speed = CpuSpeedProbe()
    costs = []
    for block_time in options.block_times.split(","):
        print(f"blocks every {block_time} s:")
        cost = measure(options.command, block_time, options.groups, options.seconds, speed)
        costs.append(cost.signatures)
        if options.baseline:
            print(f"blocks every {block_time} s, baseline:")
            baseline = measure(options.baseline, block_time, options.groups, options.seconds, speed)
            ratio = Cost(*(own / other for own, other in zip(cost, baseline, strict=True)))
            print(
                f"relative to the baseline: {ratio.wakeups:.2f} of the wake-ups, "
                f"{ratio.cores:.2f} of the CPU time ({ratio.signatures:.2f} in signatures)"
            )
    if len(costs) > 1:
        print("ratio " + ", ".join(f"{each / costs[0]:.2f}" for each in costs))


if __name__ == "__main__":
    main()
