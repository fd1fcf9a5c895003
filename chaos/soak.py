"""Soak test: inject random faults into a cluster for many minutes and measure each process's resource growth.

Kills, hangs and leadership transfers of leader and follower actors are drawn from a seed. The entire history is
evaluated at once, which also catches damage that one fault causes and a later fault exposes. `flashblocks drill soak`
uses the running cluster or starts a temporary one.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checking.evaluation import DrillResult
from flashblocks.chaos.checking.evidence import EXIT_STATUSES
from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.faults.process import (
    ACTORS,
    HANG,
    KILL,
    TRANSFER,
    WHOLE_GROUP,
    Fault,
    LeadershipTransfer,
    SignalFault,
    select_victims,
)
from flashblocks.chaos.reports.report import Report
from flashblocks.chaos.reports.result_store import ResultStore
from flashblocks.chaos.reports.summary import (
    format_cluster,
    format_findings,
    format_gaps,
    format_pauses,
    format_preconfirmations,
    format_traces,
    print_result,
)
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from flashblocks.chaos.soak_resources import ResourceGrowth, ResourceMonitor, growth_table

COUNT_DEFAULT: Final = 100
TPS_DEFAULT: Final = 10.0
HANG_S_MIN = 0.5
HANG_S_MAX = 4.0
LEADER_SHARE: Final = 0.6
"""Probability that a fault targets the leader group rather than a follower."""
KIND_WEIGHTS: Final = {KILL: 5, HANG: 3, TRANSFER: 2}
GROUP_WEIGHT: Final = 1
"""Weight of targeting a whole group, where each single actor has weight 1."""
TITLE: Final = "inject random kills, hangs and leadership transfers for many minutes and report resource growth"


class SoakResult(msgspec.Struct, frozen=True):
    """The result of a soak test."""

    result: DrillResult
    faults: dict[str, int]
    """Number of faults for each kind and actor."""
    minutes: float
    growth: list[ResourceGrowth]


def random_fault(context: FaultContext) -> Fault:
    """Create a random fault using the context's seeded generator."""
    random = context.random
    (kind,) = random.choices(list(KIND_WEIGHTS), list(KIND_WEIGHTS.values()))
    if kind == TRANSFER:
        return LeadershipTransfer(context.target, context.leader)
    group = context.leader if random.random() < LEADER_SHARE else context.random_followers(1)[0]
    actor = random.choice((*ACTORS, *[WHOLE_GROUP] * GROUP_WEIGHT))
    actors = ACTORS if actor == WHOLE_GROUP else (actor,)
    return SignalFault(context.target, kind, select_victims([group], actors), random.uniform(HANG_S_MIN, HANG_S_MAX))


SOAK: Final = Drill(
    name="soak",
    title="a sequence of random kills, hangs and leadership transfers",
    row="chaos tests: ≥ 100 random faults in 20 minutes",
    fault=random_fault,
    slow=True,
)


def soak(chain: Chain, options: DrillOptions, print_progress: Callable[[str], None]) -> tuple[SoakResult, Report]:
    """Run a soak test on a running cluster. Raises DrillError if a fault could not be completed."""
    runner = DrillRunner(chain, SOAK, options, print_progress)
    resources = ResourceMonitor(chain.target)
    started_at = time.monotonic()
    with chain.loop.running(resources.watch()):
        runner.run()
    result = runner.report.result
    counted: dict[str, int] = {}
    for run in result.runs:
        name = f"{run.fault} {run.actor if '+' not in run.actor else WHOLE_GROUP}"
        counted[name] = counted.get(name, 0) + 1
    minutes = round((time.monotonic() - started_at) / 60, 1)
    return SoakResult(result, dict(sorted(counted.items())), minutes, resources.growth()), runner.report


def format_soak_result(soak_result: SoakResult) -> str:
    """Format a soak result as text."""
    result = soak_result.result
    lines = [
        f"{result.verdict.upper()}: {result.fault_count} faults in {soak_result.minutes} minutes (seed {result.seed}): "
        f"{result.flashblocks} flashblocks, {result.blocks} blocks, "
        f"on cluster {format_cluster(result.cluster, result.hosts)}",
        *format_findings(result),
        *format_pauses(result),
        f"lost {result.lost}   duplicates {result.duplicates}   gaps {result.gaps}",
        format_preconfirmations(result),
        "faults: " + ", ".join(f"{name} {count}" for name, count in soak_result.faults.items()),
        format_gaps(result),
        *format_traces(result),
        growth_table(soak_result.growth),
    ]
    return "\n".join(lines)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the options of `flashblocks drill soak` to `parser`."""
    parser.add_argument("--count", type=int, default=COUNT_DEFAULT, help="number of faults to inject")
    parser.add_argument(
        "--seed", type=int, default=1, help="random seed for the kind, timing and victims of the faults"
    )
    parser.add_argument(
        "--tps",
        type=float,
        default=TPS_DEFAULT,
        help="background load during the soak test, in transactions per second; 0 sends none",
    )
    parser.add_argument(
        "--name",
        default=None,
        help="name of the running cluster to use (default: the only running cluster, or else a temporary one)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON on stdout and progress on stderr")


def run(options: argparse.Namespace, print_progress: Callable[[str], None]) -> int:
    """Run the soak command. Return the verdict's exit status, or raise DrillError if it cannot complete."""
    drill_options = DrillOptions(count=options.count, seed=options.seed, tps=options.tps)
    with drill_cluster(options.name, print_progress) as chain:
        chain.take_turn("flashblocks drill soak", print_progress)
        soak_result, report = soak(chain, drill_options, print_progress)
        if not report.passed:
            store = ResultStore(Path(f"soak-{os.getpid()}").absolute())
            print_progress(f"history: {store.save(SOAK.name, report.history, report.result)}")
            for gap in store.save_cluster_files(report.data_dir, report.started_at):
                print_progress(f"warning: {gap}")
    print_result(soak_result, format_soak_result(soak_result), as_json=options.json)
    return EXIT_STATUSES[soak_result.result.verdict]
