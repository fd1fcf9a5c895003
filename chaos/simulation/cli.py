"""`flashblocks drill simulate`: run many seeds in parallel, report failures, and replay a single seed."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.chaos.history import write
from flashblocks.chaos.simulation.cluster import SimulatedCluster, SimulationOptions, SimulationRun
from flashblocks.chaos.simulation.mutants import MUTANTS
from flashblocks.chaos.simulation.schedule import KINDS

TITLE: Final = "simulate the whole system on a virtual clock under thousands of random fault schedules"
SEEDS_DEFAULT: Final = 1000
PROGRESS_S: Final = 2.0
SEEDS_PER_CHUNK: Final = 8
EXIT_FAILED = 1
SHOWN_VIOLATIONS_MAX: Final = 20


class SeedOutcome(msgspec.Struct, frozen=True):
    """The result of one seed. `crash` holds the traceback of an internal error, or is empty."""

    seed: int
    passed: bool
    rules: tuple[str, ...]
    flashblocks: int
    leaders: int
    simulated_s: float
    cpu_s: float
    crash: str = ""


class Summary(msgspec.Struct, frozen=True):
    """Totals over all seeds, as printed by `--json`. The rate is in seeds per CPU minute."""

    seeds: int
    failed: list[int]
    rules: dict[str, int]
    flashblocks: int
    leader_changes: int
    simulated_s: float
    cpu_s: float
    wall_s: float
    seeds_per_cpu_minute: float
    mutant: str


def run(options: argparse.Namespace, _: object = None) -> int:
    """Run the simulate command. Return 0 if every seed passed, otherwise 1."""
    kinds = tuple(options.faults)
    if options.seed is not None and options.seeds is None:
        return _replay_seed(options.seed, kinds, options.mutant, options.history)
    first = options.seed or 0
    summary = run_seeds(range(first, first + (options.seeds or SEEDS_DEFAULT)), kinds, options.mutant, options.jobs)
    if options.json:
        print(msgspec.json.format(msgspec.json.encode(summary), indent=2).decode())
    else:
        print(format_summary(summary))
    return EXIT_FAILED if summary.failed else 0


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the options of `flashblocks drill simulate` to `parser`."""
    parser.epilog = "To replay one failing seed exactly, pass --seed N without --seeds."
    parser.add_argument(
        "--seeds", type=int, default=None, help=f"number of seeds to simulate (default {SEEDS_DEFAULT})"
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=None,
        help="first seed (default 0); without --seeds, simulate only this seed and print its schedule and violations",
    )
    text = f"comma-separated fault kinds to inject, from: {', '.join(KINDS)} (default: all)"
    parser.add_argument("--faults", type=_parse_fault_kinds, default=tuple(KINDS), metavar="KIND,…", help=text)
    parser.add_argument(
        "--mutant",
        choices=sorted(MUTANTS),
        default="",
        help="simulate a system with this safety defect, which the checker must catch (default: no defect)",
    )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of worker processes (default: one per CPU)"
    )
    parser.add_argument(
        "--history",
        type=Path,
        default=None,
        help="when replaying a single seed, write its history to this file (default: no file)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the summary as JSON on stdout and progress on stderr"
    )


def _parse_fault_kinds(text: str) -> tuple[str, ...]:
    kinds = tuple(text.split(","))
    unknown = [kind for kind in kinds if kind not in KINDS]
    if unknown:
        raise argparse.ArgumentTypeError(f"unknown fault kind: {', '.join(unknown)}; choose from {', '.join(KINDS)}")
    return kinds


def run_seeds(seeds: Sequence[int], kinds: tuple[str, ...], mutant: str = "", jobs: int = 1) -> Summary:
    """Simulate every seed, printing failures and, every PROGRESS_S, a progress line to stderr."""
    started_at = time.monotonic()
    reported_at = time.monotonic()
    rules: Counter[str] = Counter()
    outcomes: list[SeedOutcome] = []
    for outcome in _outcomes(seeds, kinds, mutant, jobs):
        outcomes.append(outcome)
        if not outcome.passed:
            rules.update(outcome.rules)
            _print_progress(f"seed {outcome.seed}: {', '.join(outcome.rules)}{outcome.crash and ': ' + outcome.crash}")
        if time.monotonic() - reported_at > PROGRESS_S:
            reported_at = time.monotonic()
            _print_progress(
                f"{len(outcomes)}/{len(seeds)} seeds, {60 * len(outcomes) / (reported_at - started_at):.0f} per minute"
            )
    cpu_s = sum(outcome.cpu_s for outcome in outcomes)
    return Summary(
        seeds=len(outcomes),
        failed=sorted(outcome.seed for outcome in outcomes if not outcome.passed),
        rules=dict(rules),
        flashblocks=sum(outcome.flashblocks for outcome in outcomes),
        leader_changes=sum(max(0, outcome.leaders - 1) for outcome in outcomes),
        simulated_s=round(sum(outcome.simulated_s for outcome in outcomes), 1),
        cpu_s=round(cpu_s, 2),
        wall_s=round(time.monotonic() - started_at, 2),
        seeds_per_cpu_minute=round(60 * len(outcomes) / cpu_s) if cpu_s else 0,
        mutant=mutant,
    )


def _outcomes(seeds: Sequence[int], kinds: tuple[str, ...], mutant: str, jobs: int) -> Iterator[SeedOutcome]:
    work = [(seed, kinds, mutant) for seed in seeds]
    if jobs <= 1 or len(work) <= SEEDS_PER_CHUNK:
        yield from map(run_seed, work)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(run_seed, work, chunksize=SEEDS_PER_CHUNK)


def run_seed(work: tuple[int, tuple[str, ...], str]) -> SeedOutcome:
    """Simulate one (seed, fault kinds, mutant) job. An exception is an internal bug and counts as a failure."""
    seed, kinds, mutant = work
    started_at = time.process_time()
    try:
        run = _create_cluster(seed, kinds, mutant).run()
    except Exception:
        crash = traceback.format_exc(limit=-3)
        return SeedOutcome(seed, False, ("crash",), 0, 0, 0.0, time.process_time() - started_at, crash)
    rules = tuple(sorted({violation.rule for violation in run.report.violations}))
    return SeedOutcome(seed, run.passed, rules, run.report.flashblocks, run.leaders, run.simulated_s, run.cpu_s)


def _create_cluster(seed: int, kinds: tuple[str, ...], mutant: str) -> SimulatedCluster:
    if mutant:
        return SimulatedCluster(seed, MUTANTS[mutant].options, MUTANTS[mutant].parts)
    return SimulatedCluster(seed, SimulationOptions(kinds=kinds))


def _replay_seed(seed: int, kinds: tuple[str, ...], mutant: str, history: Path | None) -> int:
    cluster = _create_cluster(seed, kinds, mutant)
    try:
        run = cluster.run()
    finally:
        if history is not None:
            write(history, cluster.history)
            _print_progress(f"history: {history}")
    print(format_run(run))
    return 0 if run.passed else EXIT_FAILED


def format_run(run: SimulationRun) -> str:
    """Format one simulation run as text: its fault schedule, verdict and violations."""
    shape = run.shape
    report = run.report
    lines = [
        f"seed {run.seed}: {shape.groups} groups, blocks of {shape.block_s} s, flashblocks of {shape.flashblock_ms} ms",
        *(f"  {plan}" for plan in run.schedule),
        f"{'PASS' if run.passed else 'FAIL'}: {report.flashblocks} flashblocks, {report.blocks} blocks, "
        f"{report.transactions} transactions, {run.leaders} epochs; {run.simulated_s:.1f} s in {run.cpu_s:.3f} s",
    ]
    lines += [f"  {violation.rule}: {violation.text}" for violation in report.violations[:SHOWN_VIOLATIONS_MAX]]
    return "\n".join(lines)


def format_summary(summary: Summary) -> str:
    """Format the summary of many seeds as text."""
    verdict = "FAIL" if summary.failed else "PASS"
    lines = [
        f"{verdict}: {summary.seeds} seeds, {len(summary.failed)} failed; {summary.flashblocks} flashblocks, "
        f"{summary.leader_changes} leader changes, {summary.simulated_s:.0f} simulated seconds",
        f"{summary.cpu_s:.1f} s CPU time, {summary.wall_s:.1f} s wall time: "
        f"{summary.seeds_per_cpu_minute:.0f} seeds per CPU minute",
    ]
    if summary.failed:
        lines.append("rules: " + ", ".join(f"{rule} {count}" for rule, count in sorted(summary.rules.items())))
        mutant = f" --mutant {summary.mutant}" if summary.mutant else ""
        lines.append(f"to replay a failure: flashblocks drill simulate --seed {summary.failed[0]}{mutant}")
    return "\n".join(lines)


def _print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
