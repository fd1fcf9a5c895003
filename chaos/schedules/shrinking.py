"""Searches for the fewest steps of a schedule that still fail."""

import math
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from flashblocks.chaos.schedules.schedule import Schedule

ATTEMPTS: Final = 3
"""How often a schedule must pass to count as passing, because a failure may depend on timing."""
IDLE_S_MAX: Final = 2.0
"""How much of the time that removed steps took up remains before the next step."""


def shrink(schedule: Schedule, fails: Callable[[Schedule], bool]) -> Iterator[Schedule]:
    """Yield ever smaller schedules that fail, given one that does.

    Remove each half, then each quarter, and so on. Only the removals of single steps get all their attempts, because
    they can still remove what a larger one has missed by chance.
    """
    size = math.ceil(len(schedule.steps) / 2)
    attempts = 0
    while schedule.steps and attempts < ATTEMPTS:
        ends = range(len(schedule.steps), 0, -size)  # the last steps may have come after the failure
        candidates = (without_steps(schedule, range(end - size, end)) for end in ends)
        if (smaller := next(filter(fails, candidates), None)) is not None:
            yield smaller
            schedule = smaller
            size = min(size, math.ceil(len(schedule.steps) / 2))
            attempts = 0
        elif size > 1:
            size = math.ceil(size / 2)
        else:
            attempts += 1


def without_steps(schedule: Schedule, removed: range) -> Schedule:
    """Remove the steps with these indices, and the time that they took up. The other steps overlap as before."""
    steps = []
    cut_s = 0.0
    end = 0.0
    kept_end = 0.0
    for index, step in enumerate(schedule.steps):
        if index not in removed:
            cut_s += max(0.0, step.at - kept_end - max(step.at - end, IDLE_S_MAX))
            steps.append(replace(step, at=round(step.at - cut_s, 3)))
            kept_end = max(kept_end, step.end)
        end = max(end, step.end)
    idle_s = schedule.seconds - end
    return replace(schedule, steps=tuple(steps), seconds=round(kept_end - cut_s + idle_s, 3) if idle_s > 0 else 0.0)
