"""Soak test: inject random faults into a cluster for many minutes and measure each process's resource growth.

The faults are those of a random `Schedule`, of every kind that the cluster can have. The entire history is
evaluated at once, which also catches damage that one fault causes and a later fault exposes. `flashblocks drill soak`
uses the running cluster or starts a temporary one.
"""

import argparse
import os
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checked_block import DrillDescription
from flashblocks.chaos.checking.evaluation import DrillResult
from flashblocks.chaos.checking.evidence import EXIT_STATUSES
from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.faults.process import ACTORS, WHOLE_GROUP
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
from flashblocks.chaos.runner import DrillOptions
from flashblocks.chaos.schedules.player import Player, fit_to_cluster
from flashblocks.chaos.schedules.schedule import SCHEDULE_FILE, Schedule
from flashblocks.chaos.soak_resources import ResourceGrowth, ResourceMonitor, growth_table
from flashblocks.chaos.target import DrillError

COUNT_DEFAULT: Final = 100
TPS_DEFAULT: Final = 10.0
DRAWN_PER_FAULT: Final = 20
"""How many faults are drawn for each that is needed, because the cluster may not be able to have them all."""
DRAWN_MAX: Final = 1_000_000
"""They take almost the 30 days that a schedule may last."""
NAME: Final = "soak"
TITLE: Final = "inject random, overlapping faults for many minutes and report resource growth"


class SoakResult(msgspec.Struct, frozen=True):
    """The result of a soak test."""

    result: DrillResult
    faults: dict[str, int]
    """Number of faults for each kind and actor."""
    minutes: float
    growth: list[ResourceGrowth]
    skipped: int
    """Number of steps that other faults made impossible."""


def soak(chain: Chain, options: DrillOptions, print_progress: Callable[[str], None]) -> SoakResult:
    """Run a soak test on a running cluster, and save its evidence unless it passes. Raises DrillError if it aborts."""
    drawn = Schedule.random(options.seed, count=min(DRAWN_PER_FAULT * options.count, DRAWN_MAX))
    drawn = fit_to_cluster(chain, drawn, print_progress)
    if len(drawn.steps) < options.count:
        print_progress(f"the schedule has only {len(drawn.steps)} faults; run another soak test for more")
    player = Player(chain, msgspec.structs.replace(drawn, steps=drawn.steps[: options.count]), print_progress)
    description = DrillDescription(NAME, TITLE, seed=options.seed, is_built_in=True)
    check = chain.checked(options.tps, accounts=chain.accounts, drill=description)
    resources = ResourceMonitor(chain.target)
    started_at = time.monotonic()
    try:
        with chain.loop.running(resources.watch()), check:
            player.play()
    except DrillError:
        _save_evidence(check.report, player.record, print_progress)
        raise
    if not check.report.passed:
        _save_evidence(check.report, player.record, print_progress)
    result = check.report.result
    counted = Counter(
        f"{run.fault} {WHOLE_GROUP if set(run.actor.split('+')) == set(ACTORS) else run.actor}".rstrip()
        for run in result.runs
    )
    minutes = round((time.monotonic() - started_at) / 60, 1)
    skipped = sum(bool(step.skipped) for step in player.record.steps)
    return SoakResult(result, dict(sorted(counted.items())), minutes, resources.growth(), skipped)


def _save_evidence(report: Report, schedule: Schedule, print_progress: Callable[[str], None]) -> None:
    store = ResultStore(Path(f"soak-{os.getpid()}").absolute())
    print_progress(f"history: {store.save(NAME, report.history, report.result)}")
    schedule.save(store.directory / SCHEDULE_FILE)
    print_progress(f"schedule: {store.directory / SCHEDULE_FILE}")
    for gap in store.save_cluster_files(report.data_dir, report.started_at):
        print_progress(f"warning: {gap}")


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
        f"skipped steps: {soak_result.skipped}",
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
        soak_result = soak(chain, drill_options, print_progress)
    print_result(soak_result, format_soak_result(soak_result), as_json=options.json)
    return EXIT_STATUSES[soak_result.result.verdict]
