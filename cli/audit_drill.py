"""``flashblocks audit`` with ``--fault`` or ``--key-file``: a drill on any chain."""

from __future__ import annotations

import argparse
import asyncio

import msgspec

from flashblocks.chaos.audit.drill import NAME, AuditDrill, AuditPlan
from flashblocks.chaos.checking.preconfirmations import check_preconfirmations
from flashblocks.chaos.drill_cluster import sigterm_as_sigint
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.summary import format_result
from flashblocks.chaos.target import DrillError
from flashblocks.cli.output import INTERRUPTED_STATUS, CommandError, print_json, print_line, print_notice
from flashblocks.cli.remote_load import CANNOT_RUN_STATUS, confirm_load
from flashblocks.wire.durable import write_file

FAILED_STATUS = 1
TPS_DEFAULT = 10.0


def run_drill(options: argparse.Namespace) -> int:
    """Run the drill, and return the exit status that ``flashblocks drill`` would."""
    plan = _plan(options)
    drill = AuditDrill(plan, confirm_load(options, plan.load) if options.key_file else None, print_notice)
    status = 0
    try:
        with sigterm_as_sigint():
            asyncio.run(drill.run())
    except KeyboardInterrupt:
        print_notice("flashblocks audit: interrupted")
        status = INTERRUPTED_STATUS
    except DrillError as error:
        print_notice(f"flashblocks audit: {error}")
        status = CANNOT_RUN_STATUS
    result = drill.result()
    if result.flashblocks:
        _report(drill, options)
    return status or (0 if result.verdict == "pass" else FAILED_STATUS)


def _plan(options: argparse.Namespace) -> AuditPlan:
    problems = {
        "--recover and --count need --fault": not options.fault and (options.recover or options.count is not None),
        "--tps needs --key-file": options.tps is not None and not options.key_file,
        "--duration cannot be combined with --fault; use --count": options.fault and options.duration is not None,
        "--key-file needs --fault or --duration, which limit what it spends": not options.fault
        and not options.duration,
        "--count must be at least 1": options.count is not None and options.count < 1,
        "--stream must be a ws:// or wss:// URL": not options.stream.startswith(("ws://", "wss://")),
        "--report: its directory does not exist": options.report and not options.report.absolute().parent.is_dir(),
    }
    if problem := next((text for text, applies in problems.items() if applies), ""):
        raise CommandError(problem, CANNOT_RUN_STATUS)
    return AuditPlan(
        stream_url=options.stream,
        rpc_url=options.rpc,
        tps=(TPS_DEFAULT if options.tps is None else options.tps) if options.key_file else 0.0,
        fault=options.fault,
        recover=options.recover,
        count=(options.count or 1) if options.fault else 0,
        duration_s=options.duration or 0.0,
    )


def _report(drill: AuditDrill, options: argparse.Namespace) -> None:
    result = drill.result()
    streamed, broken = check_preconfirmations(drill.history)
    if options.report is not None:
        write_file(options.report, render_report([(NAME, drill.history, result)], {}).encode())
    if options.json:
        fates = {"preconfirmations": streamed, "broken_preconfirmations": msgspec.to_builtins(broken)}
        print_json({"kind": "drill", **msgspec.to_builtins(result), **fates}, indented=False)
        return
    print_line(format_result(result))
    print_line(f"{len(broken)} of {streamed} preconfirmed transactions were lost, moved or reordered")
    for each in broken:
        print_line(f"  {each}")
