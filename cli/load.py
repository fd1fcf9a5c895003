"""``flashblocks load``: send transactions at a fixed rate and report preconfirmation and seal latency."""

from __future__ import annotations

import argparse
import asyncio
from typing import Any

from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line

LOST_STATUS = 1


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks load`` to *parser*."""
    add_name_option(parser)
    parser.add_argument("--tps", type=float, help="transactions per second")
    parser.add_argument("--duration", type=float, help="seconds")
    parser.add_argument("--burst", type=int, help="so many within one second, instead of --tps and --duration")
    parser.add_argument("--mix", help="transfer (the default), erc20, or both with a comma: taken in turn")
    parser.add_argument("--json", action="store_true", help="machine-readable")


def run(options: argparse.Namespace) -> int:
    """Send the load and print the report. Exit with 0 if every accepted transaction was sealed."""
    import msgspec

    from flashblocks.chaos.load import LoadError, LoadGenerator, LoadOptions

    tps, duration = _rate_and_duration(options)
    mix = tuple(part.strip() for part in (options.mix or "transfer").split(",") if part.strip())
    found = load_endpoints(find_cluster(options.name))
    try:
        wanted = LoadOptions(tps=tps, duration_s=duration, mix=mix)
        report = asyncio.run(_run(LoadGenerator(found, wanted)))
    except LoadError as error:
        raise CommandError(str(error)) from None
    table = msgspec.to_builtins(report)
    if options.json:
        print_json(table)
    else:
        _print_report(table)
    return 0 if report.sealed >= report.sent else LOST_STATUS


def _rate_and_duration(options: argparse.Namespace) -> tuple[float, float]:
    """Return the rate in transactions per second and the duration in seconds."""
    if options.burst is not None:
        if options.tps is not None or options.duration is not None:
            raise CommandError("--burst is instead of --tps and --duration")
        if options.burst <= 0:
            raise CommandError("--burst must be more than 0")
        return float(options.burst), 1.0
    if options.tps is None or options.duration is None:
        raise CommandError("give --tps and --duration, or --burst")
    if options.duration <= 0:
        raise CommandError("--duration must be more than 0")
    return options.tps, options.duration


async def _run(load: Any) -> Any:
    return await load.run()


def _print_report(report: dict[str, Any]) -> None:
    print_line(
        f"sent {report['sent']} of {report['due']} due ({report['tps_wanted']:g}/s wanted), "
        f"preconfirmed {report['preconfirmed']}, sealed {report['sealed']} ({report['tps_sealed']:g}/s)"
    )
    for key, label in (
        ("accepted_ms", "due → accepted"),
        ("preconfirmed_ms", "due → seen on the stream"),
        ("sealed_ms", "due → sealed"),
    ):
        values = report[key]
        if values:
            print_line(f"  {label:<26}" + "  ".join(f"{name} {value:8.1f} ms" for name, value in values.items()))
    for key in ("refused", "unknown", "not_sent_in_time"):
        if report[key]:
            print_line(f"  {key.replace('_', ' ')}: {report[key]}")
    for text, count in report["errors"].items():
        print_line(f"  {count} × {text}")
