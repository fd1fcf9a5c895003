"""Count the leader changes of a healthy cluster beside busy loops, and compare with another release.

    python benchmarks/busy_machine.py [--loops 4 12] [--seconds 40] [--baseline OTHER/.venv/bin/flashblocks]

Five groups get 20 transactions a second. Each loop has its own session, so Linux may give it as much CPU time as the
whole cluster.
"""

from __future__ import annotations

import argparse
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster_cost import FLASHBLOCKS, Cluster

TPS = 20
SETTLE_S = 3
LOOP_S_MAX = 600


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


def measure(command: Path, loops: int, seconds: float) -> str:
    with Cluster(5, command) as cluster:
        cluster.load(TPS, SETTLE_S)
        first_epoch, first_block = cluster.position()
        with busy_loops(loops):
            try:
                report = cluster.load(TPS, seconds)
                last_epoch, last_block = cluster.position()
            except SystemExit as failure:  # a starved cluster may not respond at all
                return str(failure).strip()
    return (
        f"{last_epoch - first_epoch} leader changes, {last_block - first_block} blocks, "
        f"{report['sealed']} of {report['due']} transactions sealed, {report['broken']} preconfirmations broken"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loops", type=int, nargs="+", default=(4, 12), help="numbers of loops (default: 4 12)")
    parser.add_argument("--seconds", type=float, default=40, help="duration of each load (default: %(default)s)")
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    options = parser.parse_args()
    releases = {"this release": FLASHBLOCKS} | ({"baseline": options.baseline} if options.baseline else {})
    for loops in options.loops:
        for name, command in releases.items():
            print(f"{loops} loops, {name}: {measure(command, loops, options.seconds)}", flush=True)


if __name__ == "__main__":
    main()
