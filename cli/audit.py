"""``flashblocks audit``: check any network's preconfirmations against its sealed blocks."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.cli.output import CommandError, print_json, print_line
from flashblocks.cli.remote_load import add_key_options
from flashblocks.wire.durable import write_file

VIOLATION_STATUS = 1
NOTHING_SEEN_STATUS = 2
STEP_S = 0.25
REPORT_INTERVAL_S = 30.0


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks audit`` to *parser*."""
    parser.add_argument(
        "--stream", required=True, metavar="WSS", help="WebSocket URL of the Flashblocks or Subblocks stream"
    )
    parser.add_argument(
        "--rpc",
        required=True,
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
    """Run the audit. Exit with 0 if there were no violations, 1 if there were, 2 if nothing was checked."""
    from flashblocks.chaos.audit.auditor import Audit

    if options.duration is not None and options.duration <= 0:
        raise CommandError("--duration must be greater than 0")
    if options.fault or options.recover or options.key_file or (options.count, options.tps) != (None, None):
        from flashblocks.cli.audit_drill import run_drill

        return run_drill(options)
    audit = Audit(options.stream, time.time())
    with suppress(KeyboardInterrupt):
        asyncio.run(_run_audit(audit, options))
    figures = audit.stats(time.time())
    if options.json:
        print_json({"kind": "figures", **msgspec.to_builtins(figures)}, indented=False)
    elif not sys.stdout.isatty():
        from rich.console import Console

        from flashblocks.cli.audit_view import statistics_table

        Console().print(statistics_table(figures))
    if not figures.flashblocks:
        raise CommandError("nothing was checked: no flashblock of a sealed block was received", NOTHING_SEEN_STATUS)
    return VIOLATION_STATUS if figures.found else 0


async def _run_audit(audit: Any, options: argparse.Namespace) -> None:
    """Collect and check flashblocks, updating the terminal output and the HTML report."""
    from rich.live import Live

    from flashblocks.chaos.audit.collector import collect
    from flashblocks.cli.audit_view import live_panel

    interactive = sys.stdout.isatty() and not options.json
    following = asyncio.create_task(collect(options.stream, options.rpc, audit))
    report_at = 0.0
    with Live(auto_refresh=False) if interactive else nullcontext() as screen:
        while True:
            now = time.time()
            ending = following.done()
            results = audit.evaluate(now, final=ending)
            if screen is not None:
                # Leave room for the echoed ^C, which would otherwise wrap onto a new line.
                screen.update(live_panel(audit, now, screen.console.width - 3), refresh=True)
            else:
                _print_results(results, options.json)
            if options.report is not None and (ending or now - report_at >= REPORT_INTERVAL_S):
                _write_report(audit, options, now)
                report_at = now
            if ending:
                break
            await _pause(following, audit.started_at, options.duration)
    with suppress(asyncio.CancelledError):
        await following  # re-raise any exception that stopped the collector early


async def _pause(following: asyncio.Task[None], started_at: float, duration_s: float | None) -> None:
    """Wait one step. Cancel *following* if the duration has elapsed or Ctrl-C was pressed."""
    try:
        await asyncio.wait([following], timeout=STEP_S)
    except asyncio.CancelledError:
        following.cancel()
    if duration_s is not None and time.time() - started_at >= duration_s:
        following.cancel()
    if following.cancelling():
        await asyncio.wait([following])


def _print_results(results: list[Any], as_json: bool) -> None:
    from flashblocks.chaos.audit.auditor import Finding

    for each in results:
        is_finding = isinstance(each, Finding)
        if as_json:
            print_json({"kind": "finding" if is_finding else "block", **msgspec.to_builtins(each)}, indented=False)
        elif is_finding:
            print_line(f"{time.strftime('%H:%M:%S', time.localtime(each.at))}  {each.rule}: {each.text}")


def _write_report(audit: Any, options: argparse.Namespace, now: float) -> None:
    """Write the HTML report atomically."""
    from flashblocks.chaos.audit.html_report import render_audit_report

    write_file(options.report, render_audit_report(audit, options.rpc, now).encode())
