"""Faults that temporarily change a parameter in all processes of a group: wall clock offset or disk latency."""

from collections.abc import Sequence
from pathlib import Path

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.component.fault_points import CLOCK, SLOW_DISK
from flashblocks.chaos.faults.fault_points import fault_point_file
from flashblocks.chaos.faults.holds import Effects, Hold
from flashblocks.chaos.faults.process import ACTORS, HANG_S, Fault, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillTarget
from flashblocks.wire.durable import write_file


def clock_jump(target: DrillTarget, groups: Sequence[Group], offset_s: float) -> ParameterFault:
    """Return a fault that offsets `time.time` in every actor of `groups`. Monotonic clocks are unaffected."""
    return ParameterFault(target, groups, f"clock {offset_s:+.0f} s", CLOCK, offset_s)


def slow_disk(target: DrillTarget, groups: Sequence[Group], delay_s: float) -> ParameterFault:
    """Return a fault that adds `delay_s` to every journal and chain store sync in `groups`."""
    return ParameterFault(target, groups, f"slow disk +{delay_s * 1000:.0f} ms", SLOW_DISK, delay_s)


class ParameterFault(Fault):
    """Set one fault parameter in all actors of some groups for `hold_s`. The values of overlapping faults add up."""

    def __init__(self, target: DrillTarget, groups: Sequence[Group], kind: str, parameter: str, value: float) -> None:
        self.kind = kind
        self.hold_s = HANG_S
        self.victims = select_victims(groups, ACTORS)
        self._target = target
        self._parameter = parameter
        self._value = value
        self._clear = Hold(target, "parameters")

    async def inject(self) -> None:
        """Set the parameter. Raises DrillError if a process was started without fault points."""
        files = [str(fault_point_file(self._target, victim, self._parameter)) for victim in self.victims]
        with self._clear.take(dict.fromkeys(files, self._value), _write_parameters, files) as values:
            _write_parameters(values, files)

    def abandon(self) -> None:
        """Clear the parameter."""
        self._clear.run()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until all affected groups are in sync."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)


def _write_parameters(values: Effects, files: list[str]) -> None:
    for file in files:
        if file in values:
            write_file(Path(file), str(values[file]).encode(), durable=False)
        else:
            Path(file).unlink(missing_ok=True)
