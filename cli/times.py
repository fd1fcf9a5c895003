"""Times and periods as people type them. A time without a zone is in this machine's, which TZ overrides."""

import argparse
import math
import re
import time
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import NamedTuple
from zoneinfo import ZoneInfo

from flashblocks.actors.component.aliases import parse_duration_s

TIME_EXAMPLES = (
    "14:03, 14:03:20, 2:03pm, 'yesterday 14:03', '14:03 UTC', 2026-03-01T14:03+01:00, '10m ago' or Unix time"
)
PERIOD_EXAMPLES = "5m, 14:00..14:05 or 14:00..+5m"
AROUND_S = 120.0
AHEAD_S_MAX = 300.0
"""A time of day is its latest occurrence. It may be this far ahead, because clocks differ and people round."""
UNIX_S_MAX = 2**32

_UNIX = re.compile(r"@?(\d{10}|\d{13}|\d{16}|\d{19})(\.\d+)?")  # seconds, or milli-, micro- or nanoseconds
_UNIT = re.compile(r"\s*(?:(h)(?:ou)?rs?|(m)in(?:ute)?s?|(s)ec(?:ond)?s?|(d)ays?)\s*")
_DAYS = re.compile(r"(\d+(?:\.\d+)?)d(.*)")
_TIME = re.compile(
    r"(?:(?P<day>\d{4}-\d\d-\d\d|today|yesterday)[t ]?)?\s*"
    r"(?:(?P<clock>\d\d?(?::\d\d){1,2}(?:[.,]\d+)?|\d\d?(?=\s*[ap]\.?m))\s*(?:(?P<half>[ap])\.?m\.?)?"
    r"\s*(?P<zone>[a-z+-][\w/:+-]*)?)?",
    re.IGNORECASE,
)
_BARE_NUMBER = re.compile(r"\d+(\.\d+)?")
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d(t[\d:]+| \d\d:\d\d:\d\d)([.,]\d+)?-\d\d:\d\d", re.IGNORECASE)
_SEPARATOR = re.compile(r"\.\.|–|\s(?:to|-)\s", re.IGNORECASE)
_HYPHEN = re.compile(r"(?<=[\dm])-(?=\d\d?(?::\d|\s*[ap]m))", re.IGNORECASE)  # between two times of day


class Period(NamedTuple):
    """The time between two Unix times."""

    since: float
    until: float


def parse_duration(text: str) -> float:
    """Return the seconds of a positive duration such as 90, 5m, 1h30m, 2d or "10 minutes", or raise ValueError."""
    short = _UNIT.sub(lambda unit: unit[unit.lastindex or 0], text.lower()).replace(" ", "")
    days, rest = found.groups() if (found := _DAYS.fullmatch(short)) else ("0", short)
    with suppress(ValueError):
        seconds = 86_400 * float(days) + parse_duration_s(rest or "0", "s")
        if 0 < seconds < math.inf:
            return seconds
    raise ValueError(f"expected a positive duration such as 60s or 5m, got {text!r}")


def parse_time(text: str, now: float) -> float:
    """Return the Unix time that *text* names at the Unix time *now*, or raise ValueError."""
    return _parse_time(text.strip(), now, now + AHEAD_S_MAX)


def parse_period(text: str, now: float, around_s: float = AROUND_S) -> Period:
    """Return the period that *text* names at the Unix time *now*, or raise ValueError.

    A duration ends now, and a date is that whole day. A single time stands for *around_s* before and after it. In
    ``FROM..TO``, TO may be empty for now, or ``+DURATION``. ``14:00-14:05`` is a period too, unless it has the form of
    a program's timestamp, which ends with an offset from UTC.
    """
    first, *others = _split_period(text.strip())
    if not others:
        is_decimal = "." in first and _BARE_NUMBER.fullmatch(first)  # 14.03 is more likely a time of day
        if not is_decimal and not _UNIX.fullmatch(first):
            with suppress(ValueError):
                return Period(max(0.0, now - parse_duration(first)), now)
        at = parse_time(first, now)
        if (found := _TIME.fullmatch(first)) and not found["clock"]:
            next_day = datetime.fromtimestamp(at) + timedelta(days=1)
            return Period(at, next_day.timestamp())
        return Period(at - around_s, at + around_s)
    last = others[0]
    if last.startswith("+"):
        since = parse_time(first, now)
        return Period(since, min(since + parse_duration(last[1:]), UNIX_S_MAX))
    return period_between(first, last or "now", now)


def period_between(first: str, last: str, now: float) -> Period:
    """Return the period between two times, or raise ValueError. A time of day in *last* is the next after *first*.

    A zone that only one of them names applies to both. If only one has am or pm, the shorter period is meant.
    """
    periods = [
        Period(since := parse_time(start, now), _parse_time(end, now, since + 86_400 - 1e-3))
        for start in _complete(first.strip(), last.strip())
        for end in _complete(last.strip(), first.strip())
    ]
    since, until = min(periods, key=lambda period: period.until - period.since)
    if until <= since:
        raise ValueError(f"the period ends at {format_time(until)}, which is not after its start {format_time(since)}")
    return Period(since, until)


def duration_argument(text: str) -> float:
    """Parse a duration for argparse."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def format_time(at: float) -> str:
    """Return a Unix time in this machine's zone, which the result names. `parse_time` accepts it."""
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(at))


def _split_period(text: str) -> list[str]:
    """Return the two ends of a period, or only *text*."""
    parts = _SEPARATOR.split(text, maxsplit=1)
    if len(parts) == 1 and not _TIMESTAMP.fullmatch(text):
        parts = _HYPHEN.split(text, maxsplit=1)
    return [part.strip() for part in parts]


def _complete(text: str, other_text: str) -> list[str]:
    """Return what one end of a period can mean, given the other: 2:00 beside 2:05pm UTC is am or pm, in UTC."""
    own = _TIME.fullmatch(text)
    other = _TIME.fullmatch(other_text)
    if own is None or other is None or not own["clock"]:
        return [text]
    is_ambiguous = other["half"] and not (own["half"] or own["day"]) and 1 <= int(own["clock"].partition(":")[0]) <= 12
    halves = ("am", "pm") if is_ambiguous else (f"{own['half']}m" if own["half"] else "",)
    zone = own["zone"] or other["zone"] or ""
    return [f"{text[: own.end('clock')]}{half} {zone}".strip() for half in halves]


def _parse_time(text: str, now: float, latest: float) -> float:
    """Parse a time. A time of day without a date is its last occurrence up to *latest*."""
    with suppress(ValueError, OverflowError, KeyError, OSError):  # the last two: an unknown zone
        if text.lower() == "now":
            at = now
        elif unix := _UNIX.fullmatch(text):
            at = float(text.removeprefix("@")) / 10 ** (len(unix[1]) - 10)
        elif text and (found := _TIME.fullmatch(text)):
            at = _parse_calendar_time(found, now, latest)
        elif _BARE_NUMBER.fullmatch(text):  # an hour, or seconds ago?
            at = math.nan
        else:
            at = now - parse_duration(text.lower().removesuffix("ago").removeprefix("now").removeprefix("-"))
        if 0 <= at <= UNIX_S_MAX:
            return at
    raise ValueError(f"expected a time such as {TIME_EXAMPLES}, got {text!r}")


def _parse_calendar_time(found: re.Match[str], now: float, latest: float) -> float:
    zone = _parse_zone(found["zone"] or "")
    hour, _, rest = (found["clock"] or "0").partition(":")
    if found["half"]:
        hour = str(datetime.strptime(hour, "%I").hour + 12 * (found["half"].lower() == "p"))
    clock = datetime.fromisoformat(f"2000-01-01T{hour:0>2}:{rest or '00'}").time()
    day = (found["day"] or "").lower()
    if day[:1].isdigit():
        return datetime.combine(date.fromisoformat(day), clock, zone).timestamp()
    if day:
        today = datetime.fromtimestamp(now, zone).date()
        return datetime.combine(today - timedelta(days=day == "yesterday"), clock, zone).timestamp()
    last_day = datetime.fromtimestamp(latest, zone).date()
    times = (datetime.combine(last_day - timedelta(days), clock, zone) for days in (0, 1))
    # When the clocks go back, a time of day occurs twice.
    return max(at for each in times for fold in (0, 1) if (at := each.replace(fold=fold).timestamp()) <= latest)


def _parse_zone(name: str) -> tzinfo | None:
    """Return a zone by its offset or name, or None for this machine's."""
    if name.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if offset := re.fullmatch(r"(?:UTC|GMT)?([+-])(\d\d?):?(\d\d)?", name.upper()):
        if offset[3] not in (None, "00", "30", "45"):
            raise ValueError("no zone has this offset, so it is the end of a period")
        return datetime.strptime(f"{offset[1]}{offset[2]:0>2}{offset[3] or '00'}", "%z").tzinfo
    own_offsets_s = {time.tzname[1]: -time.altzone, time.tzname[0]: -time.timezone}
    if name.upper() in own_offsets_s:
        return timezone(timedelta(seconds=own_offsets_s[name.upper()]))
    return ZoneInfo(name) if name else None
