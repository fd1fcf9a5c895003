"""Faults triggered at a process's built-in fault points: a crash, a blocked event loop, diverging builder state."""

import asyncio
from pathlib import Path

import psutil

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.component.fault_points import (
    BLOCK_LOOP,
    DIVERGES,
    FAULT_POINTS,
    FAULT_POINTS_VARIABLE,
    HOST_DIRECTORY,
    LOOP_BLOCKED,
    marker_file,
)
from flashblocks.actors.component.processes import wait_for_exit
from flashblocks.chaos.faults.holds import Hold, hold_files
from flashblocks.chaos.faults.on_hosts import host_faults_skip_reason
from flashblocks.chaos.faults.process import HANG_S, Fault, Victim, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

TRIGGER_S_MAX = 20.0
TRIGGER_POLL_S = 0.005


class CrashAtFaultPoint(Fault):
    """Crash a process when it next reaches a fault point. The fault is timed from the crash."""

    def __init__(self, target: DrillTarget, victim: Victim, fault_point: str) -> None:
        self.kind = fault_point
        self.victims = [victim]
        self._target = target
        self._disarm = Hold(target, "fault-points")

    async def prepare(self) -> None:
        """Arm the fault point and wait for the process to reach it. Raises DrillError if it never does."""
        (victim,) = self.victims
        marker = self._marker(victim)
        with hold_files(self._disarm, *self._files(marker)):
            marker.touch()
        try:
            async with asyncio.timeout(TRIGGER_S_MAX):
                await self._wait_until_reached(victim, marker)
        except TimeoutError:
            raise DrillError(f"{victim.group}/{victim.actor} did not reach the fault point {self.kind}") from None

    async def _wait_until_reached(self, victim: Victim, armed: Path) -> None:
        await wait_for_exit(victim.pid)

    def _files(self, armed: Path) -> list[Path]:
        return [armed]

    def _marker(self, victim: Victim) -> Path:
        return fault_point_file(self._target, victim, self.kind)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the process has restarted and its group is in sync."""
        return await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)

    def abandon(self) -> None:
        """Disarm the fault point, and let an event loop that it has blocked continue."""
        self._disarm.run()


class BlockedEventLoop(CrashAtFaultPoint):
    """Block a conductor's event loop instead of crashing it. Unlike after SIGSTOP, its Raft thread sends heartbeats."""

    hold_s = HANG_S

    def __init__(self, target: DrillTarget, group: Group) -> None:
        super().__init__(target, select_victims([group], ["conductor"])[0], BLOCK_LOOP)

    async def _wait_until_reached(self, victim: Victim, armed: Path) -> None:
        _, blocked = self._files(armed)
        while not await asyncio.to_thread(blocked.exists):  # noqa: ASYNC110 – there is no notification
            await asyncio.sleep(TRIGGER_POLL_S)

    def _files(self, armed: Path) -> list[Path]:
        return [armed, armed.with_suffix(f".{LOOP_BLOCKED}")]

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the group is in sync."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)


class BuilderDivergence(Fault):
    """Corrupt a builder's state for `hold_s`. Flashblocks built on that state must never be published."""

    kind = "diverges"

    def __init__(self, target: DrillTarget, group: Group) -> None:
        self.victims = select_victims([group], ["builder"])
        self.hold_s = HANG_S
        self._target = target
        self._disarm = Hold(target, "fault-points")

    async def inject(self) -> None:
        """Start the divergence. Raises DrillError if the builder has no fault points."""
        marker = fault_point_file(self._target, self.victims[0], DIVERGES)
        with hold_files(self._disarm, marker):
            marker.touch()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the group is in sync."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Disarm the fault point, so that the builder uses the correct state again."""
        self._disarm.run()


def crash_at(target: DrillTarget, group: Group, fault_point: str) -> CrashAtFaultPoint:
    """Return a fault that crashes the actor owning `fault_point` in `group`, an entry of endpoints.json."""
    (victim,) = select_victims([group], [FAULT_POINTS[fault_point]])
    return CrashAtFaultPoint(target, victim, fault_point)


def fault_point_file(target: DrillTarget, victim: Victim, point: str) -> Path:
    """Return the file that controls a fault point of a process. Raises DrillError if the process has none."""
    if target.endpoints().allows_faults and not _is_external_binary(victim.pid):
        return marker_file(target.endpoints_path.with_name(HOST_DIRECTORY), victim.pid, point)
    if (directory := fault_point_directory(victim.pid)) is None:
        raise DrillError(f"{victim.group}/{victim.actor} has no fault points")
    return marker_file(directory, victim.pid, point)


def fault_point_directory(pid: int) -> Path | None:
    """Return the directory in which a process's fault points are armed, or None if it was started without one."""
    try:
        return Path(psutil.Process(pid).environ()[FAULT_POINTS_VARIABLE])
    except psutil.Error, KeyError:
        return None


def fault_points_skip_reason(target: DrillTarget, actor: str = "conductor") -> str | None:
    """Return why fault points cannot be armed in this actor of the cluster, or None if they can."""
    if target.endpoints().hosts:
        return host_faults_skip_reason(target)
    if uses_external_binary(target, actor):
        return f"a group runs an external binary as its {actor}, which has no fault points"
    if fault_point_directory(target.groups()[0].actors[actor].pid) is None:
        return (
            "the cluster has no fault points; let the drill start its own cluster, or start one with "
            f"{FAULT_POINTS_VARIABLE}=DIRECTORY"
        )
    return None


def uses_external_binary(target: DrillTarget, actor: str) -> bool:
    """Return whether any group runs an external binary as this actor."""
    return any(_is_external_binary(group.actors[actor].pid) for group in target.groups())


def _is_external_binary(pid: int) -> bool:
    try:
        program = psutil.Process(pid).exe()
    except psutil.Error:
        return False
    return bool(program) and "python" not in program
