"""The search for the fewest steps that fail."""

import collections

import pytest

from flashblocks.chaos.api import Schedule
from flashblocks.chaos.schedules.shrinking import ATTEMPTS, shrink, without_steps
from flashblocks.chaos.schedules.steps import Hang


def hangs(*times, seconds=0.0):
    steps = (Hang(at=at, role="leader", seconds=lasts_s, hit=str(n)) for n, (at, lasts_s) in enumerate(times))
    return Schedule(steps=tuple(steps), seconds=seconds)


def numbers(schedule):
    return tuple(int(step.hit) for step in schedule.steps)


THIRTY = hangs(*((3.0 * n, 2.0) for n in range(30)), seconds=90)


@pytest.mark.parametrize("needed", [(), (0,), (29,), (14, 15), (2, 17, 28)])
@pytest.mark.parametrize("fails_every", [1, ATTEMPTS], ids=["always", "rarely"])
def test_only_the_needed_steps_remain(needed, fails_every):
    tries = collections.Counter()

    def fails(schedule):
        tries[numbers(schedule)] += 1
        return set(needed) <= set(numbers(schedule)) and tries[numbers(schedule)] % fails_every == 0

    *_, smallest = shrink(THIRTY, fails)
    assert numbers(smallest) == needed
    assert smallest.seconds <= 4 * len(needed) + 1


def test_one_cause_among_thirty_takes_few_tries():
    tried = []
    list(shrink(THIRTY, lambda schedule: tried.append(schedule) or 11 in numbers(schedule)))
    assert len(tried) <= 2 * 5 + ATTEMPTS


def test_removal_cuts_the_time_of_the_removed_steps_but_keeps_overlaps_and_intended_pauses():
    schedule = hangs((1, 9), (11, 4), (12, 1), (16, 9), (55, 1), seconds=60)
    smaller = without_steps(without_steps(schedule, range(3, 4)), range(1))
    assert ([step.at for step in smaller.steps], smaller.seconds) == ([2, 3, 36], 41)
