"""Measure gas per second, latency and CPU time under swaps from many senders, beside another release and anvil.

    python benchmarks/full_blocks.py [--baseline OTHER/.venv/bin/flashblocks] [--anvil PATH] [--turns 3]

Each cluster rests, gets a warm-up that is not measured, and then a steady 16 Mgas/s. That load gives the latency from
a swap's scheduled send to its flashblock, and the time of the span `flashblock build` in flashblocks that have swaps.

One group then gets 90 % of the gas limit; on two cores it stands for a deployment with a host per group. Five groups
get increasing rates until one is not sustained, and then lose their leader's conductor at the highest sustained rate.
With --overload-seconds, they finally get twice the rate that they can seal.
The releases take turns on new clusters, and the table has the medians. This release's load generator drives all of
them, and its own CPU time is not counted. The CPU time per swap includes what the processes use at rest.
Shared cores vary in speed, so it is also given in multiples of one signature recovery during the same load.
"""

import argparse
import asyncio
import itertools
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import psutil
from cluster_cost import FLASHBLOCKS, LATENCY_LIMITS_MS, STARTUP_SETTLE_S, Cluster, format_breakdown
from helpers import CpuSpeedProbe, Durations, Figures, cpu_s, print_rows

from flashblocks.actors.cluster.endpoints import AccountEntry, decode_endpoints
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.clients.load import SWAP, LoadGenerator, LoadOptions, LoadReport, LoadTarget
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.tracing import names
from flashblocks.wire.frames import FlashblockFrame
from tests.support.ports import free_ports

GAS_PER_SWAP = 139_000
"""What a swap uses. It only converts the offered gas to a rate; the results come from receipts."""
FULL_MGAS_PER_S = 63
WARM_UP_S = 2
STATUS_TRIES_MAX = 20
ANVIL_CHAIN_ID = 31_337
ANVIL_BLOCK_GAS = 30_000_000
THIS_RELEASE = "this release"
SPEED = CpuSpeedProbe()


def send_swaps(
    target: LoadTarget, mgas_per_s: float, seconds: float, cpu_seconds: Callable[[], Counter[str]]
) -> tuple[LoadReport, Counter[str]]:
    """Return the load's report, and the CPU milliseconds per sealed swap by kind of process."""

    async def send() -> tuple[LoadReport, Counter[str]]:
        load = create_load(target, mgas_per_s, seconds)
        await load.prepare()
        SPEED.reset()
        before = cpu_seconds()
        report = await load.run()
        used = cpu_seconds() - before
        return report, Counter({kind: 1000 * each / max(1, report.sealed) for kind, each in used.items()})

    return asyncio.run(send())


def create_load(target: LoadTarget, mgas_per_s: float, seconds: float) -> LoadGenerator:
    return LoadGenerator(target, LoadOptions(tps=mgas_per_s * 1e6 / GAS_PER_SWAP, duration_s=seconds, mix=(SWAP,)))


def warm_up(target: LoadTarget, mgas_per_s: float) -> None:
    asyncio.run(create_load(target, mgas_per_s, WARM_UP_S).run())


def latency_of(report: LoadReport) -> Durations:
    return Durations(report.preconfirmed, report.preconfirmed_ms)


def describe(report: LoadReport) -> str:
    return f"{report.sealed} of {report.due} sealed, {report.mgas_per_s_sealed:.1f} Mgas/s, {latency_of(report)}"


def cost_figures(cost_ms: Counter[str]) -> Figures:
    return {
        "one group: CPU ms per swap": cost_ms.total(),
        "one group: signature recoveries per swap": cost_ms.total() / 1000 / SPEED.recovery_s(),
    }


def measure_steady_load(cluster: Cluster, target: LoadTarget, subject: str, options: argparse.Namespace) -> Figures:
    """Warm up a new cluster, and return the build time and the latency at a steady rate."""
    time.sleep(options.settle_seconds)
    warm_up(target, options.steady_mgas)
    if not options.steady_seconds:
        return {}

    async def send() -> tuple[float, LoadReport]:
        load = create_load(target, options.steady_mgas, options.steady_seconds)
        await load.prepare()
        return time.time(), await load.run()

    started_at, report = asyncio.run(send())
    builds_ms = [
        1000 * span.seconds
        for span in cluster.spans(names.BUILD)
        # A block's first flashblock has only deposits.
        if span.start >= started_at and span.attributes[names.FLASHBLOCK_INDEX] and span.attributes[names.TRANSACTIONS]
    ]
    label = f"{subject} at {options.steady_mgas:g} Mgas/s"
    print(f"  {label}: {describe(report)}", file=sys.stderr)
    return {
        f"{label}: sealed Mgas/s": report.mgas_per_s_sealed,
        **Durations.of(builds_ms).figures(f"{label}: flashblock build"),
        **latency_of(report).figures(f"{label}: preconfirmation"),
    }


def measure_one_group(command: Path, options: argparse.Namespace) -> Figures:
    with Cluster(1, command) as cluster:
        target = LoadTarget.of(decode_endpoints(cluster.stdout))
        steady = measure_steady_load(cluster, target, "one group", options)
        report, cost_ms = send_swaps(target, options.mgas, options.seconds, cluster.cpu_seconds)
        hops_ms = cluster.hops_ms(options.seconds + 2)
    print(f"  one group: {describe(report)}; {format_breakdown(cost_ms, 'ms per swap')}", file=sys.stderr)
    if hops_ms:
        print(f"  hops, p50: {format_breakdown(hops_ms, 'ms', 0)}", file=sys.stderr)
    return {
        **steady,
        "one group: sealed Mgas/s": report.mgas_per_s_sealed,
        **latency_of(report).figures("one group: preconfirmation"),
        **cost_figures(cost_ms),
    }


def measure_five_groups(command: Path, rates: list[float], options: argparse.Namespace) -> Figures:
    seconds = options.seconds
    overload_s = options.overload_seconds
    highest = sealed = 0.0
    with Cluster(5, command) as cluster:
        target = LoadTarget.of(decode_endpoints(cluster.stdout))
        steady = measure_steady_load(cluster, target, "five groups", options)
        for rate in rates:
            report, cost_ms = send_swaps(target, rate, seconds, cluster.cpu_seconds)
            print(f"  five groups: {describe(report)}; {format_breakdown(cost_ms, 'ms per swap')}", file=sys.stderr)
            seen = report.preconfirmed_ms
            if report.sealed < report.due or any(seen[rank] > most for rank, most in LATENCY_LIMITS_MS.items()):
                break
            highest, sealed = rate, report.mgas_per_s_sealed
        epoch = current_epoch(cluster)
        gap_s = asyncio.run(gap_after_kill(target, highest or rates[0], seconds, cluster.leader_pid))
        return {
            **steady,
            "five groups: highest sustained Mgas/s": sealed,
            "five groups: longest gap at a kill, ms": 1000 * gap_s,
            "five groups: failovers at that kill": current_epoch(cluster) - epoch,
            **(measure_overload(cluster, target, seconds, overload_s) if overload_s else {}),
        }


def measure_overload(cluster: Cluster, target: LoadTarget, seconds: float, overload_s: float) -> Figures:
    """Find what the cluster seals when it is offered full blocks, and then offer twice that for `overload_s`."""
    epoch = current_epoch(cluster)
    capacity = send_swaps(target, FULL_MGAS_PER_S, seconds, cluster.cpu_seconds)[0].mgas_per_s_sealed
    report, _ = send_swaps(target, 2 * capacity, overload_s, cluster.cpu_seconds)
    print(f"  five groups, offered {2 * capacity:.0f} Mgas/s: {describe(report)}", file=sys.stderr)
    return {
        "five groups: sealed Mgas/s under overload": report.mgas_per_s_sealed,
        "five groups: failovers under overload": current_epoch(cluster) - epoch,
    }


def current_epoch(cluster: Cluster) -> int:
    """Return the leader's epoch, which every failover increases, once there is a leader."""
    for _ in range(STATUS_TRIES_MAX):
        if (epoch := cluster.epoch()) is not None:
            return epoch
    raise SystemExit("the cluster has no leader")


async def gap_after_kill(target: LoadTarget, mgas_per_s: float, seconds: float, leader_pid: Callable[[], int]) -> float:
    """Kill the leader's conductor halfway through a load, and return the longest gap between flashblocks from then."""
    arrivals: list[float] = []

    async def watch() -> None:
        async for message in stream_messages(target.streams):
            if isinstance(message, FlashblockFrame):
                arrivals.append(time.monotonic())

    load = create_load(target, mgas_per_s, seconds)
    await load.prepare()
    pid = await asyncio.to_thread(leader_pid)
    watching, sending = asyncio.create_task(watch()), asyncio.create_task(load.run())
    await asyncio.sleep(seconds / 2)
    del arrivals[:-1]
    os.kill(pid, signal.SIGKILL)
    await sending
    watching.cancel()
    return max(later - earlier for earlier, later in itertools.pairwise([*arrivals, time.monotonic()]))


def measure_anvil(options: argparse.Namespace) -> Figures:
    (port,) = free_ports(1)
    words = f"--port {port} --block-time 0.2 --gas-limit {ANVIL_BLOCK_GAS} --silent".split()
    account = AccountEntry("0x" + TEST_ACCOUNTS[0].address.hex(), TEST_ACCOUNTS[0].private_key.hex())
    target = LoadTarget(f"http://127.0.0.1:{port}", [], ANVIL_CHAIN_ID, [account], has_free_ether=True)
    process = subprocess.Popen([options.anvil, *words], start_new_session=True)

    def cpu_seconds() -> Counter[str]:  # npm's anvil is a script that starts the binary
        children = psutil.Process(process.pid).children()
        return Counter(anvil=sum(cpu_s(each.pid) for each in (process, *children)))

    try:
        warm_up(target, options.steady_mgas)
        report, cost_ms = send_swaps(target, options.mgas, options.seconds, cpu_seconds)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return {"one group: sealed Mgas/s": report.mgas_per_s_sealed, **cost_figures(cost_ms)}


def print_table(results: dict[str, list[Figures]]) -> None:
    """Print each figure's median by subject, and each CPU time per swap relative to anvil's."""
    rows: dict[str, Figures] = defaultdict(dict)
    for subject, turns in results.items():
        for label in dict.fromkeys(label for figures in turns for label in figures):
            rows[label][subject] = statistics.median(figures[label] for figures in turns if label in figures)
    cost = rows["one group: CPU ms per swap"]
    if "anvil" in cost:
        rows["one group: CPU time ÷ anvil's"] = {subject: ms / cost["anvil"] for subject, ms in cost.items()}
    print_rows(rows, list(results))


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    parser.add_argument("--anvil", default=shutil.which("anvil"), help="path to anvil (default: found on PATH)")
    parser.add_argument(
        "--mgas", type=float, default=FULL_MGAS_PER_S, help="Mgas/s offered to one group (default: %(default)s)"
    )
    parser.add_argument(
        "--rates",
        default="8,12,16,20,24,32,40,48",
        help="comma-separated Mgas/s to offer five groups; empty to skip (default: %(default)s)",
    )
    parser.add_argument("--seconds", type=float, default=15, help="duration of those loads (default: %(default)s)")
    parser.add_argument(
        "--steady-mgas", type=float, default=16, help="Mgas/s of the steady load (default: %(default)s)"
    )
    parser.add_argument(
        "--steady-seconds",
        type=float,
        default=64,
        help="duration of the steady load; a p99 of builds needs 60, and 0 skips it (default: %(default)s)",
    )
    parser.add_argument(
        "--settle-seconds", type=float, default=STARTUP_SETTLE_S, help="wait after each start (default: %(default)s)"
    )
    parser.add_argument("--overload-seconds", type=float, default=0, help="duration of the overload (default: none)")
    parser.add_argument("--turns", type=int, default=1, help="measurements per release (default: %(default)s)")
    options = parser.parse_args()
    rates = sorted(float(each) for each in options.rates.split(",") if each)
    releases = {THIS_RELEASE: FLASHBLOCKS} | ({"baseline": options.baseline} if options.baseline else {})
    results: dict[str, list[Figures]] = defaultdict(list)
    for turn in range(1, options.turns + 1):
        for name, command in releases.items():
            print(f"{name}, turn {turn}", file=sys.stderr)
            results[name].append(measure_one_group(command, options))
            if rates:
                results[name].append(measure_five_groups(command, rates, options))
        if options.anvil:
            results["anvil"].append(measure_anvil(options))
    print_table(results)


if __name__ == "__main__":
    main()
