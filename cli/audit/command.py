"""``flashblocks audit``: check any network's preconfirmations against its sealed blocks."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from flashblocks.actors.component.urls import url_argument
from flashblocks.cli.audit.stop import StopRequests
from flashblocks.cli.output import CommandError, is_output_lost, print_json, print_line, print_notice
from flashblocks.cli.remote_load import CANNOT_RUN_STATUS, add_key_options, check_urls, exit_status
from flashblocks.wire.durable import write_file

if TYPE_CHECKING:
    from flashblocks.chaos.audit.auditor import Audit, CheckedBlock, Finding

STEP_S = 0.25
REPORT_INTERVAL_S = 30.0


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks audit`` to *parser*."""
    parser.add_argument(
        "--stream",
        required=True,
        type=url_argument,
        metavar="WSS",
        help="WebSocket URL of the Flashblocks or Subblocks stream",
    )
    parser.add_argument(
        "--rpc",
        required=True,
        type=url_argument,
        metavar="HTTPS",
        help="JSON-RPC URL of a node of the same network, used to fetch sealed blocks",
    )
    parser.add_argument("--duration", type=float, metavar="S", help="seconds to run the audit (default: until Ctrl-C)")
    parser.add_argument(
        "--report",
        type=Path,
        metavar="FILE",
        help=f"write an HTML report to this file, updated every {REPORT_INTERVAL_S:.0f} s (default: no report)",
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print one JSON object per line: each block, each violation, and finally the statistics",
    )
    drill = parser.add_argument_group(
        "drill", "Inject your own faults under load. The report, the JSON and the exit status are then a drill's."
    )
    drill.add_argument(
        "--fault", metavar="COMMAND", default="", help="shell command that injects a fault (default: none)"
    )
    drill.add_argument(
        "--recover",
        metavar="COMMAND",
        default="",
        help="shell command that undoes it, also after Ctrl-C (default: none)",
    )
    drill.add_argument("--count", type=int, metavar="N", help="number of faults (default: 1)")
    drill.add_argument("--tps", type=float, help="transactions to send per second (default: 10, with --key-file)")
    add_key_options(drill)


def run(options: argparse.Namespace) -> int:
    """Run the audit. Exit with 0 if it passed, 1 if it found violations, and 2 if it is inconclusive or cannot run."""
    from flashblocks.chaos.audit.auditor import Audit
    from flashblocks.wire.urls import url_origin

    _check_options(options)
    if options.fault or options.recover or options.key_file or (options.count, options.tps) != (None, None):
        from flashblocks.cli.audit.drill import run_drill

        return run_drill(options)
    audit = Audit(url_origin(options.stream), time.time())
    requests = StopRequests(2, "waiting for the last block to be sealed; Ctrl-C again stops at once")
    with requests.handling_signals():
        asyncio.run(_run_audit(audit, options, requests))
        figures = audit.stats(time.time())
        if options.json:
            print_json({"kind": "figures", **msgspec.to_builtins(figures)}, indented=False)
        elif not sys.stdout.isatty():
            from rich.console import Console

            from flashblocks.cli.audit.view import statistics_table

            Console().print(statistics_table(figures))
        for text in figures.doubts:
            print_notice(f"flashblocks audit: {text}")
        if not options.json:
            print_line(figures.format_verdict())
    return exit_status(figures.verdict)


def _check_options(options: argparse.Namespace) -> None:
    check_urls(options)
    report = options.report and options.report.absolute()
    problem = ""
    if options.duration is not None and not options.duration > 0:
        problem = "--duration must be greater than 0"
    elif report and not os.path.isdir(report.parent):
        problem = "--report: its directory does not exist"
    elif report and os.path.isdir(report):
        problem = "--report: this is a directory; name a file in it"
    elif report and not os.access(report.parent, os.W_OK):
        problem = "--report: its directory is not writable"
    if problem:
        raise CommandError(problem, CANNOT_RUN_STATUS)


async def _run_audit(audit: Audit, options: argparse.Namespace, requests: StopRequests) -> None:
    """Collect and check flashblocks, updating the terminal output and the HTML report."""
    from rich.live import Live

    from flashblocks.actors.links.websocket.stream_check import NotAStream
    from flashblocks.chaos.audit.collector import collect, finish
    from flashblocks.chaos.history import EvidenceMissing
    from flashblocks.cli.audit.view import live_panel

    report_at = 0.0
    failing_options: set[str] = set()

    async def run_to_end() -> None:
        nonlocal report_at
        with suppress(TimeoutError):
            await asyncio.wait_for(requests.stop.wait(), options.duration)
        report_at = 0.0  # whoever sent SIGTERM may not wait for the end
        await finish(audit)

    collecting = asyncio.create_task(collect(options.stream, options.rpc, audit))
    watching = asyncio.create_task(requests.watch())
    tasks = [collecting, watching, asyncio.create_task(run_to_end())]
    with Live(auto_refresh=False) if sys.stdout.isatty() and not options.json else nullcontext() as screen:
        while True:
            now = time.time()
            is_over = any(task.done() for task in tasks)
            if is_over and is_output_lost():
                audit.record(EvidenceMissing(now, "the audit's output was closed"))
            results = audit.evaluate(now, final=is_over)
            if screen is not None:
                # Leave room for the echoed ^C, which would otherwise wrap onto a new line.
                screen.update(live_panel(audit, now, screen.console.width - 3), refresh=True)
            else:
                _print_results(results, options.json)
                _print_first_errors(audit, failing_options)
            if options.report is not None and (is_over or now - report_at >= REPORT_INTERVAL_S):
                _write_report(audit, options, now, final=is_over)
                report_at = now
            if is_over:
                break
            await asyncio.wait(tasks, timeout=STEP_S, return_when=asyncio.FIRST_COMPLETED)
    collecting.cancel()
    try:
        with suppress(asyncio.CancelledError):
            await collecting  # raises what has ended it early, if anything has
    except NotAStream as error:
        raise CommandError(f"--stream: {error}", CANNOT_RUN_STATUS) from None


def _print_first_errors(audit: Audit, reported: set[str]) -> None:
    """Report once each URL that has failed before it has delivered anything, and so may be the wrong one."""
    for option, error, has_delivered, expected in (
        ("--stream", audit.stream_error, audit.last is not None, "the stream's URL, not the node's"),
        ("--rpc", audit.rpc_error, audit.head is not None, "the node's JSON-RPC URL, not the stream's"),
    ):
        if error and not has_delivered and option not in reported:
            reported.add(option)
            print_notice(f"flashblocks audit: {option}: {' '.join(error.split())}; check that it is {expected}")


def _print_results(results: list[Finding | CheckedBlock], as_json: bool) -> None:
    from flashblocks.chaos.audit.auditor import Finding

    for each in results:
        if as_json:
            kind = "finding" if isinstance(each, Finding) else "block"
            print_json({"kind": kind, **msgspec.to_builtins(each)}, indented=False)
        elif isinstance(each, Finding):
            print_line(f"{time.strftime('%H:%M:%S', time.localtime(each.at))}  {each.rule}: {each.text}")


def _write_report(audit: Audit, options: argparse.Namespace, now: float, *, final: bool) -> None:
    """Write the HTML report atomically. A failure, such as a full disk, does not end the audit."""
    from flashblocks.chaos.audit.html_report import render_audit_report
    from flashblocks.chaos.history import EvidenceMissing
    from flashblocks.wire.urls import url_origin

    try:
        write_file(options.report, render_audit_report(audit, url_origin(options.rpc), now, final=final).encode())
    except OSError as error:
        text = f"--report {options.report}: {error.strerror}"
        if final:
            audit.record(EvidenceMissing(now, text))
        else:
            print_notice(text)
