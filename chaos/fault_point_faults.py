"""Faults inside a process, at the places it has for them: death on the way of a commit, a state that diverges."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.supervisor import wait_for_exit
from flashblocks.actors.component.fault_points import DIVERGES, FAULT_POINTS, FAULT_POINTS_VARIABLE, arm
from flashblocks.chaos.faults import HANG_S, Fault, Victim, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import ClusterClient, DrillError

TRIGGER_S_MAX = 20.0


class CrashAtFaultPoint(Fault):
    """A process dies when it next passes a place; the fault's moment is that death."""

    def __init__(self, target: ClusterClient, victim: Victim, fault_point: str) -> None:
        self.kind, self.victims = fault_point, [victim]
        self._target = target
        self._armed: Path | None = None

    async def prepare(self) -> None:
        """Arm the place and wait for the death; raises DrillError when nothing passes there."""
        (victim,) = self.victims
        directory = fault_point_directory(victim.pid)
        if directory is None:
            raise DrillError(f"{victim.group}/{victim.actor} has no fault points")
        self._armed = arm(directory, victim.pid, self.kind)
        try:
            async with asyncio.timeout(TRIGGER_S_MAX):
                await wait_for_exit(victim.pid)
        except TimeoutError:
            raise DrillError(f"{victim.group}/{victim.actor} did not come to {self.kind}") from None

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until it is back and level."""
        return await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)

    def abandon(self) -> None:
        """Disarm the place."""
        if self._armed is not None:
            self._armed.unlink(missing_ok=True)


class BuilderDivergence(Fault):
    """A builder's state is not the others' for `hold_s`: what it builds must not reach anybody."""

    kind = "diverges"

    def __init__(self, target: ClusterClient, group: dict[str, Any]) -> None:
        self.victims, self.hold_s = select_victims([group], ["builder"]), HANG_S
        self._target = target
        self._armed: Path | None = None

    async def inject(self) -> None:
        """Begin to diverge; raises DrillError when the builder has no fault points."""
        directory = fault_point_directory(self.victims[0].pid)
        if directory is None:
            raise DrillError(f"{self.victims[0].group}/builder has no fault points")
        self._armed = arm(directory, self.victims[0].pid, DIVERGES)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the group is level."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Build on the right state again."""
        if self._armed is not None:
            self._armed.unlink(missing_ok=True)


def crash_at(target: ClusterClient, group: dict[str, Any], fault_point: str) -> CrashAtFaultPoint:
    """The death of the actor that passes this place, in a group of endpoints.json."""
    (victim,) = select_victims([group], [FAULT_POINTS[fault_point]])
    return CrashAtFaultPoint(target, victim, fault_point)


def fault_point_directory(pid: int) -> Path | None:
    """Where the process's fault points are armed; None when it was started without any."""
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return None
    prefix = f"{FAULT_POINTS_VARIABLE}=".encode()
    return next((Path(os.fsdecode(one.removeprefix(prefix))) for one in environment if one.startswith(prefix)), None)


def fault_points_skip_reason(target: ClusterClient, actor: str = "conductor") -> str | None:
    """Why nothing can be armed in these actors of the cluster; None when it can."""
    if uses_external_binary(target, actor):
        return f"a program of somebody else is the {actor} of a group: it has no fault points"
    if fault_point_directory(int(target.groups()[0]["actors"][actor]["pid"] or 0)) is None:
        return f"its processes have no fault points; the drill's own cluster has, or start one with {FAULT_POINTS_VARIABLE}=DIRECTORY"
    return None


def uses_external_binary(target: ClusterClient, actor: str) -> bool:
    """Whether a group has another program than ours in that seat."""
    return any(_is_external_binary(int(group["actors"][actor]["pid"] or 0)) for group in target.groups())


def _is_external_binary(pid: int) -> bool:
    try:
        return "python" not in os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return False
