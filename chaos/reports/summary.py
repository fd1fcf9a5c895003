"""Format the drill catalogue and drill results as text tables, and the catalogue as JSON."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from flashblocks.actors.component.terminal import print_wrapped, wrap
from flashblocks.chaos.checking.evaluation import OUTAGE, DrillResult, FaultRun, percentile
from flashblocks.chaos.checking.failover_causes import describe_failover
from flashblocks.chaos.checking.named_traces import NamedTrace
from flashblocks.chaos.checking.preconfirmations import format_outcomes, format_unread_receipts
from flashblocks.chaos.drills.definition import DrillEntry
from flashblocks.chaos.expectation import RecoveryBound
from flashblocks.chaos.faults.process import ACTORS
from flashblocks.chaos.history import FailoverTraced
from flashblocks.chaos.hosts import describe_instances
from flashblocks.chaos.reports.result_store import pretty_json
from flashblocks.tracing.pause import PAUSE, PAUSE_MEANING, explain_pause, format_silence, is_delay

VIOLATIONS_SHOWN = 20
VIOLATIONS_SHOWN_PER_RULE = 2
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
            f"{result.drill:<{width}}  {result.verdict:<{verdict_width}} {result.fault_count:>6} {p50:>6} {longest:>6} "
            f"{format_ms(result.longest_silence_ms):>7} {result.lost:>4} {result.duplicates:>3} {result.gaps:>4}"
        )
    if intervals := sorted({result.interval_ms for result in results if result.interval_ms}):
        normally = " or ".join(map(format_ms, intervals))
        lines.append(f"silence: the time without a flashblock at subscribers, normally {normally} ms")
    if clusters := list(dict.fromkeys(format_cluster(each.cluster, each.hosts) for each in results if each.cluster)):
        lines.append(f"cluster: {', '.join(clusters)}")
    if slow := [result.drill for result in results if result.within_bound is False]:
        lines.append(f"above the bound for an idle machine (not part of the verdict): {', '.join(slow)}")
    for result in results:
        lines += [f"{result.drill} violation: {text}" for text in result.violations[:VIOLATIONS_SHOWN]]
        lines += [f"{result.drill} not checked: {text}" for text in result.doubts]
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


def format_findings(result: DrillResult) -> list[str]:
    """Return the lines that follow the verdict: what was violated, what was at stake, and what users felt."""
    return [
        *_format_violations(result),
        *(f"  not checked: {text}" for text in result.doubts),
        *format_experience(result),
    ]


def _format_violations(result: DrillResult) -> list[str]:
    """Return the first violations of each rule. One loss violates several rules, once for each transaction."""
    counts = Counter[str]()
    lines = []
    for text in result.violations:
        rule = text.partition(":")[0]
        counts[rule] += 1
        if counts[rule] <= VIOLATIONS_SHOWN_PER_RULE:
            block = result.silent_block if rule == OUTAGE else None
            lines.append(f"  violation: {text}" + ("" if block is None else f", in block {block.number}"))
    hidden = len(result.violations) - len(lines)
    return [*lines, f"  … and {hidden} more of these kinds; see the history"] if hidden else lines


def format_experience(result: DrillResult) -> list[str]:
    """Return the lines on what was down, the stake, the longest silence, the service levels, and unread receipts."""
    lines = _format_stakes(result)
    if result.down:
        lines.insert(0, f"down at the end, so not observed: {describe_instances(result.down_hosts)}")
    if (silence_ms := result.longest_silence_ms) is not None:
        meaning = " between two flashblocks" if is_delay(silence_ms, result.interval_ms) else ""
        lines.append(format_silence(silence_ms, result.interval_ms) + meaning)
    if result.slowest_transaction is not None:
        waiting = ", and still waiting" if result.slowest_transaction.is_waiting else ""
        median, longest = map(format_ms, (result.wait_ms_p50, result.wait_ms_max))
        p99 = "" if result.wait_ms_p99 is None else f"p99 {result.wait_ms_p99:.0f} ms, "
        lines.append(
            f"transactions waited for a preconfirmation: median {median} ms, {p99}longest {longest} ms{waiting}"
        )
    if result.unavailable_s is not None:
        share = f" ({100 * result.failed_share:.3g} %)" if result.failed_share else ""
        failed = "not recorded" if result.failed_share is None else f"{result.failed_requests} of {result.requests}"
        lines.append(f"time without service {result.unavailable_s:.2f} s; failed requests: {failed}{share}")
    if result.unread_receipts:
        lines.append(format_unread_receipts(result.unread_receipts))
    return lines


def _format_stakes(result: DrillResult) -> list[str]:
    stakes = result.stakes
    unsealed = result.at_stake
    subject = "1 preconfirmed transaction was" if unsealed == 1 else f"{unsealed} preconfirmed transactions were"
    if unsealed and not any(each.unsealed for each in stakes):
        return [f"at stake: {subject} unsealed when the leader was faulted"]
    when = "at the failover" if len(stakes) == 1 else f"in {len(stakes)} failovers"
    if not stakes:
        return ["nothing was at stake: subscribers saw no failover"]
    if not unsealed:
        return [f"nothing was at stake: no preconfirmed transaction was unsealed {when}"]
    kept = sum(each.kept for each in stakes)
    broken = sum(each.broken for each in stakes)
    counts = {"kept": kept, "NOT kept": broken, "not checked": unsealed - kept - broken}
    outcome = (
        "all kept" if kept == unsealed else ", ".join(f"{count} {word}" for word, count in counts.items() if count)
    )
    lines = [f"at stake: {subject} unsealed {when}; {outcome}"]
    if len(stakes) > 1:
        each_one = (f"{each.unsealed}" + (f" ({each.broken} not kept)" if each.broken else "") for each in stakes)
        lines.append(f"  in each failover: {', '.join(each_one)}")
    return lines


def format_pauses(result: DrillResult) -> list[str]:
    """Return the lines on a drill's failover pauses, if it has any."""
    pauses_ms = result.failover_pauses_ms
    if not pauses_ms:
        return []
    first, *explanation = explain_pause(max(pauses_ms), result.longest_silence_ms)
    if len(pauses_ms) == 1:
        return [first, *explanation]
    p50, longest = format_pause_figures(result)
    return [
        f"{PAUSE}: p50 {p50} ms, max {longest} ms, in {len(pauses_ms)} failovers",
        f"  {PAUSE_MEANING}",
        *explanation,
    ]


def named_traces(result: DrillResult) -> list[tuple[str, NamedTrace]]:
    """Return the traces that explain a result, each with a label."""
    found: list[tuple[str, NamedTrace]] = [
        ("the failover" if len(result.failovers) == 1 else f"failover {number}", each)
        for number, each in enumerate(result.failovers, 1)
    ]
    is_outage = any(text.startswith(OUTAGE) for text in result.violations)
    if result.silent_block is not None and (is_outage or is_delay(result.longest_silence_ms or 0, result.interval_ms)):
        found.append((f"the silence in block {result.silent_block.number}", result.silent_block))
    if result.slowest_transaction is not None:
        found.append(("the slowest transaction", result.slowest_transaction))
    return [(label, trace) for label, trace in found if trace.trace_id]


def format_traces(result: DrillResult) -> list[str]:
    """Return the command that shows each of `named_traces`, and its link if the cluster has a Jaeger."""
    lines = []
    for label, trace in named_traces(result):
        lines.append(f"  {label}: {trace.command}")
        if trace.jaeger:
            lines.append(f"    while the cluster runs: {trace.jaeger}")
    return ["traces; add --open to see one in Jaeger:", *lines] if lines else []


def format_run(run: FaultRun, count: int, failovers: Sequence[FailoverTraced], interval_ms: float | None) -> str:
    """Format one of a drill's `count` faults, and below it the silence, the leader and the cause of each failover."""
    place = f"{run.run:3}/{count}  "
    actor = "" if set(run.actor.split("+")) == set(ACTORS) else run.actor
    fault = f"{run.fault} {'/'.join(filter(None, (run.group, actor)))}".rstrip()
    verb = "still leads" if run.new_leader == run.leader and not failovers else "leads now"
    causes = "".join(f"; {describe_failover(each)}" for each in failovers)
    return (
        f"{place}{fault}: recovered after {run.restored_ms / 1000:.1f} s\n"
        f"{' ' * len(place)}{format_silence(run.silence_ms, interval_ms)}\n"
        f"{' ' * len(place)}{run.new_leader} {verb}{causes}"
    )


def format_cluster(name: str, hosts: Sequence[str]) -> str:
    """Format a cluster's name, and its hosts if it has several."""
    return f"{name} (hosts {', '.join(hosts)})" if hosts else name


def format_verdict(result: DrillResult) -> str:
    """Format a report's first line."""
    faults = "1 fault" if result.fault_count == 1 else f"{result.fault_count} faults"
    cluster = f", on cluster {format_cluster(result.cluster, result.hosts)}" if result.cluster else ""
    seed = f" (seed {result.seed})" if result.seed else ""
    return f"{result.verdict.upper()}: {faults}, {result.flashblocks} flashblocks{seed}{cluster}"


def format_result(result: DrillResult, bound: RecoveryBound | None = None) -> str:
    """Format one drill's result as text: the findings, the traces that explain them, and the other figures."""
    paragraphs = [[format_verdict(result), *format_findings(result)], format_traces(result), _details(result, bound)]
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines)


def _details(result: DrillResult, bound: RecoveryBound | None) -> list[str]:
    lines = []
    if any(each.held_ms is not None for each in result.faults):
        lines += [f"fault {each.run}: {each}" for each in result.faults]
    if result.other_restarts:
        lines.append(f"restarted by other means, such as ray.kill or a crash: {', '.join(result.other_restarts)}")
    if result.other_outages:
        lines.append(f"taken down by other means: {', '.join(result.other_outages)}")
    if result.other_failovers:
        lines.append(f"failovers with another cause: {'; '.join(result.other_failovers)}")
    lines += format_pauses(result)
    if result.runs:
        lines.append(format_gaps(result))
    if bound is not None and result.within_bound is not None:
        side = "within" if result.within_bound else "above"
        lines.append(f"  {side} an idle machine's bound of {format_bound(bound)} (not part of the verdict)")
    lines.append(format_preconfirmations(result))
    if result.preconfirmations and (others := result.transactions - result.preconfirmations) > 0:
        lines.append(f"  {others} more transactions were deposits, or were streamed after the run")
    return [*lines, f"lost {result.lost}   duplicates {result.duplicates}   gaps {result.gaps}"]


def format_gaps(result: DrillResult) -> str:
    """Format the time from each fault to the next flashblock. A drill has too few faults for a higher percentile."""
    longest = f"{longest_gap_ms(result):.0f} ms"
    figures = longest if len(result.runs) == 1 else f"p50 {result.gap_ms_p50:.0f} ms, max {longest}"
    return f"next flashblock after the fault: {figures}"


def longest_gap_ms(result: DrillResult) -> float:
    """Return the longest time from a fault to the next flashblock, or without a timed fault, the longest silence."""
    return max((run.gap_ms for run in result.runs), default=result.gap_ms_max)


def format_preconfirmations(result: DrillResult) -> str:
    """Format the three outcomes of a drill's preconfirmations."""
    return format_outcomes(result.preconfirmations, result.honoured, result.broken, result.unchecked)
