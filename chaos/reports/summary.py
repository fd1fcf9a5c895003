"""Format the drill catalogue and drill results as text tables, and the catalogue as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flashblocks.actors.component.terminal import print_wrapped, wrap
from flashblocks.chaos.checking.evaluation import DrillResult, FaultRun, percentile
from flashblocks.chaos.checking.failover_causes import describe_failover, measured_failovers
from flashblocks.chaos.checking.preconfirmations import format_outcomes
from flashblocks.chaos.drills.definition import DrillEntry
from flashblocks.chaos.expectation import RecoveryBound
from flashblocks.chaos.faults.process import ACTORS
from flashblocks.chaos.history import FailoverTraced
from flashblocks.chaos.reports.result_store import pretty_json
from flashblocks.tracing.pause import PAUSE, format_cost

VIOLATIONS_SHOWN = 20
WIDTH = 80


def print_result(result: object, text: str, *, as_json: bool) -> None:
    """Print a command's result as JSON, or else its text."""
    if as_json:
        print(pretty_json(result).decode())
    else:
        print_wrapped(text)


def catalogue_json(drills: Sequence[DrillEntry]) -> list[dict[str, Any]]:
    """Return the JSON-serialisable fields of each drill."""
    return [
        {
            "name": drill.name,
            "title": drill.title,
            "row": drill.row,
            "expects": drill.expect.value,
            "promises": list(drill.guarantees),
            "bound_ms": None if drill.bound is None else {"p50": drill.bound.p50_ms, "p99": drill.bound.p99_ms},
            "groups_min": drill.groups_min,
            "slow": drill.slow,
        }
        for drill in drills
    ]


def catalogue_table(drills: Sequence[DrillEntry]) -> str:
    """Format the catalogue as a table of each drill's name, expected stream behaviour and bound, above its fault."""
    width = max(len(drill.name) for drill in drills)
    lines = [f"{'drill':<{width}}  {'stream':<10}  bound p50/p99"]
    for drill in drills:
        slow = " (slow)" if drill.slow else ""
        lines.append(f"{drill.name:<{width}}  {drill.expect:<10}  {format_bound(drill.bound)}")
        lines.append(wrap(f"    {drill.title}{slow}", WIDTH))
    return "\n".join(lines)


def format_bound(value: RecoveryBound | None) -> str:
    """Format a recovery bound, for example as ``300 / 800 ms``."""
    return "–" if value is None else f"{value.p50_ms:.0f} / {value.p99_ms:.0f} ms"


def results_table(results: Sequence[DrillResult]) -> str:
    """Format results as a table with one row per drill, followed by the violations."""
    width = max([5, *(len(result.drill) for result in results)])
    verdict_width = max([7, *(len(result.verdict) for result in results)])
    header = f"{'drill':<{width}}  {'verdict':<{verdict_width}} faults p50 ms max ms"
    lines = [f"{PAUSE.rjust(len(header))} silence", f"{header}  max ms lost dup gaps"]
    for result in results:
        p50, longest = format_pause_figures(result)
        lines.append(
            f"{result.drill:<{width}}  {result.verdict:<{verdict_width}} {result.kills:>6} {p50:>6} {longest:>6} "
            f"{format_ms(result.longest_silence_ms):>7} {result.lost:>4} {result.duplicates:>3} {result.gaps:>4}"
        )
    if intervals := sorted({result.interval_ms for result in results if result.interval_ms}):
        normally = " or ".join(map(format_ms, intervals))
        lines.append(f"silence: the time without a flashblock at subscribers, normally {normally} ms")
    if slow := [result.drill for result in results if result.within_bound is False]:
        lines.append(f"above the bound for an idle machine (not part of the verdict): {', '.join(slow)}")
    for result in results:
        lines += [f"{result.drill} violation: {text}" for text in result.violations[:VIOLATIONS_SHOWN]]
        lines += [f"{result.drill} not checked: {text}" for text in result.doubts]
        lines += [f"{result.drill} warning: {text}" for text in result.warnings]
        if not result.preconfirmations and not result.doubts:
            lines.append(f"{result.drill}: {format_preconfirmations(result)}")
    return "\n".join(lines)


def format_ms(value: float | None) -> str:
    """Format whole milliseconds for a table."""
    return "–" if value is None else f"{value:.0f}"


def format_pause_figures(result: DrillResult) -> tuple[str, str]:
    """Format the p50 and the maximum of a drill's failover pauses, in milliseconds, for a table."""
    pauses = sorted(result.failover_pauses_ms)
    return (f"{percentile(pauses, 50):.1f}", f"{pauses[-1]:.1f}") if pauses else ("–", "–")


def format_pauses(result: DrillResult) -> list[str]:
    """Return the lines on a drill's failover pauses and the subscribers' longest silence, as far as it has them."""
    pauses_ms = result.failover_pauses_ms
    lines = []
    if len(pauses_ms) > 1:
        p50, longest = format_pause_figures(result)
        lines.append(f"{PAUSE}: p50 {p50} ms, max {longest} ms, in {len(pauses_ms)} failovers")
    if cost := format_cost([] if lines else pauses_ms, result.longest_silence_ms, result.interval_ms):
        lines.append(cost)
    return lines


def format_traces(result: DrillResult) -> list[str]:
    """Return the command that shows each failover's trace, and its link if the cluster has a Jaeger."""
    lines = []
    for each in result.failovers:
        pause = "" if each.pause_ms is None else f", {each.pause_ms:.1f} ms"
        lines.append(f"  epoch {each.epoch}{pause}: {each.command}")
        if each.jaeger:
            lines.append(f"    while the cluster runs: {each.jaeger}")
    return ["the failovers' traces; --open shows one in Jaeger:", *lines] if lines else []


def format_run(run: FaultRun, count: int, failovers: Sequence[FailoverTraced], interval_ms: float | None) -> str:
    """Format one of a drill's `count` faults, and below it the cost, the new leader and the cause of each failover."""
    place = f"{run.run:3}/{count}  "
    actor = "" if set(run.actor.split("+")) == set(ACTORS) else run.actor
    fault = f"{run.fault} {'/'.join(filter(None, (run.group, actor)))}".rstrip()
    cost = format_cost((each.took_ms for each in measured_failovers(failovers)), run.silence_ms, interval_ms)
    causes = "".join(f"; {describe_failover(each)}" for each in failovers)
    return (
        f"{place}{fault}: in sync {run.restored_ms / 1000:.1f} s\n"
        f"{' ' * len(place)}{cost}\n"
        f"{' ' * len(place)}→ {run.new_leader}, epoch {run.epoch}{causes}"
    )


def format_result(result: DrillResult, bound: RecoveryBound | None = None) -> str:
    """Format one drill's result as text."""
    faults = "1 fault" if result.kills == 1 else f"{result.kills} faults"
    lines = [
        f"{result.verdict.upper()}: {faults}, {result.flashblocks} flashblocks (seed {result.seed})",
        *format_pauses(result),
        f"lost {result.lost}   duplicates {result.duplicates}   gaps {result.gaps}",
        format_preconfirmations(result),
    ]
    if (others := result.transactions - result.preconfirmations) > 0:
        lines.append(f"{others} more transactions were deposits, or were streamed after the run")
    if result.other_failovers:
        lines.append(f"failovers with another cause: {'; '.join(result.other_failovers)}")
    if result.other_restarts:
        lines.append(f"restarted by other means, such as ray.kill or a crash: {', '.join(result.other_restarts)}")
    if result.runs:
        lines.append(f"next flashblock after the fault: p50 {result.gap_ms_p50:.0f} ms, p99 {result.gap_ms_p99:.0f} ms")
    if bound is not None and result.within_bound is not None:
        side = "within" if result.within_bound else "above"
        lines.append(f"  {side} an idle machine's bound of {format_bound(bound)} (not part of the verdict)")
    if any(each.held_ms is not None for each in result.faults):
        lines += [f"fault {each.run}: {each}" for each in result.faults]
    lines += format_traces(result)
    lines += [f"  warning: {text}" for text in result.warnings]
    lines += [f"  violation: {text}" for text in result.violations[:VIOLATIONS_SHOWN]]
    if len(result.violations) > VIOLATIONS_SHOWN:
        lines.append(f"  … and {len(result.violations) - VIOLATIONS_SHOWN} more; see the history")
    return "\n".join([*lines, *(f"  not checked: {text}" for text in result.doubts)])


def format_preconfirmations(result: DrillResult) -> str:
    """Format the three outcomes of a drill's preconfirmations."""
    return format_outcomes(result.preconfirmations, result.honoured, result.broken, result.unchecked)
