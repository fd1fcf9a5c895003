"""Compare failover under upstream op-conductor and under this project's conductor, on the same machine.

    python benchmarks/failover_race.py [--op-node PATH] [--op-conductor PATH] [--kills 10]

Each run kills the leader's conductor in the stack of `tests/upstream`, with op-batcher and deposits. That needs root,
and op-reth, op-rbuilder, rollup-boost, op-batcher and anvil on the PATH. Only the conductor differs: op-conductor with
default timeouts, op-conductor with shorter timeouts, and this project's. Results depend on the machine, so keep it
otherwise idle.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.upstream.operations import bootstrap_op_conductor, kill_leaders
from tests.upstream.real_stack import RealStack, private_network, required_programs
from tests.upstream.stack import Options

TUNED = "--raft.heartbeat-timeout=200ms --raft.lease-timeout=100ms"
"""One fifth of op-conductor's default timeouts, which is viable for hosts on the same network."""
OP_CONDUCTOR_FLAGS = {"op-conductor": "", "tuned": TUNED, "ours": None}
OPTIONS = Options(client="op-reth", builder="op-rbuilder", has_batcher=True)


async def measure(name: str, programs: dict[str, str], kills: int) -> dict[str, float]:
    """Start a stack, kill its leader repeatedly, and return the figures."""
    print(f"{name}: {kills} kills …", file=sys.stderr)
    with tempfile.TemporaryDirectory() as directory:
        stack = RealStack(Path(directory), OPTIONS, programs)
        async with stack.cleanup:
            await stack.start_all()
            flags = OP_CONDUCTOR_FLAGS[name]
            await (stack.start_conductors() if flags is None else bootstrap_op_conductor(stack, flags))
            gaps_ms = await kill_leaders(stack, "conductor", kills)
            promised, broken = map(stack.user_transactions.intersection, await stack.broken_preconfirmations())
    print(f"{name}: gaps of {gaps_ms} ms; {len(broken)} of {len(promised)} preconfirmations broken", file=sys.stderr)
    return {
        "leaders killed": len(gaps_ms),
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
        for name in OP_CONDUCTOR_FLAGS:
            try:
                table[name] = asyncio.run(measure(name, programs, options.kills))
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
