"""Plays a schedule on a `Chain`, and records what each role meant."""

import asyncio
import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

from msgspec.structs import replace

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.faults.power_off import powered_off
from flashblocks.chaos.schedules.schedule import Schedule
from flashblocks.chaos.schedules.steps import FOLLOWER, LEADER, AnyStep, Excused
from flashblocks.chaos.target import DrillError, DrillTarget, HostDown

LEADER_S_MAX: Final = 1.0
"""How long a step waits for a failover. After that, the group that led last counts as the leader."""
POLL_S: Final = 0.05


class Roles:
    """Tells what a role means now.

    The followers are ordered by how recently they led. A step that hits the deposed leader therefore does so again in
    a replay, whichever groups win the elections. What is down from the start has no role.
    """

    def __init__(self, chain: Any) -> None:
        target: DrillTarget = chain.target.without(powered_off(chain.target) | chain.loop.run(chain.target.find_lost()))
        self._target = target
        self._groups = [group.name for group in target.groups()]  # the leader comes first
        self._edge = [entry.name for entries in target.endpoints().edge().values() for entry in entries]

    def resolve(self, role: str) -> str | None:
        """Return the name of the group or the edge component, if the cluster has any. Numbers wrap around."""
        if role == LEADER:
            return next(iter(self._groups), None)
        kind, _, number = role.partition("-")
        names = self._groups[1:] if kind == FOLLOWER else [name for name in self._edge if name.startswith(kind)]
        return names[(int(number) - (kind == FOLLOWER)) % len(names)] if names else None

    async def update(self) -> None:
        """Find the leader. Each conductor is asked separately, so that one that hangs does not delay the step."""
        found = asyncio.Queue[str]()

        async def ask(group: Any) -> None:
            while not ((leader := await self._target.find_leader([group])) and leader[1].active):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            found.put_nowait(group.name)

        queries = [asyncio.create_task(ask(group)) for group in self._target.groups()]
        try:
            with suppress(TimeoutError):
                leader = await asyncio.wait_for(found.get(), LEADER_S_MAX)
                self._groups = list(dict.fromkeys([leader, *self._groups]))
        finally:
            for query in queries:
                query.cancel()


def fit_to_cluster(chain: Any, schedule: Schedule, warn: Callable[[str], None]) -> Schedule:
    """Return the steps that the cluster can have, with no record. Raises DrillError if the user asked for others."""
    roles = Roles(chain)
    samples = {step.requirement(): step for step in schedule.steps}
    refusals = {requirement: step.refusal(chain) for requirement, step in samples.items()}
    steps = []
    notices = []
    for step in schedule.steps:
        if reason := refusals[step.requirement()]:
            if not schedule.best_effort:
                raise DrillError(f"the schedule's {step.kind()} is not possible: {reason}")
            notices.append(f"the schedule leaves out {step.kind()}: {reason}")
        elif roles.resolve(step.role) is None:
            notices.append(
                f"the schedule leaves out the faults of {step.role.partition('-')[0]}-N: the cluster has none"
            )
        else:
            steps.append(replace(step, hit="", skipped=""))
    if schedule.steps and not steps:
        raise DrillError(f"no fault would remain; {notices[0]}")
    for text in dict.fromkeys(notices):
        warn(text)
    return replace(schedule, steps=tuple(steps), best_effort=False)


class Player:
    """Plays a schedule that fits the cluster, and reports each step to `say`."""

    def __init__(self, chain: Any, schedule: Schedule, say: Callable[[str], None]) -> None:
        self._chain = chain
        self._schedule = schedule
        self._steps = list(schedule.steps)
        self._roles = Roles(chain)
        self._say = say

    @property
    def record(self) -> Schedule:
        """The schedule, with the outcome of each step that has begun."""
        seconds = self._schedule.seconds if len(self._steps) == len(self._schedule.steps) else 0.0
        return replace(self._schedule, steps=tuple(self._steps), seconds=seconds, ends_on_time=False)

    def play(self) -> None:
        """Return once every fault has ended. An exception lifts those that remain.

        A step may be late, as a kill that waits for a restart is. It delays the steps that were to follow its end, so
        that no more faults overlap than planned.
        """
        start = time.monotonic()
        deadline = start + self._schedule.seconds if self._schedule.ends_on_time else math.inf
        ends: list[tuple[float, float]] = []  # the planned offset, and the actual time
        with ExitStack() as faults:
            for index, step in enumerate(self._schedule.steps):
                _sleep_until(max([start + step.at, *(actual for planned, actual in ends if planned <= step.at)]))
                if index and time.monotonic() > deadline:
                    self._say(f"the time is up after {index} of {len(self._steps)} steps, because some had to wait")
                    del self._steps[index:]
                    break
                if (fault := self._inject(index, step)) is not None:
                    faults.enter_context(fault)
                ends = [end for end in ends if end[0] > step.at] + [(step.end, time.monotonic() + step.lasts_s)]
                self._say(str(self._steps[index]))
            _sleep_until(max([start + self._schedule.seconds, *(actual for _, actual in ends)]))

    def _inject(self, index: int, step: AnyStep) -> Any:
        self._chain.loop.run(self._roles.update())
        victim = self._roles.resolve(step.role)
        assert victim is not None
        self._steps[index] = replace(step, hit=victim)
        try:
            return step.inject(self._chain, victim)
        except (Excused, HostDown) as error:
            self._steps[index] = replace(step, hit=victim, skipped=str(error))
            return None


def _sleep_until(monotonic_time: float) -> None:
    time.sleep(max(0.0, monotonic_time - time.monotonic()))
