"""`flashblocks drill`: inject faults into a running or temporary cluster and check the guarantees."""

import argparse
import asyncio
import math
import os
import shlex
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError, parse_block_time
from flashblocks.actors.cluster.ports import NoFreePorts
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.run_directory import AlreadyRunning, RunDirectory
from flashblocks.actors.component.command_line import ArgumentParser, HelpFormatter
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.component.terminal import print_wrapped
from flashblocks.chaos import history as histories
from flashblocks.chaos import soak
from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checking.evaluation import DrillResult
from flashblocks.chaos.checking.evidence import EXIT_STATUSES
from flashblocks.chaos.custom_drills import is_drill_file, load_drills
from flashblocks.chaos.drill_cluster import choose_cluster, drill_cluster, sigterm_as_sigint
from flashblocks.chaos.drills.catalogue import ALL, CATALOGUE, DRILLS, select_drills
from flashblocks.chaos.drills.definition import Drill, Scenario
from flashblocks.chaos.drills.incidents import upgrade_day_drill
from flashblocks.chaos.faults.process import ACTORS, HANG, KILL, TRANSFER, WHOLE_GROUP
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.operations.drill import OPERATIONS_DRILL, STEPS_DEFAULT, format_operations_result, run_operations
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.result_store import REPORT_FILE, SUMMARY_FILE, ResultStore, load_results, pretty_json
from flashblocks.chaos.reports.summary import (
    catalogue_json,
    catalogue_table,
    format_experience,
    format_result,
    format_traces,
    print_result,
    results_table,
)
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from flashblocks.chaos.simulation import cli as simulation
from flashblocks.chaos.target import DrillError
from flashblocks.execution.block.genesis_files import UPGRADES

EXIT_CANNOT_RUN = 2
EXIT_INTERRUPTED = 130
LEADER_DRILLS = {
    KILL: "SIGKILL an actor of the leader group; Ray restarts it and it must catch up",
    HANG: "SIGSTOP an actor of the leader group for 5 s; it must publish nothing after resuming",
    TRANSFER: "transfer leadership as an operator would (conductor_transferLeader)",
}
ProgressPrinter = Callable[[str], None]


def app(arguments: Sequence[str]) -> int:
    """Run `flashblocks drill …`. Return 0 on a pass, 1 on a violation, 2 if inconclusive, 130 if interrupted."""
    root = parser()
    if arguments and arguments[0] in (*CATALOGUE, OPERATIONS_DRILL.name):
        root.error(
            f"{arguments[0]} is the name of a drill; run it with `flashblocks drill run {shlex.join(arguments)}`"
        )
    options = root.parse_args(list(arguments))

    def print_progress(text: str) -> None:
        print_wrapped(text, sys.stderr if options.json else sys.stdout)

    try:
        if "tps" in options:
            _check_run_options(options)
        status = int(options.run(options, print_progress))
        sys.stdout.flush()
        return status
    except (DrillError, OptionsError, AlreadyRunning, NoFreePorts) as error:
        print_wrapped(f"flashblocks drill: {error}", sys.stderr)
        return EXIT_CANNOT_RUN
    except BrokenPipeError:
        if options.word == "list":
            raise
        for stream in (sys.stdout, sys.stderr):
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        return EXIT_CANNOT_RUN
    except OSError as error:
        if error.filename is None:
            raise
        print_wrapped(f"flashblocks drill: {error.filename}: {error.strerror}", sys.stderr)
        return EXIT_CANNOT_RUN
    except KeyboardInterrupt:
        print("flashblocks drill: interrupted; injected faults were undone", file=sys.stderr)
        return EXIT_INTERRUPTED


def parser() -> argparse.ArgumentParser:
    """Build the argument parser for `flashblocks drill`."""
    root = ArgumentParser(prog="flashblocks drill", description="inject faults into a cluster and check its guarantees")
    subcommands = root.add_subparsers(dest="word", required=True, metavar="list|run|report|simulate|soak|…-leader")
    text = "list all drills with their fault, expected stream behaviour and recovery bound"
    listing = subcommands.add_parser("list", help=text, description=text)
    listing.add_argument("--json", action="store_true", help="print the drill catalogue as JSON")
    listing.set_defaults(run=_list_command)
    text = "run drills in sequence on one cluster and check the guarantees after each"
    running = subcommands.add_parser("run", help=text, description=text, formatter_class=HelpFormatter)
    running.add_argument(
        "drills",
        nargs="+",
        metavar="NAME",
        help=f"drill names from `drill list`, glob patterns, `{ALL}` for every drill that is not slow, "
        "or FILE.py or FILE.py:FUNCTION for your own drills; on a chain with a data directory, a drill that cannot "
        "be undone needs its full name",
    )
    running.add_argument(
        "--fork",
        choices=UPGRADES,
        default="",
        help="network upgrade that the upgrade-day drill activates (default: the chain's next upgrade)",
    )
    _add_run_options(running, count=None)
    _add_block_time(
        running,
        _parse_block_times,
        str(ClusterOptions().block_time_s),
        "; a list such as 2,0.2 runs the drills once per block time",
    )
    running.set_defaults(run=_run_command)
    text = "evaluate saved histories again, without a cluster, and write the HTML report"
    report = subcommands.add_parser("report", help=text, description=text, formatter_class=HelpFormatter)
    report.add_argument(
        "path",
        type=Path,
        metavar="DIR|HISTORY",
        help="a history file, or a directory saved by --report or by a failed drill",
    )
    report.add_argument(
        "--output", type=Path, default=None, help="path of the HTML report (default: report.html next to the histories)"
    )
    report.add_argument("--json", action="store_true", help="print the results as JSON")
    report.set_defaults(run=_report_command)
    for name, module in (("simulate", simulation), ("soak", soak)):
        subparser = subcommands.add_parser(
            name, help=module.TITLE, description=module.TITLE, formatter_class=HelpFormatter
        )
        module.configure(subparser)
        subparser.set_defaults(run=module.run)
    for kind, text in LEADER_DRILLS.items():
        drill = subcommands.add_parser(f"{kind}-leader", help=text, description=text, formatter_class=HelpFormatter)
        drill.set_defaults(run=_leader_drill_command, kind=kind, actor="conductor")
        if kind != TRANSFER:
            actors = (*ACTORS, WHOLE_GROUP)
            drill.add_argument(
                "--actor",
                choices=actors,
                default="conductor",
                help="actor of the leader group to signal; `group` signals all five at once",
            )
        _add_run_options(drill, count=DrillOptions().count)
        _add_block_time(drill, parse_block_time, ClusterOptions().block_time_s)
        drill.add_argument(
            "--history",
            type=Path,
            default=None,
            help="save the drill's history to this file, whether it passes or fails (default: no file)",
        )
    return root


def _add_run_options(parser: argparse.ArgumentParser, count: int | None) -> None:
    defaults = DrillOptions()
    steps = "" if count else f" (default: 1), or of steps for `{OPERATIONS_DRILL.name}` (default: {STEPS_DEFAULT})"
    parser.add_argument("--count", type=int, default=count, help=f"number of faults to inject per drill{steps}")
    parser.add_argument(
        "--seed", type=int, default=defaults.seed, help="random seed for the timing and victims of the faults"
    )
    parser.add_argument(
        "--tps",
        type=float,
        default=defaults.tps,
        help="background load during the drill, in transactions per second; 0 sends none",
    )
    parser.add_argument(
        "--name",
        default=None,
        help="name of the running cluster to use (default: the only running cluster, or else a temporary one)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the results as JSON on stdout and progress on stderr"
    )
    parser.add_argument(
        "--report",
        type=Path,
        default=None,
        metavar="DIR",
        help="save histories, logs, traces and an HTML report in DIR (default: only of failed drills, in ./drill-PID)",
    )


def _add_block_time(parser: argparse.ArgumentParser, read: Callable[[str], Any], default: Any, more: str = "") -> None:
    text = f"block time in seconds if the drill starts a temporary cluster; 0.2 gives single-flashblock blocks{more}"
    parser.add_argument("--block-time", type=read, default=default, metavar="S", help=text)


def _parse_block_times(text: str) -> tuple[int | float, ...]:
    return tuple(map(parse_block_time, text.split(",")))


def _list_command(options: argparse.Namespace, print_progress: ProgressPrinter) -> int:
    drills = (*DRILLS, OPERATIONS_DRILL)
    print_result(catalogue_json(drills), catalogue_table(drills), as_json=options.json)
    return 0


def _report_command(options: argparse.Namespace, print_progress: ProgressPrinter) -> int:
    found = load_results(options.path)
    directory = options.path if options.path.is_dir() else options.path.parent
    output = options.output or directory / REPORT_FILE
    output.write_text(render_report(found, CATALOGUE, directory))
    results = [result for _, _, result in found]
    findings = ["\n".join([f"\n{name}:", *format_experience(each), *format_traces(each)]) for name, _, each in found]
    print_result(results, "\n".join([results_table(results), *findings]), as_json=options.json)
    print_progress(f"report: {output}")
    return _exit_status(results)


def _run_command(options: argparse.Namespace, print_progress: ProgressPrinter) -> int:
    if OPERATIONS_DRILL.name in options.drills:
        return _operations_command(options, print_progress)
    for kind in LEADER_DRILLS:
        if (shortcut := f"{kind}-leader") in options.drills:
            raise DrillError(
                f"no drill named {shortcut!r}; use `flashblocks drill {shortcut}`, "
                f"or `flashblocks drill run {_leader_drill_name(kind, 'conductor')}`"
            )
    options.count = 1 if options.count is None else options.count
    selected = [load_drills(name) if is_drill_file(name) else select_drills([name]) for name in options.drills]
    drills = list({drill.name: drill for group in selected for drill in group}.values())
    if options.fork:
        changed = upgrade_day_drill(options.fork)
        if not any(drill.name == changed.name for drill in drills):
            raise DrillError(f"--fork {options.fork} applies only to the {changed.name} drill, which is not selected")
        drills = [changed if drill.name == changed.name else drill for drill in drills]
    block_times = options.block_time
    if len(block_times) > 1 and choose_cluster(options.name) is not None:
        raise DrillError(
            "several block times need temporary clusters, but a cluster is running; stop it or omit --block-time"
        )
    results = list[DrillResult]()
    for block_time in block_times:
        run_options = argparse.Namespace(**{**vars(options), "block_time": block_time})
        if len(block_times) == 1:
            results = _run_drills(drills, run_options, print_progress)
            break
        found = _run_drills(drills, run_options, print_progress, subdirectory=f"{block_time}-s")
        results += [msgspec.structs.replace(result, drill=f"{result.drill}, {block_time} s") for result in found]
    names = [drill.name for drill in drills]
    # List each drill's block times together.
    results.sort(key=lambda result: names.index(result.drill.partition(",")[0]))
    print_result(results, results_table(results), as_json=options.json)
    return _exit_status(results)


def _operations_command(options: argparse.Namespace, print_progress: ProgressPrinter) -> int:
    if (
        len(options.drills) > 1
        or options.name
        or options.fork
        or options.block_time != (ClusterOptions().block_time_s,)
    ):
        raise DrillError(
            f"{OPERATIONS_DRILL.name} starts a cluster of its own, which --seed chooses; "
            "run it without other drills, --name, --fork and --block-time"
        )
    options.count = STEPS_DEFAULT if options.count is None else options.count
    drill_options = DrillOptions(count=options.count, seed=options.seed, tps=options.tps)
    store = ResultStore(_report_directory(options))
    with sigterm_as_sigint():
        result = asyncio.run(run_operations(drill_options, store, print_progress, always_save=bool(options.report)))
    print_result([result], format_operations_result(result), as_json=options.json)
    return EXIT_STATUSES[result.verdict]


def _check_run_options(options: argparse.Namespace) -> None:
    if options.count is not None and options.count < 1:
        raise DrillError(f"--count {options.count}: must be at least 1")
    if not 0 <= options.tps < math.inf:
        raise DrillError(f"--tps {options.tps:g}: must be a finite number, 0 or more")


def _report_directory(options: argparse.Namespace) -> Path:
    return Path(options.report or Path(f"drill-{os.getpid()}").absolute())


def _leader_drill_name(kind: str, actor: str) -> str:
    return TRANSFER if kind == TRANSFER else f"{kind}-{actor}"


def _leader_drill_command(options: argparse.Namespace, print_progress: ProgressPrinter) -> int:
    name = _leader_drill_name(options.kind, options.actor)
    (result,) = _run_drills([CATALOGUE[name]], options, print_progress, options.history)
    print_result(result, _format_with_bound(result), as_json=options.json)
    return _exit_status([result])


def _exit_status(results: Sequence[DrillResult]) -> int:
    statuses = {EXIT_STATUSES[result.verdict] for result in results}
    return min(statuses - {0}, default=0) if results else EXIT_CANNOT_RUN  # a violation outranks a doubt


def _run_drills(
    drills: Sequence[Drill],
    options: argparse.Namespace,
    print_progress: ProgressPrinter,
    history_path: Path | None = None,
    subdirectory: str = "",
) -> list[DrillResult]:
    """Run drills on one cluster and save failed or requested results in `subdirectory` of the report directory.

    Ctrl-C or a broken cluster skips the remaining drills.
    """
    found: list[tuple[str, list[HistoryEvent], DrillResult]] = []
    skipped: list[str] = []
    store = ResultStore(_report_directory(options) / subdirectory)
    pruned = any(drill.needs_pruned_chain for drill in drills)
    dev = all(drill.needs_dev_chain for drill in drills)
    fork = getattr(options, "fork", "")
    with drill_cluster(options.name, print_progress, options.block_time, fork, pruned, dev) as chain:
        chain.take_turn("flashblocks drill", print_progress)
        started_at = time.time()
        try:
            for drill in drills:
                missing = _protect_stored_chain(drill, options, chain.name) or drill.skip_reason(chain.target)
                if missing is not None and len(drills) == 1:
                    raise DrillError(f"cannot run {drill.name} on this cluster: {missing}")
                if missing is not None:
                    skipped.append(f"{drill.name}: {missing}")
                    continue
                print_progress(f"{drill.name}: {drill.title}")
                found.append(_run_and_evaluate(drill, options, chain, store, print_progress, history_path))
                if options.word == "run":  # its table has only the main figures
                    print_progress(_format_with_bound(found[-1][2]))
        finally:
            if store.directory.exists():
                for gap in store.save_cluster_files(Path(chain.endpoints["data_dir"]), started_at):
                    print_progress(f"warning: {gap}")
                (store.directory / REPORT_FILE).write_text(render_report(found, CATALOGUE, store.directory))
                (store.directory / SUMMARY_FILE).write_bytes(pretty_json([result for _, _, result in found]))
                print_progress(f"results saved in {store.directory}; report: {store.directory / REPORT_FILE}")
            for text in skipped:
                print_progress(f"skipped {text}")
    return [result for _, _, result in found]


def _protect_stored_chain(drill: Drill, options: argparse.Namespace, cluster: str) -> str | None:
    """Return a skip reason for a drill that would change a stored chain for good, and was not named in full."""
    if not drill.is_irreversible or drill.name in options.drills:
        return None
    state = RunDirectory(cluster).read_state()
    if state is not None and (state.temporary_data or state.owner == identify_process(os.getpid())):
        return None
    command = f"flashblocks drill run {drill.name} --name {cluster}"
    return f"it cannot be undone, and this chain has a data directory; to run it anyway: {command}"


def _run_and_evaluate(
    drill: Drill,
    options: argparse.Namespace,
    chain: Chain,
    store: ResultStore,
    print_progress: ProgressPrinter,
    history_path: Path | None,
) -> tuple[str, list[HistoryEvent], DrillResult]:
    count = 1 if drill.destroys_cluster else options.count
    drill_options = DrillOptions(count=count, seed=options.seed, tps=options.tps)
    runner = DrillRunner(chain, drill, drill_options, print_progress)
    report = runner.report
    try:
        runner.run()
    except DrillError as error:
        print_progress(with_host_problems(f"drill aborted: {error}"))
    except Exception:
        if not isinstance(drill.fault, Scenario):
            raise
        print_progress(traceback.format_exc().rstrip())
    finally:
        if history_path is not None:
            histories.write(history_path, report.history)
            print_progress(f"history: {history_path}")
        if options.report is not None or not report.passed:
            print_progress(f"history: {store.save(drill.name, report.history, report.result)}")
    return drill.name, report.history, report.result


def _format_with_bound(result: DrillResult) -> str:
    drill = CATALOGUE.get(result.drill)
    return format_result(result, None if drill is None else drill.bound)
