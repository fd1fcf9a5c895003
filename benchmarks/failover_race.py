"""Compare failover under upstream op-conductor and under this project's conductor, on the same machine.

    python benchmarks/failover_race.py [--op-node PATH] [--op-conductor PATH] [--fallback-el PATH] [--kills 10] [--json]

Each run kills the leader of three sequencers, with the same op-nodes, execution clients, builder, rollup-boost, load
and seed. Only the conductor differs: op-conductor with default timeouts, op-conductor with shorter timeouts, and this
project's. Flashblocks are read from the conductors' own streams. Results depend on the machine, so keep it otherwise
idle.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from flashblocks.actors.cluster.run_directory import running_clusters
from flashblocks.actors.external.programs import KNOWN_PROGRAMS
from flashblocks.chaos import history
from flashblocks.chaos.checking.evaluation import percentile
from flashblocks.chaos.history import FaultInjected, FlashblockSeen, HistoryEvent, ObservedBlock, TransactionSent
from flashblocks.chaos.target import DrillTarget

NAME = "race"
POLL_S = 0.1
"""Interval for polling chain heads: fine enough for pauses of seconds, without adding load."""
IN_FLIGHT_S = 0.05
"""Time after a kill during which frames from the killed conductor are still in flight and are ignored."""
TUNED = " --raft.heartbeat-timeout=200ms --raft.lease-timeout=100ms"
"""One fifth of op-conductor's default timeouts, which is viable for hosts on the same network."""
FLASHBLOCKS = (sys.executable, "-m", "flashblocks.cli.main")


def measure_failovers(options: argparse.Namespace, conductor: Sequence[str]) -> dict[str, Any]:
    """Start a cluster, kill its leader repeatedly, and return the downtime and preconfirmation figures."""
    binaries = ["--op-node", options.op_node, *conductor]
    if options.fallback_el:
        binaries += ["--fallback-el", options.fallback_el]
    with tempfile.TemporaryDirectory() as location:
        written = Path(location, "history")
        up = ["up", "--detach", "--no-page", "--groups=3", "--name", NAME]
        subprocess.run([*FLASHBLOCKS, *up, *binaries], check=True, stdout=sys.stderr)
        try:
            drill = ["drill", "kill-leader", "--name", NAME, "--tps=10", f"--count={options.kills}"]
            drill_process = subprocess.Popen(
                [*FLASHBLOCKS, *drill, "--history", str(written), "--report", location], stdout=sys.stderr
            )
            heads = asyncio.run(watch_heads(DrillTarget(running_clusters()[NAME].endpoints), drill_process))
        finally:
            subprocess.run([*FLASHBLOCKS, "down", "--name", NAME], check=True, stdout=sys.stderr)
        return summarize(list(history.read(written)), heads)


async def watch_heads(target: DrillTarget, drill_process: subprocess.Popen[bytes]) -> list[float]:
    """Return the times at which any execution client first had each new block, until the drill ends."""
    urls = [group.actors["fallback-el"].rpc for group in target.groups()]
    newest = 0
    times = []
    while drill_process.poll() is None:
        found = await asyncio.gather(*(target.head(url) for url in urls))
        best = max((number for number in found if number is not None), default=0)
        if best > newest:
            newest = best
            times.append(time.time())
        await asyncio.sleep(POLL_S)
    await target.close()
    return times


def summarize(events: list[HistoryEvent], heads: list[float]) -> dict[str, Any]:
    """Return one column of the results table."""
    kills = [event for event in events if isinstance(event, FaultInjected)]
    ends = [*(kill.at for kill in kills[1:]), float("inf")]
    published = [event for event in events if isinstance(event, FlashblockSeen) and not event.edge]
    pauses = [
        max(after - before for before, after in pairwise(heads) if kill.at < after <= end)
        for kill, end in zip(kills, ends, strict=True)
    ]
    shown, kept = count_preconfirmations(events, published)
    return {
        "leaders killed": len(kills),
        "next flashblock after, s (p50 / worst)": format_median_and_max(
            [time_to_next_flashblock(published, kill) for kill in kills]
        ),
        "longest pause between blocks, s (p50 / worst)": format_median_and_max(pauses),
        "preconfirmed transactions": shown,
        "of them in another block or order": shown - kept,
    }


def time_to_next_flashblock(published: list[FlashblockSeen], kill: FaultInjected) -> float:
    """Return the seconds from a kill until any conductor published a new flashblock."""
    seen = max((event.number, event.index) for event in published if event.at <= kill.at)
    killed = f"{kill.group}/{kill.actor}"
    return next(
        event.at - kill.at
        for event in published
        if (event.number, event.index) > seen and event.at > kill.at + (IN_FLIGHT_S if event.source == killed else 0.0)
    )


def count_preconfirmations(events: list[HistoryEvent], published: list[FlashblockSeen]) -> tuple[int, int]:
    """Return how many test transactions were preconfirmed, and how many kept their block and order.

    For reordering within a block, only the smallest set of transactions that explains it counts as moved.
    """
    ours = {event.transaction for event in events if isinstance(event, TransactionSent)}
    chain = {event.number: event.transactions for event in events if isinstance(event, ObservedBlock)}
    first: dict[str, int] = {}
    for event in published:
        if event.number in chain:
            for transaction in event.transactions:
                if transaction in ours:
                    first.setdefault(transaction, event.number)
    rising: list[tuple[int, int]] = []
    for transaction, number in first.items():
        if transaction in chain[number]:
            location = number, chain[number].index(transaction)
            at = bisect_left(rising, location)
            rising[at : at + 1] = [location]
    return len(first), len(rising)


def format_median_and_max(values: Sequence[float]) -> str:
    """Format the median and the maximum of `values`."""
    ordered = sorted(values)
    return f"{percentile(ordered, 50):.2f} / {percentile(ordered, 100):.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--op-node", default="op-node", help="path to the upstream op-node binary (default: %(default)s)"
    )
    parser.add_argument(
        "--op-conductor", default="op-conductor", help="path to the upstream op-conductor binary (default: %(default)s)"
    )
    parser.add_argument(
        "--fallback-el", help="path to an execution client such as op-geth (default: the built-in fallback EL)"
    )
    parser.add_argument(
        "--kills", type=int, default=10, help="number of leader kills per conductor (default: %(default)s)"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    for program in (options.op_node, options.op_conductor):
        if shutil.which(program) is None:
            print(f"skipped: {program} not found")
            return
    tuned = KNOWN_PROGRAMS["conductor"]["op-conductor"].command.replace("{program}", options.op_conductor) + TUNED
    table = {
        "op-conductor": measure_failovers(options, ["--conductor", options.op_conductor]),
        "tuned": measure_failovers(options, ["--conductor", tuned]),
        "ours": measure_failovers(options, []),
    }
    if options.json:
        print(json.dumps(table, indent=2))
        return
    print(f"{'':48}" + "".join(f"{name:>16}" for name in table))
    for row in table["ours"]:
        print(f"{row:48}" + "".join(f"{column[row]:>16}" for column in table.values()))


if __name__ == "__main__":
    main()
