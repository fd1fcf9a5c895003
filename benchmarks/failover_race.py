"""Compare upstream's op-conductor with this project's conductor, on the same machine.

    python benchmarks/failover_race.py [--client op-geth] [--kills 10] [--heartbeat-ms 200] [--bursts 2,4,6]

Each run uses the stack of `tests/upstream`. That needs root, and op-node, op-conductor, op-batcher, rollup-boost, anvil
and the client on the PATH. op-reth comes with op-rbuilder, and op-geth with this project's builder. Only the conductor
differs. Results depend on the machine, so keep it otherwise idle.

The first table is for kills of the leader's conductor, with op-batcher and deposits. It has op-conductor with default
timeouts and with shorter ones. For a fair comparison, choose the shortest `--heartbeat-ms` that causes no other leader
changes. The further tables are for bursts of 128 KB transactions at every builder, without any fault. Each burst gets a
new stack, and the conductors take turns.

Up to v1.19.1 at least, op-node acts on a start only at its next event. This project's conductor wakes it, and
op-conductor does not, so this script wakes it in every run.
"""

import argparse
import asyncio
import contextlib
import json
import shutil
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.upstream.large_blocks import OTHER_USERS, TRANSACTION_BYTES, large, next_block, send, wait_for_receipts
from tests.upstream.operations import bootstrap_op_conductor, kill_leaders
from tests.upstream.real_stack import RealStack, private_network, required_programs
from tests.upstream.runner import usual_options
from tests.upstream.stack import RPC_ERRORS, WAIT_S_MAX, Options

TUNED = "--raft.heartbeat-timeout={0}ms --raft.lease-timeout={0}ms"
"""The lease is the longest that op-conductor accepts. A shorter one is less stable, and shortens no election."""
LOG_POLL_S = 0.01
Table = dict[str, dict[str, float]]
"""The figures of each conductor."""


class Burst(NamedTuple):
    has_recovered: bool
    gap_ms: int
    broken: int
    promised: int


async def wake_started_sequencer(stack: RealStack, group: str, starts: list[str]) -> None:
    """Send an op-node an event whenever it logs a start, and append its group to `starts`."""
    with (stack.directory / group / "op-node.log").open() as log:
        while True:
            await asyncio.sleep(LOG_POLL_S)
            if "Sequencer has been started" in log.read():
                starts.append(group)
                with contextlib.suppress(*RPC_ERRORS):  # its event loop handles a query for any unfinalized block
                    await stack.call(f"{group}/op-node", "optimism_outputAtBlock", hex(2**32))


@contextlib.asynccontextmanager
async def steady_stack(stack: RealStack, flags: str | None) -> AsyncIterator[list[str]]:
    """Run a stack, and yield the groups that start their sequencers from then on. Only op-conductor has `flags`."""
    async with stack.cleanup:
        await stack.start_all()
        starts: list[str] = []
        for group in stack.groups:
            stack.run_in_background(wake_started_sequencer(stack, group, starts))
        await (stack.start_conductors() if flags is None else bootstrap_op_conductor(stack, flags))
        starts.clear()
        stack.flashblocks.clear()  # what happens while a new chain catches up is not measured
        yield starts


async def measure_kills(options: Options, programs: dict[str, str], flags: str | None, kills: int) -> dict[str, float]:
    """Kill the leader's conductor repeatedly, and return the figures."""
    with tempfile.TemporaryDirectory() as directory:
        stack = RealStack(Path(directory), replace(options, has_batcher=True), programs)
        async with steady_stack(stack, flags) as starts:
            gaps_ms = await kill_leaders(stack, "conductor", kills)
            promised, broken = map(stack.user_transactions.intersection, await stack.broken_preconfirmations())
    print(f"  gaps of {gaps_ms} ms; {len(broken)} of {len(promised)} preconfirmations broken", file=sys.stderr)
    return {
        "leaders killed": len(gaps_ms),
        "other leader changes": len(starts) - len(gaps_ms),
        "longest gap in the stream, p50, ms": statistics.median(gaps_ms),
        "longest gap in the stream, worst, ms": max(gaps_ms),
        "users' preconfirmed transactions": len(promised),
        "of them lost, moved, reordered or changed": len(broken),
        "the same, percent": round(100 * len(broken) / len(promised), 2),
    }


async def measure_burst(stack: RealStack, flags: str | None, megabytes: int) -> Burst:
    """Send one burst, and watch the stream until the verifier has it and the chain is steady again."""
    stack.users = OTHER_USERS
    transactions = large(round(megabytes * 1e6 / TRANSACTION_BYTES))
    async with steady_stack(stack, flags):
        await next_block(stack)
        began = stack.now()
        await send(stack, stack.names_of("builder"), transactions)
        has_recovered = False
        with contextlib.suppress(AssertionError):
            await wait_for_receipts(stack, transactions)
            has_recovered = bool(await stack.wait_until_steady())
        gap_ms = round(1000 * stack.longest_gap_s(began))
        promised, broken = await stack.broken_preconfirmations()
    print(f"  a gap of {gap_ms} ms; {len(broken)} of {len(promised)} preconfirmations broken", file=sys.stderr)
    return Burst(has_recovered, gap_ms, len(broken), len(promised))


def race_kills(options: Options, programs: dict[str, str], kills: int, heartbeat_ms: int) -> Table:
    table = {}
    for name, flags in {"op-conductor": "", "tuned": TUNED.format(heartbeat_ms), "ours": None}.items():
        print(f"{name}: {kills} kills …", file=sys.stderr)
        try:
            table[name] = asyncio.run(measure_kills(options, programs, flags, kills))
        except AssertionError as error:
            if name != "tuned":
                raise
            print(f"  not measured; its timeouts may be too short for this machine: {error}", file=sys.stderr)
    return table


def race_bursts(options: Options, programs: dict[str, str], megabytes: int, turns: int) -> Table:
    results: dict[str, list[Burst]] = {"op-conductor": [], "ours": []}
    for _ in range(turns):
        for name, flags in {"op-conductor": "", "ours": None}.items():
            print(f"{name}: a burst of {megabytes} MB …", file=sys.stderr)
            with tempfile.TemporaryDirectory() as directory:
                stack = RealStack(Path(directory), options, programs)
                results[name].append(asyncio.run(measure_burst(stack, flags, megabytes)))
    return {name: summarize_bursts(each) for name, each in results.items()}


def summarize_bursts(results: list[Burst]) -> dict[str, float]:
    recovered, gaps_ms, broken, promised = zip(*results, strict=True)
    return {
        "bursts": len(gaps_ms),
        f"of them with a wait above {WAIT_S_MAX:g} s": recovered.count(False),
        "longest gap in the stream, p50, ms": statistics.median(gaps_ms),
        "longest gap in the stream, worst, ms": max(gaps_ms),
        "preconfirmed transactions": sum(promised),
        "of them lost, moved, reordered or changed": sum(broken),
    }


def print_table(title: str, table: Table) -> None:
    print(f"{title:40}" + "".join(f"{name:>16}" for name in table))
    for row in table["ours"]:
        print(f"{row:40}" + "".join(f"{column[row]:>16g}" for column in table.values()))


def sizes(text: str) -> list[int]:
    return [int(each) for each in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--op-node", default="op-node", help="path to upstream's op-node (default: %(default)s)")
    parser.add_argument("--op-conductor", default="op-conductor", help="path to op-conductor (default: %(default)s)")
    parser.add_argument("--client", choices=("op-reth", "op-geth"), default="op-reth", help="(default: %(default)s)")
    parser.add_argument("--kills", type=int, default=10, help="leader kills per conductor, or 0 (default: %(default)s)")
    parser.add_argument("--heartbeat-ms", type=int, default=200, help="the tuned Raft timeout (default: %(default)s)")
    parser.add_argument("--bursts", type=sizes, default=[], metavar="MB,…", help="sizes of bursts (default: none)")
    parser.add_argument("--turns", type=int, default=3, help="bursts per size and conductor (default: %(default)s)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    arguments = parser.parse_args()
    options = usual_options(arguments.client)
    programs = {each: each for each in required_programs(replace(options, has_batcher=True))}
    programs |= {"op-node": arguments.op_node, "op-conductor": arguments.op_conductor}
    for program in programs.values():
        if shutil.which(program) is None:
            print(f"skipped: {program} not found")
            return
    with private_network():
        kills = race_kills(options, programs, arguments.kills, arguments.heartbeat_ms) if arguments.kills else {}
        bursts = {f"{each} MB": race_bursts(options, programs, each, arguments.turns) for each in arguments.bursts}
    if arguments.json:
        print(json.dumps(kills | ({"bursts": bursts} if bursts else {}), indent=2))
        return
    for title, table in ({"kills": kills} | bursts).items():
        if table:
            print_table(title, table)


if __name__ == "__main__":
    main()
