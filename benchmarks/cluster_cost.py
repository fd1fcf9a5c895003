"""What a whole cluster costs on this machine: its start by phase, processor time at rest and per transaction by
component, memory, and the highest rate of transactions that is still seen in time.

    python benchmarks/cluster_cost.py [--groups 5] [--tps 100] [--seconds 20] [--rates 300,400] [--rate-seconds 600]

One cluster, measured in this order. Processor time is that of all its processes, Ray's too; what a transaction costs is
what load costs more than rest, wallets not counted. A rate holds when half of its transactions, ERC-20 and plain
transfers by turns, are seen within 300 ms of the moment they were due, and 99 of 100 within a second. Shared
processors change their speed by the minute: the time of a signature's recovery, taken meanwhile, tells theirs.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

from beside import cpu_s

from flashblocks.actors.cluster.progress import ProgressReader
from flashblocks.actors.cluster.reaper import marked_processes
from flashblocks.actors.cluster.run_directory import MARKER_VARIABLE
from flashblocks.execution.primitives.secp256k1 import recover, sign

FLASHBLOCKS = Path(sys.executable).with_name("flashblocks")
NAME = "cost"
START_OVER_S = 25  # after 20 the rpc-node and a fallback EL load the interpreter, which takes them a second
SETTLE_S = 10  # every process has executed something
HOLDS_MS = {"p50": 300, "p99": 1_000}
PHASES = {"starting": "the supervisor runs", "chain-prepared": "genesis", "ray-up": "Ray", "ready": "all serve"}
RAY = "Ray and the rest"


class Cluster:
    """A cluster of its own, as long as this is entered."""

    def __init__(self, groups: int) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp")  # short: Ray's socket paths are
        self._groups = groups
        self.kinds: dict[int, str] = {}

    def __enter__(self) -> Cluster:
        up = self._run("up", "--groups", str(self._groups), "--no-page", "--detach", "--json")
        if up.returncode:
            raise SystemExit(up.stderr)
        self.told, self._said = up.stdout, up.stderr
        marker = json.loads((self._place / "state.json").read_bytes())["marker"]
        self.kinds = dict.fromkeys(marked_processes(f"{MARKER_VARIABLE}={marker}"), RAY)
        self.kinds.update(_components(json.loads(self.told)))
        return self

    def __exit__(self, *_: object) -> None:
        self._run("down")
        self._directory.cleanup()

    @property
    def _place(self) -> Path:
        return Path(self._directory.name) / NAME

    def _run(self, *words: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": self._directory.name}
        command = [FLASHBLOCKS, *words, "--name", NAME]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def _json(self, *words: str) -> dict[str, Any]:
        done = self._run(*words, "--json")
        if not done.stdout:
            raise SystemExit(done.stderr)
        return dict(json.loads(done.stdout))

    def start_s(self) -> list[tuple[float, str]]:
        """How long after the command each phase of the start was over."""
        events = ProgressReader(self._place / "progress.jsonl").read_new()
        phases = [(each["after_s"], PHASES[each["event"]]) for each in events if each["event"] in PHASES]
        return sorted([*phases, (float(re.search(r"first flashblock (\S+) s", self._said)[1]), "first flashblock")])

    def load(self, tps: float, seconds: float, mix: str = "transfer") -> dict[str, Any]:
        """What became of some load."""
        return self._json("load", "--tps", f"{tps:g}", "--duration", f"{seconds:g}", "--mix", mix)

    def epoch(self) -> int | None:
        """That of the leader, if there is one."""
        return (self._json("status")["leader"] or {}).get("epoch")

    def used(self) -> Counter[str]:
        """Processor seconds so far, by kind of process."""
        used: Counter[str] = Counter()
        for pid, kind in self.kinds.items():
            used[kind] += cpu_s(pid)
        return used

    def memory_mb(self) -> Counter[str]:
        """Memory by kind of process, what is shared divided by those who share it."""
        sizes: Counter[str] = Counter()
        for pid, kind in self.kinds.items():
            sizes[kind] += _own_kb(pid) / 1000
        return sizes


class Yardstick:
    """Recovers a few signatures every half second, in a thread."""

    def __init__(self) -> None:
        self._took_s: list[float] = []
        threading.Thread(target=self._run, daemon=True).start()

    def read(self) -> str:
        """What one took since the last reading."""
        took_s, self._took_s = self._took_s, []
        return f"a signature took {1e6 * statistics.mean(took_s or [self._once()]):.0f} µs"

    def _run(self) -> None:
        while True:
            time.sleep(0.5)
            self._took_s.append(self._once())

    @staticmethod
    def _once() -> float:
        digest = os.urandom(32)
        signature, began = sign(digest, b"\1" * 32), time.thread_time()
        for _ in range(20):
            recover(digest, signature)
        return (time.thread_time() - began) / 20


def _components(endpoints: dict[str, Any]) -> dict[int, str]:
    found = {actor["pid"]: kind for group in endpoints["groups"] for kind, actor in group["actors"].items()}
    for kind in ("proxies", "rpc_nodes", "ingress"):
        found.update({each["pid"]: kind.replace("_", "-") for each in endpoints[kind]})
    return found


def _own_kb(pid: int) -> int:
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:"))


def shares(amounts: Counter[str], unit: str, digits: int = 2) -> str:
    """The sum, and its parts with the largest first."""
    parts = ", ".join(f"{kind} {amount:.{digits}f}" for kind, amount in amounts.most_common() if amount > 0)
    return f"{sum(amounts.values()):.{digits}f} {unit} ({parts})"


def at_rest(cluster: Cluster, seconds: float) -> Counter[str]:
    """Shares of a core by kind of process, while nothing is sent."""
    before, began = cluster.used(), time.monotonic()
    time.sleep(seconds)
    return Counter({kind: used / (time.monotonic() - began) for kind, used in (cluster.used() - before).items()})


def measure(cluster: Cluster, speed: Yardstick, tps: float, seconds: float, turns: int) -> None:
    """Print what start, rest and load cost."""
    print("start: " + ", ".join(f"{phase} {after_s:.1f} s" for after_s, phase in cluster.start_s()), flush=True)
    time.sleep(START_OVER_S)
    rest = at_rest(cluster, seconds)
    print(f"at rest: {shares(rest, 'of a core')}; {speed.read()}", flush=True)
    cluster.load(tps, SETTLE_S)
    for turn in range(turns):
        if turn:
            rest = at_rest(cluster, seconds)
        before, began = cluster.used(), time.monotonic()
        report = cluster.load(tps, seconds)
        took_s, used = time.monotonic() - began, cluster.used() - before
        each = Counter({kind: 1000 * (used[kind] - rest[kind] * took_s) / report["sealed"] for kind in used})
        print(f"per transaction at {tps:g} tx/s: {shares(each, 'ms')}, {_seen(report)}; {speed.read()}", flush=True)
    print("memory: " + shares(cluster.memory_mb(), "MB", 0), flush=True)


def highest_rate(cluster: Cluster, speed: Yardstick, rates: list[float], seconds: float) -> None:
    """Print how one rate after the other went, until one does not hold."""
    highest = "none"
    for tps in sorted(rates):
        epoch, before, began = cluster.epoch(), cluster.used(), time.monotonic()
        report = cluster.load(tps, seconds, "transfer,erc20")
        cores = (cluster.used() - before).total() / (time.monotonic() - began)
        seen, all_seen = report["preconfirmed_ms"], report["sealed"] == report["due"]
        holds = all_seen and all(seen[rank] <= most for rank, most in HOLDS_MS.items())
        print(
            f"{tps:g} tx/s {'holds' if holds else 'does not hold'}: {report['sealed']} of {report['due']} sealed, "
            f"{report['refused']} refused, {_seen(report)}, {cores:.2f} cores, "
            f"the leader {'stayed' if cluster.epoch() == epoch else 'changed'}; {speed.read()}",
            flush=True,
        )
        if not holds:
            break
        highest = f"{tps:g} tx/s"
    print(f"highest rate that holds: {highest}\nmemory after it: {shares(cluster.memory_mb(), 'MB', 0)}")


def _seen(report: dict[str, Any]) -> str:
    seen = report["preconfirmed_ms"]
    return f"seen after p50 {seen['p50']:.0f}, p99 {seen['p99']:.0f} ms"


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--groups", type=int, default=5, help="groups of the cluster")
    parser.add_argument("--tps", type=float, default=100, help="transactions a second for the cost of one")
    parser.add_argument("--seconds", type=float, default=20, help="how long each is looked at")
    parser.add_argument("--turns", type=int, default=1, help="of rest and load: what a transaction costs varies")
    parser.add_argument("--rates", default="300,400,500,600,700", help="transactions a second to try, with commas")
    parser.add_argument("--rate-seconds", type=float, help="how long each of them lasts (as --seconds)")
    options = parser.parse_args()
    rates, speed = [float(each) for each in options.rates.split(",") if each], Yardstick()
    with Cluster(options.groups) as cluster:
        measure(cluster, speed, options.tps, options.seconds, options.turns)
        if rates:
            highest_rate(cluster, speed, rates, options.rate_seconds or options.seconds)


if __name__ == "__main__":
    main()
