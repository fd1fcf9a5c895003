"""`flashblocks drill simulate`: run many seeds in parallel, report failures, and replay a single seed."""

import argparse
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from flashblocks.actors.component.terminal import print_wrapped
from flashblocks.chaos.history import write
from flashblocks.chaos.simulation.cluster import (
    CRASH,
    LIVENESS_RULES,
    SimulatedCluster,
    SimulationOptions,
    SimulationRun,
)
from flashblocks.chaos.simulation.mutants import MUTANTS
from flashblocks.chaos.simulation.schedule import KINDS, UPSTREAM_KINDS
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.chaos.target import DrillError
from flashblocks.wire.dialects import Dialect

TITLE: Final = "simulate the whole system on a virtual clock under thousands of random fault schedules"
SEEDS_DEFAULT: Final = 1000
SEEDS_MAX: Final = 10**9
PROGRESS_S: Final = 2.0
SEEDS_PER_CHUNK: Final = 2
EXIT_FAILED = 1
PRUNED_PERIOD: Final = 3
REWINDABLE_PERIOD: Final = 5
UPSTREAM_PERIOD: Final = 4
UPSTREAM_FLEETS: Final[tuple[tuple[Dialect | None, ...], ...]] = (
    ("flashblocks",),
    ("subblocks",),
    ("flashblocks", None, "subblocks", None),
)
"""The rollup-boosts of the seeds that have upstream's: see `SimulationOptions.upstream_boosts`."""
UPSTREAM_STACK_PERIOD: Final = 5
RESET_DURATIONS_S: Final = (0.05, 0.05, 1.0, 7.0)
REGIONS_PERIOD: Final = 7
REGION_LAYOUTS: Final = ((0, 0, 1, 1, 2), (1, 2, 0, 1, 2), (1, 2, 3, 4, 5))
ROUND_TRIPS_MS: Final = (30, 80, 80)
VOLUME_PERIOD: Final = 11
VOLUMES: Final = ((20_000, 6.0), (40_000, 12.0), (40_000, 40.0))
"""The calldata of each transaction in bytes, and a link in Mbit/s that has at least three times the chain's rate."""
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
    failed_safety: list[int]
    failed_liveness: list[int]


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The command-line choices that, together with a seed, determine a run. No `kinds` means the default ones."""

    kinds: tuple[str, ...] = ()
    mutant: str = ""

    def options_for(self, seed: int) -> SimulationOptions:
        """Return the options with which `seed` is simulated."""
        if self.mutant and MUTANTS[self.mutant].options == SimulationOptions():  # the default seeds must expose it
            return Selection(kinds=self.kinds).options_for(seed)
        options = self._options_in_one_region(seed)
        if not self.mutant and seed % VOLUME_PERIOD == VOLUME_PERIOD - 1:
            calldata_bytes, link_mbit = Random(f"volume {seed}").choice(VOLUMES)
            options = msgspec.structs.replace(options, calldata_bytes=calldata_bytes, link_mbit=link_mbit)
        if self.mutant or seed % REGIONS_PERIOD != REGIONS_PERIOD - 1:
            return options
        choose = Random(f"regions {seed}").choice
        return msgspec.structs.replace(options, regions=choose(REGION_LAYOUTS), round_trip_ms=choose(ROUND_TRIPS_MS))

    def _options_in_one_region(self, seed: int) -> SimulationOptions:
        is_upstreams_turn = not self.mutant and seed % UPSTREAM_STACK_PERIOD == UPSTREAM_STACK_PERIOD - 2
        if is_upstreams_turn or any(kind in UPSTREAM_KINDS for kind in self.kinds):
            options = MUTANTS[self.mutant].options if self.mutant else SimulationOptions()
            return _among_upstreams_programs(options, seed, self.kinds or tuple(KINDS))
        mutant = MUTANTS.get(self.mutant)
        options = SimulationOptions() if mutant is None else mutant.options
        rewindable = mutant is None and seed % REWINDABLE_PERIOD == REWINDABLE_PERIOD - 1
        pruned = options.pruned or (mutant is None and not rewindable and seed % PRUNED_PERIOD == PRUNED_PERIOD - 1)
        kinds = self.kinds or options.kinds
        if mutant is None and not rewindable and seed % UPSTREAM_PERIOD == 1:
            fleet = UPSTREAM_FLEETS[seed // UPSTREAM_PERIOD % len(UPSTREAM_FLEETS)]
            options = msgspec.structs.replace(options, upstream_boosts=fleet)
        return msgspec.structs.replace(options, kinds=kinds, rewindable=rewindable, pruned=pruned, small_limits=True)

    def create_cluster(self, seed: int) -> SimulatedCluster:
        """Create the cluster that simulates `seed`."""
        return SimulatedCluster(seed, self.options_for(seed), MUTANTS[self.mutant].parts if self.mutant else None)

    def as_arguments(self) -> str:
        """Return the options that repeat this selection, each preceded by a space."""
        chosen = {"faults": ",".join(self.kinds), "mutant": self.mutant}
        return "".join(f" --{name} {value}" for name, value in chosen.items() if value)


def _among_upstreams_programs(options: SimulationOptions, seed: int, kinds: tuple[str, ...]) -> SimulationOptions:
    random = Random(f"upstream {seed}")
    programs = UpstreamPrograms(client=random.choice(("op-geth", "op-reth")), reset_s=random.choice(RESET_DURATIONS_S))
    if programs.client == "op-reth":
        programs = msgspec.structs.replace(programs, builder="op-rbuilder")
    boosts = random.choice([fleet for fleet in UPSTREAM_FLEETS if all(fleet)])
    return msgspec.structs.replace(options, kinds=kinds, small_limits=True, upstream=programs, upstream_boosts=boosts)


def run(options: argparse.Namespace, _: object = None) -> int:
    """Run the simulate command. Return 0 if every seed passed, and 1 if one failed."""
    if not 0 <= (options.seeds or 0) <= SEEDS_MAX:
        raise DrillError(f"--seeds {options.seeds}: must be between 0 and {SEEDS_MAX}")
    selection = Selection(kinds=options.faults, mutant=options.mutant)
    if options.seed is not None and options.seeds is None:
        return _replay_seed(options.seed, selection, options.history, as_json=options.json)
    first = options.seed or 0
    summary = run_seeds(range(first, first + (options.seeds or SEEDS_DEFAULT)), selection, options.jobs)
    if options.json:
        print(_format_json(summary))
    else:
        print_wrapped(format_summary(summary, selection))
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
    text = (
        f"comma-separated fault kinds to inject, from: {', '.join(KINDS)} (default: all, or those that expose --mutant)"
    )
    parser.add_argument("--faults", type=_parse_fault_kinds, default=(), metavar="KIND,…", help=text)
    parser.add_argument(
        "--mutant",
        choices=sorted(MUTANTS),
        default="",
        help="simulate a system with this defect, which the checker must catch (default: no defect)",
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


def run_seeds(seeds: Sequence[int], selection: Selection, jobs: int = 1) -> Summary:
    """Simulate every seed, printing failures and, every PROGRESS_S, a progress line to stderr."""
    started_at = time.monotonic()
    reported_at = time.monotonic()
    outcomes: list[SeedOutcome] = []
    for outcome in _outcomes(seeds, selection, jobs):
        outcomes.append(outcome)
        if not outcome.passed:
            _print_progress(f"seed {outcome.seed}: {', '.join(outcome.rules)}{outcome.crash and ': ' + outcome.crash}")
        if time.monotonic() - reported_at > PROGRESS_S:
            reported_at = time.monotonic()
            _print_progress(
                f"{len(outcomes)}/{len(seeds)} seeds, {60 * len(outcomes) / (reported_at - started_at):.0f} per minute"
            )
    return _summarize(outcomes, selection, time.monotonic() - started_at)


def _summarize(outcomes: Sequence[SeedOutcome], selection: Selection, wall_s: float) -> Summary:
    cpu_s = sum(outcome.cpu_s for outcome in outcomes)
    return Summary(
        seeds=len(outcomes),
        failed=sorted(outcome.seed for outcome in outcomes if not outcome.passed),
        rules=dict(Counter(rule for outcome in outcomes for rule in outcome.rules)),
        flashblocks=sum(outcome.flashblocks for outcome in outcomes),
        leader_changes=sum(max(0, outcome.leaders - 1) for outcome in outcomes),
        simulated_s=round(sum(outcome.simulated_s for outcome in outcomes), 1),
        cpu_s=round(cpu_s, 2),
        wall_s=round(wall_s, 2),
        seeds_per_cpu_minute=round(60 * len(outcomes) / cpu_s) if cpu_s else 0,
        mutant=selection.mutant,
        failed_safety=sorted(each.seed for each in outcomes if set(each.rules).difference(LIVENESS_RULES)),
        failed_liveness=sorted(each.seed for each in outcomes if set(each.rules).intersection(LIVENESS_RULES)),
    )


def _outcomes(seeds: Sequence[int], selection: Selection, jobs: int) -> Iterator[SeedOutcome]:
    work = partial(run_seed, selection=selection)
    if jobs <= 1 or len(seeds) <= SEEDS_PER_CHUNK:
        yield from map(work, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(work, seeds, chunksize=SEEDS_PER_CHUNK)


def run_seed(seed: int, selection: Selection) -> SeedOutcome:
    """Simulate one seed. An exception is an internal bug and counts as a failure."""
    started_at = time.process_time()
    try:
        return _outcome_of(selection.create_cluster(seed).run())
    except Exception:
        crash = traceback.format_exc(limit=-3)
        return SeedOutcome(seed, False, (CRASH,), 0, 0, 0.0, time.process_time() - started_at, crash)


def _outcome_of(run: SimulationRun) -> SeedOutcome:
    rules = tuple(sorted({violation.rule for violation in run.report.violations}))
    figures = run.report.flashblocks, run.leaders, run.simulated_s, run.cpu_s
    return SeedOutcome(run.seed, run.passed, rules, *figures)


def _replay_seed(seed: int, selection: Selection, history: Path | None, *, as_json: bool) -> int:
    started_at = time.monotonic()
    cluster = selection.create_cluster(seed)
    try:
        run = cluster.run()
    finally:
        if history is not None:
            write(history, cluster.history)
            _print_progress(f"history: {history}")
    if as_json:
        _print_progress(format_run(run))
        print(_format_json(_summarize([_outcome_of(run)], selection, time.monotonic() - started_at)))
    else:
        print_wrapped(format_run(run))
    return 0 if run.passed else EXIT_FAILED


def _format_json(summary: Summary) -> str:
    return msgspec.json.format(msgspec.json.encode(summary), indent=2).decode()


def format_run(run: SimulationRun) -> str:
    """Format one simulation run as text: its fault schedule, verdict and violations."""
    shape = run.shape
    report = run.report
    upstream = run.options.upstream
    programs = "" if upstream is None else f", {upstream.client} and op-node with resets of {upstream.reset_s:g} s"
    lines = [
        f"seed {run.seed}: {shape.groups} groups, blocks of {shape.block_s} s, flashblocks of {shape.flashblock_ms} ms"
        f"{', development chain' * run.options.rewindable}{', pruned' * run.options.pruned}"
        f"{', upstream rollup-boost' * any(run.options.upstream_boosts)}{programs}"
        f"{f', regions {run.options.round_trip_ms} ms apart' * bool(run.options.regions)}",
        *(f"  {plan}" for plan in run.schedule),
        f"{'PASS' if run.passed else 'FAIL'}: {report.flashblocks} flashblocks, {report.blocks} blocks, "
        f"{report.transactions} transactions, {run.leaders} epochs; {run.simulated_s:.1f} s in {run.cpu_s:.3f} s",
    ]
    if run.served_after_s is not None:
        lines.append(f"  liveness phase: users were served after {run.served_after_s:.1f} s")
    lines += [f"  {violation.rule}: {violation.text}" for violation in report.violations[:SHOWN_VIOLATIONS_MAX]]
    return "\n".join(lines)


def format_summary(summary: Summary, selection: Selection) -> str:
    """Format the summary of many seeds as text."""
    verdict = "FAIL" if summary.failed else "PASS"
    lines = [
        f"{verdict}: {summary.seeds} seeds, {len(summary.failed)} failed; {summary.flashblocks} flashblocks, "
        f"{summary.leader_changes} leader changes, {summary.simulated_s:.0f} simulated seconds",
        f"{summary.cpu_s:.1f} s CPU time, {summary.wall_s:.1f} s wall time: "
        f"{summary.seeds_per_cpu_minute:.0f} seeds per CPU minute",
    ]
    if summary.failed:
        lines.append(f"failed seeds: safety {len(summary.failed_safety)}, liveness {len(summary.failed_liveness)}")
        lines.append("rules: " + ", ".join(f"{rule} {count}" for rule, count in sorted(summary.rules.items())))
        arguments = f"--seed {summary.failed[0]}{selection.as_arguments()}"
        lines.append(f"to replay a failure: flashblocks drill simulate {arguments}")
    return "\n".join(lines)


def _print_progress(text: str) -> None:
    print_wrapped(text, sys.stderr)
