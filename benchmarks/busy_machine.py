"""Measure a healthy cluster that is short of CPU time, and compare with another release.

    python benchmarks/busy_machine.py [--loops 2 4] [--seconds 25] [--baseline OTHER/.venv/bin/flashblocks]

Five groups get 20 transfers a second beside busy loops. Each loop has its own session, so Linux may give it as much CPU
time as the whole cluster. With `--loops 0 --kind swap --tps 400`, the load itself takes the CPU time.
This release's load generator drives both releases. The latencies are those of the preconfirmed transactions.
"""

import argparse
import asyncio
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from cluster_cost import FLASHBLOCKS, STARTUP_SETTLE_S, Cluster
from helpers import Durations

from flashblocks.actors.cluster.endpoints import decode_endpoints
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.clients.load import LoadGenerator, LoadOptions, LoadTarget
from flashblocks.wire.frames import FlashblockFrame

LOOP_S_MAX = 600
WARM_UP_S = 2


@contextmanager
def busy_loops(count: int) -> Iterator[None]:
    command = ["timeout", str(LOOP_S_MAX), "sh", "-c", "while :; do :; done"]
    loops = [subprocess.Popen(command, start_new_session=True) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.terminate()
            loop.wait()


async def send_beside_loops(cluster: Cluster, loops: int, options: LoadOptions, settle_s: float) -> str:
    target = LoadTarget.of(decode_endpoints(cluster.stdout))
    await LoadGenerator(target, LoadOptions(tps=options.tps, duration_s=WARM_UP_S, mix=options.mix)).run()
    load = LoadGenerator(target, options)
    await load.prepare()
    arrivals: list[float] = []

    async def watch() -> None:
        async for message in stream_messages(target.streams):
            if isinstance(message, FlashblockFrame):
                arrivals.append(time.monotonic())

    watching = asyncio.create_task(watch())
    await asyncio.sleep(settle_s)
    with busy_loops(loops):
        began = time.monotonic()
        before = cluster.cpu_seconds()
        sending = asyncio.create_task(load.run())
        await asyncio.sleep(options.duration_s)
        ended = time.monotonic()
        cores = (cluster.cpu_seconds() - before).total() / (ended - began)
        watching.cancel()
        report = await sending
    during = [each for each in arrivals if each > began]
    gap_s = max(later - earlier for earlier, later in pairwise([began, *during, ended]))
    latency = Durations(report.preconfirmed, report.preconfirmed_ms)
    return (
        f"{cores:.2f} cores, {report.sealed} of {report.due} transactions sealed, {latency}, "
        f"{len(during)} flashblocks, longest gap {gap_s:.2f} s, {report.broken} preconfirmations broken"
    )


def measure(command: Path, loops: int, options: LoadOptions, settle_s: float) -> str:
    with Cluster(5, command) as cluster:
        first_epoch, _ = cluster.position()
        figures = asyncio.run(send_beside_loops(cluster, loops, options, settle_s))
        return f"{figures}, {cluster.position()[0] - first_epoch} leader changes"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loops", type=int, nargs="+", default=(2, 4), help="numbers of loops (default: 2 4)")
    parser.add_argument("--seconds", type=float, default=25, help="duration of each load (default: %(default)s)")
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    parser.add_argument("--tps", type=float, default=20, help="transactions a second (default: %(default)s)")
    parser.add_argument("--kind", default="transfer", help="a kind of `flashblocks load --mix` (default: %(default)s)")
    parser.add_argument(
        "--settle-seconds", type=float, default=STARTUP_SETTLE_S, help="wait before each load (default: %(default)s)"
    )
    options = parser.parse_args()
    load = LoadOptions(tps=options.tps, duration_s=options.seconds, mix=(options.kind,))
    releases = {"this release": FLASHBLOCKS} | ({"baseline": options.baseline} if options.baseline else {})
    for loops in options.loops:
        for name, command in releases.items():
            print(f"{loops} loops, {name}: {measure(command, loops, load, options.settle_seconds)}", flush=True)


if __name__ == "__main__":
    main()
