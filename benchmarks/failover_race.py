"""The race: the leader is killed under upstream's op-conductor, and then under ours, on the same machine.

    python benchmarks/failover_race.py [--op-node PATH] [--op-conductor PATH] [--fallback-el PATH] [--kills 10] [--json]

Three sequencers each time, with the same op-nodes, execution clients, builder and rollup-boost, the same load and the
same seed; only the conductors differ: op-conductor with its own time-outs, with shorter ones, and ours. All is read at
the conductors' own streams. Keep the machine quiet. Digits depend on it.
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
from flashblocks.chaos.evaluation import percentile
from flashblocks.chaos.history import FaultInjected, FlashblockSeen, HistoryEvent, SealedBlock, TransactionSent
from flashblocks.chaos.target import ClusterClient

NAME = "race"
POLL_S = 0.1
"""How often the heads are asked for: often enough for pauses of seconds, and no burden."""
IN_FLIGHT_S = 0.05
"""What the dead one had sent has arrived; its successor has not begun."""
TUNED = " --raft.heartbeat-timeout=200ms --raft.lease-timeout=100ms"
"""A fifth of op-conductor's defaults: what hosts beside each other bear."""
FLASHBLOCKS = (sys.executable, "-m", "flashblocks.cli.main")


def measure_failovers(options: argparse.Namespace, conductor: Sequence[str]) -> dict[str, Any]:
    """One cluster, one leader killed after the other; how long what stood still, and which preconfirmations held."""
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
            heads = asyncio.run(watch_heads(ClusterClient(running_clusters()[NAME].endpoints), drill_process))
        finally:
            subprocess.run([*FLASHBLOCKS, "down", "--name", NAME], check=True, stdout=sys.stderr)
        return summarize(list(history.read(written)), heads)


async def watch_heads(target: ClusterClient, drill_process: subprocess.Popen[bytes]) -> list[float]:
    """When the chain got a new block, by whichever execution client had it first, for as long as the drill runs."""
    urls = [group["actors"]["fallback-el"]["rpc"] for group in target.groups()]
    newest, times = 0, []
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
    """One column of the table."""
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
    """Seconds until a conductor told its subscribers what comes after all that had been seen."""
    seen = max((event.number, event.index) for event in published if event.at <= kill.at)
    killed = f"{kill.group}/{kill.actor}"
    return next(
        event.at - kill.at
        for event in published
        if (event.number, event.index) > seen and event.at > kill.at + (IN_FLIGHT_S if event.source == killed else 0.0)
    )


def count_preconfirmations(events: list[HistoryEvent], published: list[FlashblockSeen]) -> tuple[int, int]:
    """How many of our transactions the conductors' streams showed, and how many the chain has as they were shown first.

    Of those that changed places within a block the fewest are counted whose move explains it.
    """
    ours = {event.transaction for event in events if isinstance(event, TransactionSent)}
    chain = {event.number: event.transactions for event in events if isinstance(event, SealedBlock)}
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
    """The middle and the worst."""
    ordered = sorted(values)
    return f"{percentile(ordered, 50):.2f} / {percentile(ordered, 100):.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--op-node", default="op-node", help="upstream's (default: the one on the PATH)")
    parser.add_argument("--op-conductor", default="op-conductor", help="likewise")
    parser.add_argument("--fallback-el", help="op-geth, say (default: ours)")
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    for program in (options.op_node, options.op_conductor):
        if shutil.which(program) is None:
            print(f"the race is off: no {program} here")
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
