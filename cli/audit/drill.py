"""``flashblocks audit`` with ``--fault`` or ``--key-file``: a drill on any chain."""

import argparse
import asyncio
import math

import msgspec

from flashblocks.chaos.audit.drill import NAME, AuditDrill, AuditPlan
from flashblocks.chaos.checking.checker import check
from flashblocks.chaos.checking.evaluation import DrillResult
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.summary import format_result
from flashblocks.cli.audit.stop import StopRequests
from flashblocks.cli.output import INTERRUPTED_STATUS, CommandError, print_json, print_line, print_notice
from flashblocks.cli.remote_load import CANNOT_RUN_STATUS, confirm_load, exit_status
from flashblocks.wire.durable import write_file

TPS_DEFAULT = 10.0
CTRL_C_TO_ABANDON = 3


def run_drill(options: argparse.Namespace) -> int:
    """Run the drill, and return the exit status that ``flashblocks drill`` would."""
    plan = _plan(options)
    drill = AuditDrill(plan, confirm_load(options, plan.load) if options.key_file else None, print_notice)
    notice = (
        "stopping after --recover, if a fault is in effect; the third Ctrl-C stops at once"
        if plan.recover
        else "stopping"
    )
    requests = StopRequests(CTRL_C_TO_ABANDON, notice)

    async def run() -> None:
        watching = asyncio.create_task(requests.watch())
        await drill.run(requests.stop, requests.abandon)
        watching.cancel()

    with requests.handling_signals():
        try:
            asyncio.run(run())
            result = drill.result()
            if drill.has_started:
                _report(drill, result, options)
            if result.doubts:
                print_notice(f"flashblocks audit: {result.doubts[0]}")
        except OSError as error:  # the report cannot be written, or a command cannot be started
            print_notice(f"flashblocks audit: {error}")
            return exit_status(drill.result().verdict) or CANNOT_RUN_STATUS
        finally:
            if drill.remaining_fault:
                print_notice(f"flashblocks audit: the fault remains, because {drill.remaining_fault}")
    return INTERRUPTED_STATUS if requests.was_signalled else exit_status(result.verdict)


def _plan(options: argparse.Namespace) -> AuditPlan:
    problems = {
        "--recover and --count need --fault": not options.fault and (options.recover or options.count is not None),
        "--tps needs --key-file": options.tps is not None and not options.key_file,
        "--duration cannot be combined with --fault; use --count": options.fault and options.duration is not None,
        "--key-file needs --fault or --duration, which limit what it spends": not options.fault
        and not options.duration,
        "--count must be at least 1": options.count is not None and options.count < 1,
        "--duration must be a number of seconds": options.duration == math.inf,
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


def _report(drill: AuditDrill, result: DrillResult, options: argparse.Namespace) -> None:
    broken = check(drill.history).broken
    if options.json:
        more = {"broken_preconfirmations": msgspec.to_builtins(broken), "needed_recovery": drill.needed_recovery}
        print_json({"kind": "drill", **msgspec.to_builtins(result), **more}, indented=False)
    else:
        print_line("\n".join([format_result(result), *(f"  {each}" for each in broken)]))
    for run in drill.needed_recovery:
        print_notice(f"after fault {run}, the chain did not fail over: the stream resumed only after --recover")
    if options.report is not None:
        write_file(options.report, render_report([(NAME, drill.history, result)], {}).encode())
