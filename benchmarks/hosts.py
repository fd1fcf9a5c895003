"""Measure the effect of network latency, using five sequencer hosts, an edge host and a Ray head on one machine.

    sudo python benchmarks/hosts.py [--delays 0 5 50] [--seconds 30] [--kills 10] [--pulls 5] [--members-only] [--json]

A virtual switch adds each one-way delay between all hosts. For each delay the benchmark reports:

- commit latency, from the leader's histogram;
- the time from a transaction's scheduled send until a subscriber at the edge host sees it;
- the gap in the public stream when the leader's conductor is killed (its sockets close);
- the gap when the leader's host is disconnected (no socket closes, so timeouts apply).

Five bare Raft members are measured first, which takes a minute and needs no Ray. The requirements are those of
`tests/hosts`: root, iproute2 and the OpenSSH server. Results depend on the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.chaos.checking.evaluation import DrillResult, percentile
from flashblocks.chaos.clients.load import LoadGenerator, LoadOptions, LoadTarget
from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.faults.process import Fault
from flashblocks.tracing import names
from flashblocks.tracing.durations import METRIC
from tests.hosts.deployment import EDGE, HEAD, SEQUENCERS, Deployment, deployed
from tests.hosts.drills import run_drill
from tests.hosts.host_faults import ActorsKilled, Partitioned
from tests.hosts.machines import Machines, missing_requirement
from tests.hosts.raft_on_hosts import HostedCluster

DELAYS_MS = (0.0, 5.0, 50.0)
TPS = 10.0
PULL_S = 3.0  # shorter than Ray's timeout for declaring a host dead
SETTLE_S_MAX = 60.0
MEMBERS_SETTLE_S = 1.0
BUCKET = re.compile(rf'^{METRIC}_bucket\{{le="([^"]+)",stage="{names.COMMIT}"\}} (\S+)', re.MULTILINE)


async def commit_buckets(deployment: Deployment) -> dict[float, float]:
    """Return the cumulative commit latency histogram of all conductors, by upper bound in seconds."""
    total: dict[float, float] = {}
    for group in deployment.endpoints["groups"]:
        client = RpcClient(group["actors"]["conductor"]["rpc"], timeout_s=5.0)
        try:
            _, text = await client.get("/metrics")
        finally:
            await client.close()
        for bound, count in BUCKET.findall(text.decode()):
            total[float(bound)] = total.get(float(bound), 0.0) + float(count)
    return total


def bucket_quantile(before: dict[float, float], after: dict[float, float], share: float) -> float:
    """Return a quantile in milliseconds, interpolated within its bucket like Prometheus's histogram_quantile."""
    grown = {bound: after[bound] - before.get(bound, 0.0) for bound in sorted(after)}
    count = max(grown.values(), default=0.0)
    lower = 0.0
    below = 0.0
    for bound, upto in grown.items():
        if count and upto >= share * count:
            if bound == float("inf"):
                return lower * 1000
            return (lower + (bound - lower) * (share * count - below) / max(upto - below, 1e-9)) * 1000
        lower = bound
        below = upto
    return float("nan")


async def measure_steady_state(deployment: Deployment, seconds: float) -> dict[str, Any]:
    """Measure commit and preconfirmation latency under load, without faults. `epochs` counts leader changes."""
    target = deployment.target()
    try:
        _, status = await target.wait_for_leader(SETTLE_S_MAX)
        before = await commit_buckets(deployment)
        report = await LoadGenerator(LoadTarget.of(target.endpoints()), LoadOptions(tps=TPS, duration_s=seconds)).run()
        after = await commit_buckets(deployment)
        _, status_after = await target.wait_for_leader(SETTLE_S_MAX)
    finally:
        await target.close()
    return {
        "commit_ms": {name: round(bucket_quantile(before, after, share), 1) for name, share in QUANTILES.items()},
        "preconfirmed_ms": {name: report.preconfirmed_ms.get(name, float("nan")) for name in QUANTILES},
        "sent": report.sent,
        "preconfirmed": report.preconfirmed,
        "epochs": status_after.epoch - status.epoch,
    }


QUANTILES = {"p50": 0.5, "p99": 0.99}


def failover(deployment: Deployment, name: str, count: int, fault: Callable[[FaultContext], Fault]) -> dict[str, Any]:
    """Inject a fault into the leader `count` times; return the time to the next flashblock and the drill's verdict."""
    result: DrillResult = asyncio.run(run_drill(deployment, name, fault, count=count, tps=TPS))
    gaps = sorted(run.gap_ms for run in result.runs)
    return {
        "p50": percentile(gaps, 50),
        "p99": percentile(gaps, 99),
        "count": len(gaps),
        "verdict": result.verdict,
        "violations": result.violations[:5],
    }


def measure(deployment: Deployment, delay_ms: float, options: argparse.Namespace) -> dict[str, Any]:
    """Measure one table row, with a one-way delay of `delay_ms` between hosts and the user at the edge host."""
    network = deployment.machines.network
    hosts = (HEAD, *SEQUENCERS, EDGE)

    def apply_delay() -> None:
        network.heal()
        for host in hosts:
            network.slow([host], [other for other in hosts if other != host], delay_s=delay_ms / 1000, both=False)

    class Pulled(Partitioned):
        """A partition that restores the network delay when it is lifted, because healing removes the delay too."""

        def abandon(self) -> None:
            apply_delay()

    apply_delay()
    row = {"delay_ms": delay_ms, "began": time.time(), **asyncio.run(measure_steady_state(deployment, options.seconds))}
    if options.kills:
        row["killed"] = failover(
            deployment,
            f"conductor killed, {delay_ms:.0f} ms",
            options.kills,
            lambda scene: ActorsKilled(deployment, scene, scene.leader, ["conductor"]),
        )
    if options.pulls:
        row["pulled"] = failover(
            deployment,
            f"host disconnected, {delay_ms:.0f} ms",
            options.pulls,
            lambda scene: Pulled(deployment, scene, scene.leader, hold_s=PULL_S),
        )
    return row


async def measure_raft_only(machines: Machines, delay_ms: float, options: argparse.Namespace) -> dict[str, Any]:
    """Measure one row of the Raft-only table: latency of 10 KB commits, and recovery from killing the leader."""
    machines.network.heal()
    machines.network.slow_everywhere(delay_ms / 1000)
    async with HostedCluster(machines, leads=True, body_bytes=10_000, interval_s=0.05) as cluster:
        leader, _ = await cluster.acked_after(0.0, SETTLE_S_MAX)
        await asyncio.sleep(MEMBERS_SETTLE_S)
        first = len(cluster.acked)
        await asyncio.sleep(options.seconds / 3)
        commits = sorted(record["latency_s"] * 1000 for _, record in cluster.acked[first:])
        gaps = []
        for _ in range(options.kills):
            killed_at = await cluster.kill(leader)
            successor, record = await cluster.acked_after(killed_at, SETTLE_S_MAX, excluding=leader)
            gaps.append((record["at"] - killed_at) * 1000)
            await cluster.start(leader)
            leader = successor
            await asyncio.sleep(MEMBERS_SETTLE_S)
    gaps.sort()
    return {
        "delay_ms": delay_ms,
        "commit_ms": {name: percentile(commits, share * 100) for name, share in QUANTILES.items()},
        "killed": {name: percentile(gaps, share * 100) for name, share in QUANTILES.items()},
    }


def members_table(rows: list[dict[str, Any]]) -> str:
    """Format the Raft-only rows as Markdown; times are p50 / p99 in milliseconds."""
    lines = ["| one-way delay | commit of 10 KB | leader killed |", "|---|---|---|"]
    for row in rows:
        lines.append(f"| {row['delay_ms']:.0f} ms | {p50_p99(row['commit_ms'])} ms | {p50_p99(row['killed'])} ms |")
    return "\n".join(lines)


def p50_p99(values: dict[str, Any] | None) -> str:
    """Format p50 / p99 in milliseconds, with one decimal below 10."""
    if values is None:
        return "–"
    return " / ".join(f"{values[name]:.{0 if values[name] >= 10 else 1}f}" for name in QUANTILES)


def table(rows: list[dict[str, Any]]) -> str:
    """Format the rows as Markdown for docs/benchmarks.md; times are p50 / p99 in milliseconds."""
    heads = (
        "one-way delay",
        "commit",
        "send → preconfirmed",
        "conductor killed",
        "host disconnected",
        "spurious elections",
        "verdict",
    )
    lines = [f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
    for row in rows:
        verdicts = {row[kind]["verdict"] for kind in ("killed", "pulled") if kind in row}
        lines.append(
            f"| {row['delay_ms']:.0f} ms | {p50_p99(row['commit_ms'])} ms | {p50_p99(row['preconfirmed_ms'])} ms "
            f"| {p50_p99(row.get('killed'))} ms | {p50_p99(row.get('pulled'))} ms | {row['epochs']} "
            f"| {', '.join(sorted(verdicts)) or '–'} |"
        )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--delays",
        type=float,
        nargs="+",
        default=DELAYS_MS,
        help="one-way network delays to measure, in milliseconds (default: 0 5 50)",
    )
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="duration of load per delay, in seconds (default: %(default)s)"
    )
    parser.add_argument(
        "--kills",
        type=int,
        default=10,
        help="number of times to kill the leader's conductor per delay (default: %(default)s)",
    )
    parser.add_argument(
        "--pulls",
        type=int,
        default=5,
        help="number of times to disconnect the leader's host per delay (default: %(default)s)",
    )
    parser.add_argument("--members-only", action="store_true", help="measure only bare Raft members, without Ray")
    parser.add_argument(
        "--up", nargs="*", default=[], metavar="WORD", help="extra arguments for `flashblocks up` (default: none)"
    )
    parser.add_argument("--json", action="store_true", help="also print the rows as JSON")
    options = parser.parse_args()
    if (reason := missing_requirement()) is not None:
        print(f"hosts: not measured: {reason}")
        return
    members = []
    with Machines(SEQUENCERS) as machines:
        for delay_ms in options.delays:
            members.append(asyncio.run(measure_raft_only(machines, delay_ms, options)))
    print(members_table(members), flush=True)
    if options.members_only:
        return
    rows = []
    with deployed(*options.up) as deployment:
        for delay_ms in options.delays:
            rows.append(measure(deployment, delay_ms, options))
            print(table(rows[-1:]).splitlines()[-1], flush=True)
    print(table(rows))
    if options.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
