"""``flashblocks load``: send transactions at a fixed rate and report preconfirmation and seal latency."""

import argparse
import asyncio
import time
from typing import Any

from flashblocks.actors.component.command_line import StoreList
from flashblocks.actors.component.urls import url_argument
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.cli.remote_load import CANNOT_RUN_STATUS, add_key_options, check_urls, confirm_load, exit_status

PRINTED_MAX = 10
TPS_DEFAULT = 10.0
DURATION_S_DEFAULT = 5.0


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks load`` to *parser*."""
    add_name_option(parser)
    parser.add_argument("--tps", type=float, help=f"transactions to send per second (default: {TPS_DEFAULT:g})")
    parser.add_argument(
        "--duration", type=float, metavar="S", help=f"seconds to keep sending (default: {DURATION_S_DEFAULT:g})"
    )
    parser.add_argument(
        "--burst",
        type=int,
        metavar="N",
        help="send N transactions within one second, instead of --tps and --duration (default: no burst)",
    )
    parser.add_argument(
        "--mix",
        action=StoreList,
        metavar="KINDS",
        help="comma-separated transaction kinds to send in rotation: transfer, erc20, swap (default: transfer)",
    )
    remote = parser.add_argument_group("any other node", "Load a node that `flashblocks up` did not start.")
    remote.add_argument(
        "--rpc", type=url_argument, metavar="URL", help="JSON-RPC URL of the node (default: the cluster's rpc-node)"
    )
    remote.add_argument(
        "--stream", type=url_argument, metavar="URL", help="WebSocket URL of its flashblock stream (default: none)"
    )
    add_key_options(remote)
    parser.add_argument("--json", action="store_true", help="print only the load report, as JSON")


def run(options: argparse.Namespace) -> int:
    """Send the load and print the report. Exit with 0 if it passed, 1 on a violation, and 2 if inconclusive."""
    import msgspec

    from flashblocks.chaos.clients.load import (
        SWAP,
        LoadError,
        LoadGenerator,
        LoadOptions,
        LoadTarget,
        StreamUnavailable,
    )

    tps, duration = _rate_and_duration(options)
    mix = tuple(part.strip() for part in (options.mix or "transfer").split(",") if part.strip())
    if bool(options.rpc) != bool(options.key_file) or (options.stream and not options.rpc):
        raise CommandError("to load another node, specify both --rpc and --key-file")
    check_urls(options)
    wanted = LoadOptions(tps=tps, duration_s=duration, mix=mix)
    started = time.time()
    try:
        target = (
            confirm_load(options, wanted) if options.rpc else LoadTarget.of(load_endpoints(find_cluster(options.name)))
        )
        load = LoadGenerator(target, wanted)
        if SWAP in mix:
            print_notice("deploying the exchange and funding its traders")
        report = asyncio.run(load.run())
    except StreamUnavailable as error:
        raise CommandError(f"{'--stream: ' if options.stream else ''}{error}", CANNOT_RUN_STATUS) from None
    except LoadError as error:
        raise CommandError(str(error)) from None
    table = msgspec.to_builtins(report)
    if options.json:
        print_json(table)
    else:
        _print_report(table, has_stream=bool(target.streams))
        if not options.rpc:
            _print_hops(options.name, started)
    return exit_status(report.verdict)


def _print_hops(name: str | None, since: float) -> None:
    """Print the hops of the cluster's transactions since a Unix time. A failure does not change the load's verdict."""
    from flashblocks.cli.times import Period
    from flashblocks.cli.trace.source import open_source
    from flashblocks.cli.trace.summary import format_transactions, read_summary
    from flashblocks.tracing.names import SEND

    try:
        with open_source(name) as source:
            summary = read_summary(source, Period(since, time.time()), is_running=True, kinds=(SEND,))
    except CommandError as error:
        print_notice(f"the traces were not summarized: {error}")
    else:
        print_line("\n".join(["", *format_transactions(summary, name=name)]))


def _rate_and_duration(options: argparse.Namespace) -> tuple[float, float]:
    """Return the rate in transactions per second and the duration in seconds."""
    if options.burst is not None:
        if options.tps is not None or options.duration is not None:
            raise CommandError("--burst cannot be combined with --tps or --duration")
        if options.burst <= 0:
            raise CommandError("--burst must be greater than 0")
        return float(options.burst), 1.0
    duration = DURATION_S_DEFAULT if options.duration is None else options.duration
    if duration <= 0:
        raise CommandError("--duration must be greater than 0")
    return TPS_DEFAULT if options.tps is None else options.tps, duration


def _print_report(report: dict[str, Any], *, has_stream: bool) -> None:
    from flashblocks.chaos.checking.service_levels import P99_SAMPLES_MIN

    preconfirmed = f"preconfirmed {report['preconfirmed']}, " if has_stream else ""
    print_line(
        f"sent {report['sent']} of {report['due']} scheduled (target {report['tps_wanted']:g}/s)\n"
        f"{preconfirmed}sealed {report['sealed']} ({report['tps_sealed']:g}/s), {report['mgas_per_s_sealed']:g} Mgas/s"
    )
    for key, count, label in (
        ("accepted_ms", report["sent"], "scheduled → accepted"),
        ("preconfirmed_ms", report["preconfirmed"], "scheduled → preconfirmed"),
        ("sealed_ms", report["sealed"], "scheduled → sealed"),
    ):
        values = {name: value for name, value in report[key].items() if name != "p99" or count >= P99_SAMPLES_MIN}
        if values:
            print_line(f"  {label:<26}" + "  ".join(f"{name} {value:6.0f}" for name, value in values.items()) + " ms")
    for key, label in (
        ("refused", "rejected"),
        ("unknown", "outcome unknown"),
        ("not_sent_in_time", "not sent in time"),
    ):
        if report[key]:
            print_line(f"  {label}: {report[key]}")
    for text, count in report["errors"].items():
        print_line(f"  {count} × {text}")
    if report["never_seen"]:
        print_line(f"  accepted but never seen: {report['never_seen']}")
    for each in report["never_seen_transactions"][:PRINTED_MAX]:
        print_line(f"    {each['hash']} (nonce {each['nonce']} of {each['sender']}): {each['reason']}")
    outcomes = ", ".join(f"{report[key]} {key}" for key in ("honoured", "broken", "unchecked"))
    counts = f": {report['preconfirmations']} preconfirmations: {outcomes}" if has_stream else ""
    print_line(f"{report['verdict'].upper()}{counts}")
    for text in report["violations"][:PRINTED_MAX]:
        print_line(f"  violation: {text}")
    for text in report["doubts"]:
        print_line(f"  not checked: {text}")
