"""A paused or overloaded machine does not flood the events."""

import random

from flashblocks.tracing.events import Event, Kind
from flashblocks.tracing.stall_limit import StallLimit


def stall(target, end, seconds):
    return Event(Kind.STALL, target, end - seconds, end, "busy")


def test_pause_of_a_machine_is_one_event():
    limit = StallLimit()
    for index in range(29):
        limit.add(stall(f"p{index:02}", 100 + index / 200, 30))
    assert limit.take(100.2) == []
    (event,) = limit.take(101)
    assert event.target.startswith("p00, p01, ")
    assert event.detail == "29 processes of one host stalled together"
    assert limit.take(102) == []


def test_stalls_that_only_overlap_stay_apart():
    limit = StallLimit()
    stalls = [stall("a", 100, 8), stall("b", 100, 1)]
    for each in stalls:
        limit.add(each)
    assert limit.take(101) == stalls


def test_starved_machine_gives_a_few_events_a_minute_and_still_shows_a_hang():
    limit = StallLimit()
    chance = random.Random(0)
    events = []
    for second in range(600):
        for index in range(29):
            limit.add(stall(f"p{index}", second + chance.random(), chance.uniform(0.3, 1)))
        if second == 300:
            limit.add(stall("hung", second, 3))
        events += limit.take(second + 1)
    assert 10 <= len(events) <= 100
    assert [each.end for each in events if each.target == "hung"] == [300]
    assert any("earlier stalls on this host were omitted" in each.detail for each in events)
