"""Fault injection for the page's buttons. Faults are named as in `flashblocks drill` and lifted automatically."""

import asyncio
import contextlib
import itertools
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.cluster.ray_actor import mark_planned_stop
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.hosts.remote_signals import is_remote_pid
from flashblocks.actors.hosts.signalling import has_ended, send_signal
from flashblocks.chaos.fault_span import FaultSpan
from flashblocks.chaos.faults import network
from flashblocks.chaos.faults.process import (
    HANG,
    HANG_S,
    KILL,
    TRANSFER,
    Fault,
    LeadershipTransfer,
    SignalFault,
    Victim,
)
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.page.events import FaultEvent

RESTART = "restart"
PARTITION = "partition"
ACTIVE_FAULTS_MAX = 16
LEADER_WAIT_S_MAX = 10.0
RESTART_WAIT_S_MAX = 30.0
RESTART_POLL_S = 0.25
LEADER = "leader"

FAULT_DESCRIPTIONS = {
    KILL: "SIGKILL; Ray restarts the process, which must catch up",
    HANG: f"SIGSTOP, then SIGCONT after {HANG_S:.0f} s; a deposed leader must not publish when it resumes",
    RESTART: "SIGTERM for a graceful shutdown; Ray restarts the process",
    PARTITION: f"block all network traffic between this group and the others for {HANG_S:.0f} s",
    TRANSFER: "graceful leadership transfer (conductor_transferLeader)",
}
FAULT_REPORTS = {
    KILL: "Killed {}.",
    HANG: f"Suspended {{}} for {HANG_S:.0f} s.",
    RESTART: "Restarted {}.",
    PARTITION: f"Partitioned {{}} from the other groups for {HANG_S:.0f} s.",
    TRANSFER: "Requested a leadership transfer.",
}
GROUP_FAULTS = (PARTITION, TRANSFER)
"""Faults that apply only to a whole group. The others apply to one component or to every component of a group."""


class Restart(Fault):
    """Restarts components gracefully by sending SIGTERM."""

    kind = RESTART

    def __init__(self, target: DrillTarget, victims: Sequence[Victim]) -> None:
        self._target = target
        self.victims = list(victims)

    async def inject(self) -> None:
        """Send SIGTERM to every victim; raise DrillError if a process does not exist."""
        for victim in self.victims:
            send_signal(self._target.pid_dir, victim.pid, signal.SIGTERM)


class FaultInjector:
    """Injects the faults requested from the page, and lifts them after their duration or at shutdown."""

    def __init__(
        self, target: DrillTarget, publish: Callable[[FaultEvent], None], clock: Callable[[], float] = time.time
    ) -> None:
        self._target = target
        self._publish = publish
        self._clock = clock
        self._tasks = Tasks()
        self._numbers = itertools.count(1)
        self._active: set[Fault] = set()
        self._requests: set[tuple[str, str]] = set()  # the kind and selector of each fault that is in progress

    def available_faults(self) -> list[dict[str, Any]]:
        """Return each fault's kind and description, and the reason if it is unavailable on this cluster."""
        missing = {PARTITION: network.partition_skip_reason(self._target)}
        return [
            {"kind": kind, "text": text, "of_groups": kind in GROUP_FAULTS, "missing": missing.get(kind)}
            for kind, text in FAULT_DESCRIPTIONS.items()
        ]

    async def inject(self, kind: str, selector: str, shown_leader: str = "") -> None:
        """Inject a fault, and return once it is in effect.

        Args:
            kind: A key of `FAULT_DESCRIPTIONS`.
            selector: A component (``sequencer-1/conductor``), a group (``sequencer-1``), or ``leader``.
            shown_leader: The leader that the user saw, if the fault depends on it.

        Raises:
            DrillError: If the fault cannot be injected, the same one is in progress, or the leader has changed.
        """
        request = (kind, selector)
        if request in self._requests:
            raise DrillError("not repeated: the same fault was still in progress; try again when it has ended")
        if len(self._requests) >= ACTIVE_FAULTS_MAX:
            raise DrillError("too many active faults; wait until one is lifted")
        self._requests.add(request)
        try:
            await self._inject(kind, selector, shown_leader)
        except BaseException:
            self._requests.discard(request)
            raise

    async def close(self) -> None:
        """Lift all faults that are still active."""
        await self._tasks.close()
        for fault in self._active:
            fault.abandon()

    async def _inject(self, kind: str, selector: str, shown_leader: str) -> None:
        if kind not in FAULT_DESCRIPTIONS:
            raise DrillError(f"{kind}: choose from {', '.join(FAULT_DESCRIPTIONS)}")
        name, _, component = selector.partition("/")
        if name == LEADER or (kind == TRANSFER and shown_leader):
            leader, _ = await self._target.wait_for_leader(LEADER_WAIT_S_MAX)
            if shown_leader not in ("", leader.name):
                raise DrillError(f"not injected: {leader.name} had already replaced {shown_leader} as the leader")
            name = leader.name if name == LEADER else name
        fault = await self._create_fault(kind, name, component)
        self._active.add(fault)
        span = FaultSpan(self._target, fault)
        try:
            await fault.prepare()
            at = self._clock()
            await span.inject()
        except BaseException:
            self._active.discard(fault)
            fault.abandon()
            raise
        hurt = tuple(f"{victim.group}/{victim.actor}" for victim in fault.victims)
        text = FAULT_REPORTS[kind].format(_full_name(name, component))
        self._publish(FaultEvent(at, next(self._numbers), text, hurt, at + fault.hold_s if fault.hold_s else 0.0))
        if lifting := self._tasks.spawn(self._lift_after_hold(fault)):
            span.report_after(lifting)
            self._tasks.spawn(self._end_request((kind, selector), fault, lifting))

    async def _end_request(self, request: tuple[str, str], fault: Fault, lifting: asyncio.Task[None]) -> None:
        """Accept the same request again once the fault is lifted, and its effect is over."""
        await asyncio.wait([lifting])
        with contextlib.suppress(DrillError, TimeoutError):
            if fault.kind == TRANSFER:
                await self._target.wait_for_established_leader(LEADER_WAIT_S_MAX)
            elif fault.kind in (KILL, RESTART):
                await asyncio.wait_for(self._wait_until_replaced(fault.victims), RESTART_WAIT_S_MAX)
        self._requests.discard(request)

    async def _wait_until_replaced(self, victims: Sequence[Victim]) -> None:
        """Wait until every victim has a new process that responds."""
        old_pids = {(victim.group, victim.actor): victim.pid for victim in victims}
        while old_pids:
            await asyncio.sleep(RESTART_POLL_S)
            for entry in self._target.endpoints().components():
                key = (entry.instance, entry.component)
                is_new = key in old_pids and entry.process.pid not in (0, old_pids[key])
                if is_new and await self._target.component_status(entry) is not None:
                    del old_pids[key]

    async def _lift_after_hold(self, fault: Fault) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(fault.hold_s):
                while not fault.has_ended():  # noqa: ASYNC110 – there is no notification
                    await asyncio.sleep(RESTART_POLL_S)
        await fault.lift()
        self._active.discard(fault)

    async def _create_fault(self, kind: str, name: str, component: str) -> Fault:
        if kind in GROUP_FAULTS:
            return await self._create_group_fault(kind, name)
        victims = [
            Victim(instance, each, process.pid)
            for instance, each, process in self._target.endpoints().components()
            if instance == name and component in ("", each)
        ]
        if not victims or any(has_ended(self._target.pid_dir, victim.pid) for victim in victims):
            raise DrillError(f"{_full_name(name, component)}: no running component with that name")
        if any(is_remote_pid(victim.pid) for victim in victims):
            raise DrillError(f"{name} runs on another host, where the page cannot signal it; run a drill on the head")
        if kind == RESTART:
            for victim in victims:
                mark_planned_stop(self._target.pid_dir / f"{victim.group}.{victim.actor}", victim.pid)
        return Restart(self._target, victims) if kind == RESTART else SignalFault(self._target, kind, victims)

    async def _create_group_fault(self, kind: str, name: str) -> Fault:
        chosen = next((group for group in self._target.groups() if group.name == name), None)
        if chosen is None:
            raise DrillError(f"{name}: no such group")
        if kind == PARTITION:
            missing = network.partition_skip_reason(self._target)
            if missing is not None:
                raise DrillError(missing)
            return network.NetworkPartition(self._target, [name])
        leader, _ = await self._target.wait_for_leader(LEADER_WAIT_S_MAX)
        return LeadershipTransfer(self._target, leader, None if leader.name == name else name)


def _full_name(instance: str, component: str) -> str:
    return f"{instance}/{component}" if component else instance
