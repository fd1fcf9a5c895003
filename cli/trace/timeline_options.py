"""The arguments of ``flashblocks trace events``. Imports little, so that ``--help`` is fast."""

import argparse
import re
import time
from contextlib import suppress

from flashblocks.cli.output import CommandError
from flashblocks.cli.times import AROUND_S, PERIOD_EXAMPLES, TIME_EXAMPLES, duration_argument, parse_period

EVENTS = "events"
SUMMARY = "summary"
COMPARE = "compare"
LAST_S = 3600.0
OWN_OPTIONS = ("at", "around", "since", "until")
NUMBER_OR_ID = re.compile(r"\d+|[0-9a-fA-F]{32,}")  # an id such as 12d456… would also parse as days and seconds
TIME_OF_DAY = re.compile(r"(^|\s|\dT)\d\d?:\d")


def add_timeline_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the period of the events."""
    group = parser.add_argument_group(
        EVENTS,
        f"'{EVENTS}', or just a time, lists the crashes, restarts, lost hosts, lost quorums, failovers, faults, "
        f"stalls and operators' actions of a period, by default of the last {LAST_S / 60:g} minutes. Times are in this "
        "machine's zone, unless they name another.",
        argument_default=argparse.SUPPRESS,
    )
    group.add_argument(
        "--at",
        metavar="TIME",
        help=f"a time such as {TIME_EXAMPLES}; or a period: {PERIOD_EXAMPLES} (default: see --last)",
    )
    group.add_argument(
        "--around",
        type=duration_argument,
        metavar="DURATION",
        help=f"how much to show before and after a time (default: {AROUND_S / 60:g}m)",
    )
    group.add_argument("--since", metavar="TIME", help="the start of the period (default: see --last)")
    group.add_argument("--until", metavar="TIME", help="the end of the period (default: now)")


def is_period(text: str) -> bool:
    """Return whether a subject is meant as a time or a period. A number is a block or a trace id, and not Unix time."""
    if NUMBER_OR_ID.fullmatch(text.strip()):
        return False
    with suppress(ValueError):
        parse_period(text, time.time())
        return True
    return TIME_OF_DAY.search(text) is not None  # the error then has examples


def selects_timeline(options: argparse.Namespace) -> bool:
    """Return whether the events are asked for. A time that is given as the subject becomes ``--at``.

    Raises:
        CommandError: If an option does not apply to the subject.
    """
    words = options.runs if options.what == EVENTS else [options.what, *options.runs]
    if words and options.what not in (SUMMARY, COMPARE) and (options.what == EVENTS or is_period(" ".join(words))):
        if "at" in options:
            raise CommandError("give the time either as an argument or with --at", status=2)
        options.at = " ".join(words)
        options.what = EVENTS
    if options.what != EVENTS:
        if own := [name for name in OWN_OPTIONS if name in options]:
            raise CommandError(f"--{own[0]} applies only to: flashblocks trace {EVENTS}", status=2)
        return False
    if "of" in options:
        raise CommandError(f"--of does not apply to {EVENTS}", status=2)
    if options.open is not None or options.save is not None:
        raise CommandError(
            f"--open and --save take one trace; choose its id from: flashblocks trace {EVENTS}", status=2
        )
    return True
