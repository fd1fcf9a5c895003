"""The page's buttons: one fault at once on whom one likes, undone by itself; in the words of `flashblocks drill`."""

from __future__ import annotations

import asyncio
import itertools
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.chaos import network
from flashblocks.chaos.faults import (
    HANG,
    HANG_S,
    KILL,
    TRANSFER,
    Fault,
    LeadershipTransfer,
    SignalFault,
    Victim,
    send_signal,
)
from flashblocks.chaos.operator_faults import transfer_leadership
from flashblocks.chaos.target import ClusterClient, DrillError
from flashblocks.cli.snapshot import components
from flashblocks.page.events import FaultEvent

RESTART, CUT = "restart", "partition"
DEEDS_AT_ONCE_MAX = 16
LEADER_S_MAX = 10.0
LEADER = "leader"

TOLD = {
    KILL: "SIGKILL; Ray starts it again and it must catch up",
    HANG: f"SIGSTOP, SIGCONT {HANG_S:.0f} s later; the woken one must publish nothing",
    RESTART: "SIGTERM, as an operator ends it; Ray starts it again",
    CUT: f"the group hears nobody and is heard by nobody for {HANG_S:.0f} s",
    TRANSFER: "hand the lead over as an operator does (conductor_transferLeader)",
}
OF_GROUPS = (CUT, TRANSFER)
"""What is done to a whole group; the rest to one component or to all of a group."""


class Restart(Fault):
    """SIGTERM."""

    kind = RESTART

    def __init__(self, victims: Sequence[Victim]) -> None:
        self.victims = list(victims)

    async def inject(self) -> None:
        """Signal every victim; raises DrillError when one is not there."""
        for victim in self.victims:
            send_signal(victim.pid, signal.SIGTERM)


class HandTo(Fault):
    """The lead is handed to a group of one's choice."""

    kind = TRANSFER

    def __init__(self, target: ClusterClient, leader: dict[str, Any], chosen: dict[str, Any]) -> None:
        self.victims = []
        self._target, self._leader, self._chosen = target, leader, chosen

    async def inject(self) -> None:
        """conductor_transferLeaderToServer; raises DrillError."""
        await transfer_leadership(self._target, self._leader, self._chosen)


class Hands:
    """Does what is pressed, and undoes it in time, also when the page's process ends before."""

    def __init__(self, target: ClusterClient, tell: Callable[[FaultEvent], None]) -> None:
        self._target, self._tell = target, tell
        self._tasks = Tasks()
        self._numbers = itertools.count(1)
        self._under_way: set[Fault] = set()

    def offered(self) -> list[dict[str, Any]]:
        """Every button: its word, what it does, and why it cannot be pressed here, if so."""
        missing = {CUT: network.partition_skip_reason(self._target)}
        return [
            {"kind": kind, "text": text, "of_groups": kind in OF_GROUPS, "missing": missing.get(kind)}
            for kind, text in TOLD.items()
        ]

    async def press(self, kind: str, who: str) -> None:
        """Do it to ``sequencer-1/conductor``, to the group ``sequencer-1``, or to the ``leader`` of this moment.

        Returns when it is done; raises DrillError when it cannot be.
        """
        if len(self._under_way) >= DEEDS_AT_ONCE_MAX:
            raise DrillError("enough is broken; wait until something of it is well again")
        fault = await self._fault(kind, who)
        self._under_way.add(fault)
        try:
            await fault.prepare()
            at = time.time()
            await fault.inject()
        except BaseException:
            self._under_way.discard(fault)
            fault.abandon()
            raise
        hurt = tuple(f"{victim.group}/{victim.actor}" for victim in fault.victims)
        self._tell(
            FaultEvent(at, next(self._numbers), f"{kind} {who}", hurt, at + fault.hold_s if fault.hold_s else 0.0)
        )
        self._tasks.spawn(self._lift(fault))

    async def close(self) -> None:
        """Undo whatever is still to be undone."""
        await self._tasks.close()
        for fault in self._under_way:
            fault.abandon()

    async def _lift(self, fault: Fault) -> None:
        await asyncio.sleep(fault.hold_s)
        await fault.lift()
        self._under_way.discard(fault)

    async def _fault(self, kind: str, who: str) -> Fault:
        if kind not in TOLD:
            raise DrillError(f"{kind}: choose from {', '.join(TOLD)}")
        name, _, component = who.partition("/")
        if name == LEADER:
            name = (await self._target.wait_for_leader(LEADER_S_MAX))[0]["name"]
        if kind in OF_GROUPS:
            return await self._fault_of_group(kind, name)
        victims = [
            Victim(instance, each, int(entry["pid"] or 0))
            for instance, each, entry, _ in components(self._target.endpoints())
            if instance == name and component in ("", each)
        ]
        if not victims or not all(victim.pid for victim in victims):
            raise DrillError(f"{who}: nothing of that name runs")
        return Restart(victims) if kind == RESTART else SignalFault(self._target, kind, victims)

    async def _fault_of_group(self, kind: str, name: str) -> Fault:
        chosen = next((group for group in self._target.groups() if group["name"] == name), None)
        if chosen is None:
            raise DrillError(f"{name}: no such group")
        if kind == CUT:
            missing = network.partition_skip_reason(self._target)
            if missing is not None:
                raise DrillError(missing)
            return network.NetworkPartition(
                self._target, [chosen], [one for one in self._target.groups() if one["name"] != name]
            )
        leader, _ = await self._target.wait_for_leader(LEADER_S_MAX)
        return (
            LeadershipTransfer(self._target, leader) if leader["name"] == name else HandTo(self._target, leader, chosen)
        )
