"""Measure a whole cluster on this machine: startup time, CPU, memory, and the highest sustainable transaction rate.

    python benchmarks/cluster_cost.py [--groups 5] [--tps 100] [--seconds 20] [--rates 300,400] [--rate-seconds 600]

One cluster is measured throughout: startup by phase, then CPU time by component when idle and per transaction, then
memory, then rates. CPU time covers all its processes, including Ray. The cost of a transaction is CPU time under load
minus idle CPU time, excluding the load generator.

A rate is sustained if half of its transactions (alternating ERC-20 and plain transfers) are preconfirmed within 300 ms
of their scheduled send time, and 99 % within a second. Shared CPUs vary in speed from minute to minute, so costs are
also printed in signatures: multiples of the CPU time of one signature recovery during the same measurement.
"""

import argparse
import json
import math
import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
from helpers import CpuSpeedProbe, Durations, cpu_s

from flashblocks.actors.cluster.progress import ProgressReader
from flashblocks.actors.cluster.reaper import marked_processes
from flashblocks.actors.cluster.run_directory import MARKER_VARIABLE
from flashblocks.actors.component.own_programs import find_program
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.reader import Span, read_files

FLASHBLOCKS = find_program("flashblocks")
NAME = "cost"
STARTUP_SETTLE_S = 25  # after 20 s the rpc-node and a fallback EL load the interpreter, which takes a second
SETTLE_S = 10  # long enough for every process to execute a transaction
MEMORY_SAMPLES = 10
LATENCY_LIMITS_MS = {"p50": 300, "p99": 1_000}
PHASES = {
    "starting": "supervisor started",
    "chain-prepared": "genesis",
    "ray-up": "Ray",
    "ready": "all components serving",
}
RAY = "Ray and other processes"


class Cluster:
    """Context manager that runs a temporary cluster."""

    def __init__(self, groups: int, command: Path, options: Sequence[str] = ("--no-page",)) -> None:
        # short, because Ray's socket paths have a length limit
        self._directory = tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp")
        self._groups = groups
        self._command = command
        self._options = options
        self.kinds: dict[int, str] = {}

    def __enter__(self) -> Cluster:
        up = self._run("up", "--groups", str(self._groups), *self._options, "--detach", "--json")
        if up.returncode:
            raise SystemExit(up.stderr)
        self.stdout = up.stdout
        self._stderr = up.stderr
        state = json.loads((self._run_directory / "state.json").read_bytes())
        marker = state["marker"]
        self._data_dir = Path(state["data_dir"])
        self.kinds = dict.fromkeys(marked_processes(f"{MARKER_VARIABLE}={marker}"), RAY)
        self.kinds.update(_components(json.loads(self.stdout)))
        return self

    def __exit__(self, *_: object) -> None:
        self._run("down")
        self._directory.cleanup()

    @property
    def run_root(self) -> str:
        """The value of FLASHBLOCKS_RUN_ROOT with which a client finds this cluster."""
        return self._directory.name

    @property
    def _run_directory(self) -> Path:
        return Path(self._directory.name) / NAME

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        with self.start(*arguments) as process:
            stdout, stderr = process.communicate()
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a `flashblocks` command on this cluster."""
        environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": self._directory.name}
        command = [self._command, *arguments, "--name", NAME]
        return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def _json(self, *arguments: str) -> dict[str, Any]:
        done = self._run(*arguments, "--json")
        if not done.stdout:
            raise SystemExit(done.stderr)
        return dict(json.loads(done.stdout))

    def startup_phases(self) -> list[tuple[float, str]]:
        """Return (seconds after the command, phase name) for the end of each startup phase."""
        events = ProgressReader(self._run_directory / "progress.jsonl").read_new()
        phases = [(each["after_s"], PHASES[each["event"]]) for each in events if each["event"] in PHASES]
        return sorted([*phases, (float(re.search(r"first flashblock (\S+) s", self._stderr)[1]), "first flashblock")])

    def load(self, tps: float, seconds: float, mix: str = "transfer") -> dict[str, Any]:
        """Run `flashblocks load` and return its report."""
        return self._json("load", "--tps", f"{tps:g}", "--duration", f"{seconds:g}", "--mix", mix)

    def hops_ms(self, seconds: float) -> Counter[str]:
        """Return the p50 of each hop of the transactions of the last `seconds`."""
        done = self._run("trace", "summary", "--last", f"{seconds:.0f}s", "--json")
        rows = [] if done.returncode else json.loads(done.stdout)["transactions"]["hops"]
        return Counter({row["hop"]: row["p50_ms"] for row in rows})

    def spans(self, stage: str) -> list[Span]:
        """Wait until the components have exported their spans, and return those of one stage."""
        time.sleep(2 * EXPORT_S)
        return [span for span in read_files(self._data_dir, stage) if span.stage == stage]

    def epoch(self) -> int | None:
        """Return the current leader epoch, or None if there is no leader."""
        return (self._json("status")["leader"] or {}).get("epoch")

    def position(self) -> tuple[int, int]:
        """Return the highest epoch and the highest sealed block that a conductor reports, once one responds."""
        while True:
            found = [each["actors"]["conductor"]["status"] for each in self._json("status")["groups"]]
            if statuses := [each for each in found if each is not None]:
                return max(each["epoch"] for each in statuses), max(each["sealed"] for each in statuses)

    def leader_pid(self) -> int:
        """Return the process id of the leader's conductor."""
        leader = self._json("status")["leader"]["group"]
        groups = json.loads(self.stdout)["groups"]
        return next(int(group["actors"]["conductor"]["pid"]) for group in groups if group["name"] == leader)

    def cpu_seconds(self) -> Counter[str]:
        """Return the CPU seconds used so far, by kind of process."""
        used: Counter[str] = Counter()
        for pid, kind in self.kinds.items():
            used[kind] += cpu_s(pid)
        return used

    def memory_mb(self) -> Counter[str]:
        """Return the proportional set size (PSS) in MB, by kind of process."""
        sizes: Counter[str] = Counter()
        for pid, kind in self.kinds.items():
            sizes[kind] += _pss_kb(pid) / 1000
        return sizes


def _components(endpoints: dict[str, Any]) -> dict[int, str]:
    found = {actor["pid"]: kind for group in endpoints["groups"] for kind, actor in group["actors"].items()}
    for kind in ("proxies", "rpc_nodes", "ingress"):
        found.update({each["pid"]: kind.replace("_", "-") for each in endpoints[kind]})
    return found


def _pss_kb(pid: int) -> int:
    try:
        return int(psutil.Process(pid).memory_full_info().pss) // 1024
    except psutil.Error:
        return 0


def format_breakdown(amounts: Counter[str], unit: str, digits: int = 2) -> str:
    """Format the total of `amounts`, followed by its parts in descending order."""
    parts = ", ".join(f"{kind} {amount:.{digits}f}" for kind, amount in amounts.most_common() if amount > 0)
    return f"{sum(amounts.values()):.{digits}f} {unit} ({parts})"


def format_signatures(seconds: Counter[str], unit: str, recovery_s: float, digits: int) -> str:
    """Format CPU times as multiples of one signature recovery, on a line of their own."""
    signatures = Counter({kind: used / recovery_s for kind, used in seconds.items()})
    return f"\n  {format_breakdown(signatures, unit, digits)}; {_format_speed(recovery_s)}"


def measure_idle(cluster: Cluster, seconds: float) -> Counter[str]:
    """Return the CPU cores used by each kind of process while the cluster is idle."""
    before = cluster.cpu_seconds()
    started_at = time.monotonic()
    time.sleep(seconds)
    return Counter(
        {kind: used / (time.monotonic() - started_at) for kind, used in (cluster.cpu_seconds() - before).items()}
    )


def measure(cluster: Cluster, speed: CpuSpeedProbe, tps: float, seconds: float, turns: int) -> None:
    """Print the startup time, and the CPU and memory use when idle and under load."""
    print("start: " + ", ".join(f"{phase} {after_s:.1f} s" for after_s, phase in cluster.startup_phases()), flush=True)
    time.sleep(STARTUP_SETTLE_S)
    speed.reset()
    rest = measure_idle(cluster, seconds)
    signatures = format_signatures(rest, "signatures a second", speed.recovery_s(), 0)
    print(f"idle: {format_breakdown(rest, 'of a core')}{signatures}", flush=True)
    cluster.load(tps, SETTLE_S)
    for turn in range(turns):
        if turn:
            rest = measure_idle(cluster, seconds)
        speed.reset()
        before = cluster.cpu_seconds()
        started_at = time.monotonic()
        report = cluster.load(tps, seconds)
        took_s = time.monotonic() - started_at
        used = cluster.cpu_seconds() - before
        if not report["sealed"]:
            print(f"per transaction at {tps:g} tx/s: unknown, because none was sealed", flush=True)
            continue
        each_s = Counter({kind: (used[kind] - rest[kind] * took_s) / report["sealed"] for kind in used})
        each_ms = Counter({kind: 1000 * spent for kind, spent in each_s.items()})
        print(
            f"per transaction at {tps:g} tx/s: {format_breakdown(each_ms, 'ms')}, {_format_latency(report)}"
            f"{format_signatures(each_s, 'signatures', speed.recovery_s(), 1)}",
            flush=True,
        )
        if hops_ms := cluster.hops_ms(took_s):
            del hops_ms["pool"]
            print(f"  hops but the wait in the pool, p50: {format_breakdown(hops_ms, 'ms', 1)}", flush=True)
    print("memory: " + format_breakdown(cluster.memory_mb(), "MB", 0), flush=True)


def highest_rate(cluster: Cluster, speed: CpuSpeedProbe, rates: list[float], seconds: float) -> None:
    """Try every transaction rate in increasing order, and print each result and the highest sustained rate."""
    highest = "none"
    for tps in sorted(rates):
        epoch = cluster.epoch()
        speed.reset()
        before = cluster.cpu_seconds()
        started_at = time.monotonic()
        report = cluster.load(tps, seconds, "transfer,erc20")
        cores = (cluster.cpu_seconds() - before).total() / (time.monotonic() - started_at)
        seen = report["preconfirmed_ms"]
        all_seen = report["sealed"] == report["due"]
        holds = all_seen and all(seen.get(rank, math.inf) <= most for rank, most in LATENCY_LIMITS_MS.items())
        print(
            f"{tps:g} tx/s {'sustained' if holds else 'not sustained'}: {report['sealed']} of {report['due']} sealed "
            f"({report['tps_sealed']:.0f}/s), {report['refused']} rejected, "
            f"{report['sent'] - report['sealed']} accepted but not sealed, {_format_latency(report)}, "
            f"{cores:.2f} cores, leader {'unchanged' if cluster.epoch() == epoch else 'changed'}; "
            f"{_format_speed(speed.recovery_s())}",
            flush=True,
        )
        if holds:
            highest = f"{tps:g} tx/s"
    print(f"highest sustained rate: {highest}\nmemory afterwards: {format_breakdown(cluster.memory_mb(), 'MB', 0)}")


def measure_memory(cluster: Cluster, tps: float, minutes: float) -> None:
    """Print the memory after each tenth of a steady load, half of it ERC-20, and its growth in the second half."""
    totals = []
    for step in range(1, MEMORY_SAMPLES + 1):
        cluster.load(tps, 60 * minutes / MEMORY_SAMPLES, "transfer,erc20")
        memory = cluster.memory_mb()
        totals.append(sum(memory.values()))
        print(f"minute {step * minutes / MEMORY_SAMPLES:g}: {format_breakdown(memory, 'MB', 0)}", flush=True)
    print(f"growth in the second half: {totals[-1] / totals[MEMORY_SAMPLES // 2 - 1] - 1:.1%}", flush=True)


def _format_latency(report: dict[str, Any]) -> str:
    latency = Durations(report["preconfirmed"], report["preconfirmed_ms"])
    return f"preconfirmed after {latency}" if latency.samples else "none preconfirmed"


def _format_speed(recovery_s: float) -> str:
    return f"signature recovery took {1e6 * recovery_s:.0f} µs"


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument(
        "--tps",
        type=float,
        default=100,
        help="transactions per second while measuring the cost per transaction (default: %(default)s)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=20,
        help="duration of each idle and load measurement, in seconds (default: %(default)s)",
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=1,
        help="number of idle and load cycles; the cost per transaction varies between them (default: %(default)s)",
    )
    parser.add_argument(
        "--rates",
        default="200,300,400,500,700,1000",
        help="comma-separated transactions per second to try; empty to skip (default: %(default)s)",
    )
    parser.add_argument(
        "--rate-seconds", type=float, help="duration of each rate, in seconds (default: the value of --seconds)"
    )
    parser.add_argument(
        "--memory-minutes",
        type=float,
        default=0,
        help="also follow the memory for this many minutes of load at --tps (default: %(default)s)",
    )
    parser.add_argument(
        "--command",
        type=Path,
        default=FLASHBLOCKS,
        help="the flashblocks command to measure, for comparing releases (default: the one of this installation)",
    )
    options = parser.parse_args()
    rates = [float(each) for each in options.rates.split(",") if each]
    speed = CpuSpeedProbe()
    with Cluster(options.groups, options.command) as cluster:
        measure(cluster, speed, options.tps, options.seconds, options.turns)
        if options.memory_minutes:
            measure_memory(cluster, options.tps, options.memory_minutes)
        if rates:
            highest_rate(cluster, speed, rates, options.rate_seconds or options.seconds)


if __name__ == "__main__":
    main()
