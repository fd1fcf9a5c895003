"""Compare failover under upstream op-conductor and under this project's conductor, on the same machine.

    python benchmarks/failover_race.py [--op-node PATH] [--op-conductor PATH] [--kills 10] [--heartbeat-ms 200]

Each run kills the leader's conductor in the stack of `tests/upstream`, with op-batcher and deposits. That needs root,
and op-reth, op-rbuilder, rollup-boost, op-batcher and anvil on the PATH. Only the conductor differs: op-conductor with
default timeouts, op-conductor with shorter timeouts, and this project's. Results depend on the machine, so keep it
otherwise idle. For a fair comparison, choose the shortest `--heartbeat-ms` that causes no other leader changes.

Up to v1.19.1 at least, op-node acts on a start only at its next event. This project's conductor wakes it, and
op-conductor does not, so this script wakes it in every run.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.upstream.operations import bootstrap_op_conductor, kill_leaders
from tests.upstream.real_stack import RealStack, private_network, required_programs
from tests.upstream.stack import RPC_ERRORS, Options

TUNED = "--raft.heartbeat-timeout={0}ms --raft.lease-timeout={0}ms"
"""The lease is the longest that op-conductor accepts. A shorter one is less stable, and shortens no election."""
LOG_POLL_S = 0.01
OPTIONS = Options(client="op-reth", builder="op-rbuilder", has_batcher=True)


async def wake_started_sequencer(stack: RealStack, group: str, starts: list[str]) -> None:
    """Send an op-node an event whenever it logs a start, and append its group to `starts`."""
    with (stack.directory / group / "op-node.log").open() as log:
        while True:
            await asyncio.sleep(LOG_POLL_S)
            if "Sequencer has been started" in log.read():
                starts.append(group)
                with contextlib.suppress(*RPC_ERRORS):  # its event loop handles a query for any unfinalized block
                    await stack.call(f"{group}/op-node", "optimism_outputAtBlock", hex(2**32))


async def measure(name: str, flags: str | None, programs: dict[str, str], kills: int) -> dict[str, float]:
    """Start a stack, kill its leader repeatedly, and return the figures. Only op-conductor has `flags`."""
    print(f"{name}: {kills} kills …", file=sys.stderr)
    with tempfile.TemporaryDirectory() as directory:
        stack = RealStack(Path(directory), OPTIONS, programs)
        async with stack.cleanup:
            await stack.start_all()
            starts: list[str] = []
            for group in stack.groups:
                stack.run_in_background(wake_started_sequencer(stack, group, starts))
            await (stack.start_conductors() if flags is None else bootstrap_op_conductor(stack, flags))
            starts.clear()
            stack.flashblocks.clear()  # what happens while a new chain catches up is not measured
            gaps_ms = await kill_leaders(stack, "conductor", kills)
            promised, broken = map(stack.user_transactions.intersection, await stack.broken_preconfirmations())
    print(f"{name}: gaps of {gaps_ms} ms; {len(broken)} of {len(promised)} preconfirmations broken", file=sys.stderr)
    return {
        "leaders killed": len(gaps_ms),
        "other leader changes": len(starts) - len(gaps_ms),
        "longest gap in the stream, p50, ms": statistics.median(gaps_ms),
        "longest gap in the stream, worst, ms": max(gaps_ms),
        "users' preconfirmed transactions": len(promised),
        "of them lost, moved or reordered": len(broken),
        "the same, percent": round(100 * len(broken) / len(promised), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--op-node", default="op-node", help="path to upstream's op-node (default: %(default)s)")
    parser.add_argument("--op-conductor", default="op-conductor", help="path to op-conductor (default: %(default)s)")
    parser.add_argument("--kills", type=int, default=10, help="leader kills per conductor (default: %(default)s)")
    parser.add_argument("--heartbeat-ms", type=int, default=200, help="the tuned Raft timeout (default: %(default)s)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    programs = {each: each for each in required_programs(OPTIONS)}
    programs |= {"op-node": options.op_node, "op-conductor": options.op_conductor}
    for program in programs.values():
        if shutil.which(program) is None:
            print(f"skipped: {program} not found")
            return
    table = {}
    with private_network():
        for name, flags in {"op-conductor": "", "tuned": TUNED.format(options.heartbeat_ms), "ours": None}.items():
            try:
                table[name] = asyncio.run(measure(name, flags, programs, options.kills))
            except AssertionError as error:
                if name != "tuned":
                    raise
                print(f"tuned: not measured; its timeouts may be too short for this machine: {error}", file=sys.stderr)
    if options.json:
        print(json.dumps(table, indent=2))
        return
    print(f"{'':40}" + "".join(f"{name:>16}" for name in table))
    for row in table["ours"]:
        print(f"{row:40}" + "".join(f"{column[row]:>16g}" for column in table.values()))


if __name__ == "__main__":
    main()
