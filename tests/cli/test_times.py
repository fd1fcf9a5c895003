"""Times and periods as people type them."""

import time
from datetime import datetime

import pytest

from flashblocks.cli.times import format_time, parse_duration, parse_period, parse_time


def at(text):
    return datetime.fromisoformat(text).timestamp()


NOW = at("2026-03-10T15:00:00+01:00")
MOMENT = at("2026-03-10T14:03:00+01:00")


@pytest.fixture(autouse=True)
def central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        *("14:03", "14:03:00", "2:03pm", "2:03 PM", "2:03 p.m.", "today 14:03", "14:03 CET", " 14:03 "),
        *("13:03Z", "13:03 UTC", "13:03 utc", "8:03am -05:00", "18:33+0530", "15:03 UTC+2", "22:03 Asia/Tokyo"),
        *("2026-03-10 14:03", "2026-03-10T14:03:00", "2026-03-10T13:03:00.000Z", "2026-03-10T14:03+01:00"),
        *("57m ago", "57 minutes ago", "57m", "-57m", "now-57m", "56min 60s ago"),
        *(f"{MOMENT:.0f}", f"@{MOMENT:.0f}", f"{MOMENT:.1f}", f"{MOMENT:.0f}000", f"{MOMENT:.0f}000000"),
    ],
)
def test_one_moment_can_be_typed_in_many_ways(text):
    assert parse_time(text, NOW) == MOMENT


@pytest.mark.parametrize(
    ("text", "now", "expected"),
    [
        ("14:03:20.5", "2026-03-10T15:00+01:00", "2026-03-10T14:03:20.5+01:00"),
        ("23:58", "2026-03-10T00:05+01:00", "2026-03-09T23:58+01:00"),
        ("00:01", "2026-03-10T23:59+01:00", "2026-03-11T00:01+01:00"),
        ("15:01", "2026-03-10T15:00+01:00", "2026-03-10T15:01+01:00"),
        ("16:00", "2026-03-10T15:00+01:00", "2026-03-09T16:00+01:00"),
        ("23:10 UTC", "2026-03-10T00:30+01:00", "2026-03-10T00:10+01:00"),
        ("12am", "2026-03-10T15:00+01:00", "2026-03-10T00:00+01:00"),
        ("12:30pm", "2026-03-10T15:00+01:00", "2026-03-10T12:30+01:00"),
        ("yesterday 14:03", "2026-03-10T15:00+01:00", "2026-03-09T14:03+01:00"),
        ("23:00", "2026-03-29T09:00+02:00", "2026-03-28T23:00+01:00"),
        ("02:30", "2026-10-25T02:40+01:00", "2026-10-25T02:30+01:00"),
        ("02:30", "2026-10-25T02:10+01:00", "2026-10-25T02:30+02:00"),
        ("02:30 CEST", "2026-10-25T02:40+01:00", "2026-10-25T02:30+02:00"),
    ],
)
def test_time_of_day_is_its_latest_occurrence(text, now, expected):
    assert parse_time(text, at(now)) == at(expected)


@pytest.mark.parametrize(
    "text", ["", "soon", "14", "1403", "25:00", "14:61", "14:03pm", "14:03 Mars/Base", "14:03 +99", "2026-02-30 1:00"]
)
def test_anything_else_is_refused_with_examples(text):
    with pytest.raises(ValueError, match="such as 14:03"):
        parse_time(text, NOW)


@pytest.mark.parametrize(
    ("text", "period"),
    [
        ("5m", (NOW - 300, NOW)),
        ("14:03", (MOMENT - 120, MOMENT + 120)),
        (f"{MOMENT:.0f}", (MOMENT - 120, MOMENT + 120)),
        ("57m ago", (MOMENT - 120, MOMENT + 120)),
        ("yesterday", (at("2026-03-09T00:00+01:00"), at("2026-03-10T00:00+01:00"))),
        ("14:03..14:05", (MOMENT, MOMENT + 120)),
        ("14:03..+1h", (MOMENT, MOMENT + 3600)),
        ("14:03..", (MOMENT, NOW)),
        ("10m ago..5m ago", (NOW - 600, NOW - 300)),
        ("23:58..00:03", (at("2026-03-09T23:58+01:00"), at("2026-03-10T00:03+01:00"))),
        *((text, (MOMENT, MOMENT + 120)) for text in ("14:03-14:05", "14:03 - 14:05", "14:03–14:05", "14:03 to 14:05")),
        *((text, (MOMENT, MOMENT + 120)) for text in ("2026-03-10 14:03-14:05", "2:03pm-2:05pm", "2:03-2:05pm")),
        *((text, (MOMENT, MOMENT + 120)) for text in ("13:03..13:05 UTC", "13:03 UTC..13:05", "1:03pm..1:05 UTC")),
        *((text, (MOMENT - 120, MOMENT + 120)) for text in ("08:03 -05:00", "08:03 UTC-5", "08:03 UTC-05:00")),
        *((text, (MOMENT - 120, MOMENT + 120)) for text in ("2026-03-10T08:03-05:00", "2026-03-10 08:03:00.0-05:00")),
        ("2026-03-10T08:03-05:00..2026-03-10T08:05-05:00", (MOMENT, MOMENT + 120)),
        ("09:00-10:00", (at("2026-03-10T09:00+01:00"), at("2026-03-10T10:00+01:00"))),
        ("11:50-12:10pm", (at("2026-03-10T11:50+01:00"), at("2026-03-10T12:10+01:00"))),
        ("2026-01-01 14:00..14:05", (at("2026-01-01T14:00+01:00"), at("2026-01-01T14:05+01:00"))),
    ],
)
def test_periods(text, period):
    assert parse_period(text, NOW) == period


def test_period_that_ends_before_it_begins_is_refused():
    with pytest.raises(ValueError, match="ends at 2026-03-10 14:50:00 CET, which is not after"):
        parse_period("5m ago..10m ago", NOW)


@pytest.mark.parametrize(("parse", "text"), [(parse_period, "14.03"), (parse_time, "14:00-14:05")])
def test_what_would_silently_mean_another_time_is_refused(parse, text):
    with pytest.raises(ValueError, match="such as 14:03"):
        parse(text, NOW)


def test_durations():
    assert [parse_duration(each) for each in ("90", "1h30m", "2d", "1 day 2 hours", "500ms")] == [
        *(90, 5400, 172_800, 93_600, 0.5)
    ]


def test_printed_time_names_its_zone_and_can_be_pasted():
    assert format_time(MOMENT) == "2026-03-10 14:03:00 CET"
    assert parse_time(format_time(MOMENT), NOW) == MOMENT
