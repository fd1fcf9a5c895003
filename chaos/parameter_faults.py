"""What a drill turns on all processes of a group for a while: their wall clock, the speed of their disk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flashblocks.actors.component.fault_points import CLOCK, SLOW_DISK
from flashblocks.chaos.fault_point_faults import fault_point_directory
from flashblocks.chaos.faults import ACTORS, HANG_S, Fault, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import ClusterClient, DrillError


def clock_jump(target: ClusterClient, groups: Sequence[dict[str, Any]], offset_s: float) -> ParameterFault:
    """`time.time` of all actors is so far off; monotonic clocks go on as they do."""
    return ParameterFault(target, groups, f"clock {offset_s:+.0f} s", CLOCK, offset_s)


def slow_disk(target: ClusterClient, groups: Sequence[dict[str, Any]], delay_s: float) -> ParameterFault:
    """Every write of a journal or a chain store takes so much longer."""
    return ParameterFault(target, groups, f"slow disk +{delay_s * 1000:.0f} ms", SLOW_DISK, delay_s)


class ParameterFault(Fault):
    """One dial of all actors of some groups stands at a value for `hold_s`, and then at nothing again."""

    def __init__(
        self, target: ClusterClient, groups: Sequence[dict[str, Any]], kind: str, parameter: str, value: float
    ) -> None:
        self.kind, self.hold_s = kind, HANG_S
        self.victims = select_victims(groups, ACTORS)
        self._target, self._parameter, self._value = target, parameter, value

    async def inject(self) -> None:
        """Turn it; raises DrillError when these processes have none."""
        for victim in self.victims:
            directory = fault_point_directory(victim.pid)
            if directory is None:
                raise DrillError(f"{victim.group}/{victim.actor} has no {self._parameter} that could be turned")
            (directory / f"{victim.pid}.{self._parameter}").write_text(str(self._value))

    def abandon(self) -> None:
        """Turn it back."""
        for victim in self.victims:
            directory = fault_point_directory(victim.pid)
            if directory is not None:
                (directory / f"{victim.pid}.{self._parameter}").unlink(missing_ok=True)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until all are level."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)
