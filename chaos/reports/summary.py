"""Format the drill catalogue and drill results as text tables, and the catalogue as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flashblocks.chaos.checking.evaluation import DrillResult
from flashblocks.chaos.checking.preconfirmations import format_outcomes
from flashblocks.chaos.drills.definition import DrillEntry
from flashblocks.chaos.expectation import RecoveryBound

VIOLATIONS_SHOWN = 20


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
    """Format the catalogue as a table of each drill's name, expected stream behaviour, bound and fault."""
    width = max(len(drill.name) for drill in drills)
    lines = [f"{'drill':<{width}}  {'stream':<10}  {'bound p50/p99':<15}  fault"]
    for drill in drills:
        slow = " (slow)" if drill.slow else ""
        lines.append(f"{drill.name:<{width}}  {drill.expect:<10}  {format_bound(drill.bound):<15}  {drill.title}{slow}")
    return "\n".join(lines)


def format_bound(value: RecoveryBound | None) -> str:
    """Format a recovery bound, for example as ``300 / 800 ms``."""
    return "–" if value is None else f"{value.p50_ms:.0f} / {value.p99_ms:.0f} ms"


def results_table(results: Sequence[DrillResult]) -> str:
    """Format results as a table with one row per drill, followed by the violations."""
    width = max([5, *(len(result.drill) for result in results)])
    verdict_width = max([7, *(len(result.verdict) for result in results)])
    header = "faults  p50 ms  p99 ms  worst ms  in bound  lost  dup  gaps  flashblocks  sealed tx"
    lines = [f"{'drill':<{width}}  {'verdict':<{verdict_width}}  {header}"]
    for result in results:
        in_bound = {None: "–", True: "yes", False: "no"}[result.within_bound]
        lines.append(
            f"{result.drill:<{width}}  {result.verdict:<{verdict_width}}  {result.kills:>6}  "
            f"{result.gap_ms_p50:>6.0f}  {result.gap_ms_p99:>6.0f}  {result.gap_ms_max:>8.0f}  {in_bound:>8}  "
            f"{result.lost:>4}  {result.duplicates:>3}  {result.gaps:>4}  "
            f"{result.flashblocks:>11}  {result.included:>9}"
        )
    for result in results:
        lines += [f"{result.drill} violation: {text}" for text in result.violations[:VIOLATIONS_SHOWN]]
        lines += [f"{result.drill} not checked: {text}" for text in result.doubts]
        if not result.preconfirmations and not result.doubts:
            lines.append(f"{result.drill}: {format_preconfirmations(result)}")
    return "\n".join(lines)


def format_result(result: DrillResult, bound: RecoveryBound | None = None) -> str:
    """Format one drill's result as text."""
    faults = "1 fault" if result.kills == 1 else f"{result.kills} faults"
    lines = [
        f"{result.verdict.upper()}: {faults}, {result.flashblocks} flashblocks and "
        f"{result.transactions} transactions seen (seed {result.seed})",
        f"lost {result.lost}   duplicates {result.duplicates}   gaps {result.gaps}",
        format_preconfirmations(result),
    ]
    if result.other_failovers:
        lines.append(f"failovers with another cause: {'; '.join(result.other_failovers)}")
    if result.other_restarts:
        lines.append(f"restarted by other means, such as ray.kill or a crash: {', '.join(result.other_restarts)}")
    if result.runs:
        lines.append(
            f"next flashblock after the fault: p50 {result.gap_ms_p50:.0f} ms, p99 {result.gap_ms_p99:.0f} ms"
            + _bound_suffix(result, bound)
        )
    if result.gap_ms_max > max((run.gap_ms for run in result.runs), default=0.0):
        lines.append(f"longest time without a flashblock: {result.gap_ms_max:.0f} ms")
    lines += [f"  violation: {text}" for text in result.violations[:VIOLATIONS_SHOWN]]
    if len(result.violations) > VIOLATIONS_SHOWN:
        lines.append(f"  … and {len(result.violations) - VIOLATIONS_SHOWN} more; see the history")
    return "\n".join([*lines, *(f"  not checked: {text}" for text in result.doubts)])


def format_preconfirmations(result: DrillResult) -> str:
    """Format the three outcomes of a drill's preconfirmations."""
    return format_outcomes(result.preconfirmations, result.honoured, result.broken, result.unchecked)


def _bound_suffix(result: DrillResult, bound: RecoveryBound | None) -> str:
    if bound is None or result.within_bound is None:
        return ""
    return f" (bound {format_bound(bound)}: {'met' if result.within_bound else 'missed'})"
