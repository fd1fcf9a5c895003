"""An outage of the quorum, in which the operator follows the runbook "Run without a quorum".

Every safety rule stays in force. So the faults that may accompany an override are those with which the runbook promises
that the quorum commits its blocks: the standalone conductor survives, and no quorum forms without it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from itertools import permutations
from typing import Any, Final

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.host_faults import Undo, clock_error
from flashblocks.chaos.simulation.network import ComponentSlot, Network
from flashblocks.chaos.simulation.operations import RETRY_S, Operator, wait_while
from flashblocks.chaos.simulation.schedule import FaultPlan

NETWORK_OUTAGE_SHARE: Final = 0.5
OVERRIDE_ATTEMPTS_MAX: Final = 20
EXCLUDED_KINDS: Final = (
    *(faults.MAJORITY, faults.KILL_ALL, faults.BOUNCE_VOTERS, faults.POISON, faults.OVERRIDE),
    *(faults.DEMOTE, faults.REMOVE, faults.REPLACE_GROUP, faults.GROW, faults.COMPETING_CHANGES),
)
"""The kinds that may kill any conductor, need a quorum, or change what a quorum is."""
KILLING_KINDS: Final = (
    *(faults.CRASH, faults.STAGE, faults.POWER_LOSS, faults.POWER_LOSS_IN_SYNC),
    *(faults.LOSE_JOURNAL, faults.REPLACE_DISK, faults.BAD_SECTOR, faults.FAILED_SYNC),
)
SILENCING_KINDS: Final = (faults.HANG, faults.BLOCKED_LOOP, faults.FULL_DISK)
NETWORK_KINDS: Final = (faults.PARTITION, faults.DEAF, faults.MUTE, faults.BRIDGE, faults.LOSSY_NETWORK)
CLOCK_KINDS: Final = (faults.WRONG_CLOCK, faults.CLOCK_DRIFT)


class OverrideRunbook:
    """Runs one override at a time, and decides which other faults may accompany it."""

    def __init__(
        self,
        network: Network,
        groups: list[str],
        operator: Operator,
        in_progress: Iterable[FaultPlan],
        cut: Callable[[list[tuple[str, str]]], Undo],
    ) -> None:
        self._network = network
        self._groups = groups
        self._operator = operator
        self._in_progress = in_progress
        self._cut = cut
        self._standalone = ""
        self._is_quorum_returning = False
        self._newest = (0, 0, -1)  # the highest position that any conductor has had

    @property
    def is_running(self) -> bool:
        """Whether an outage has begun, and the operator has yet to end its override."""
        return bool(self._standalone)

    def watch(self, conductor: Any) -> None:
        """Follow what a new conductor process commits."""

        def record(*_: object) -> None:
            self._newest = max(self._newest, _position(conductor))

        conductor.raft.observe(record, record)

    def allows(self, plan: FaultPlan) -> bool:
        """Return whether a fault, which may be an override itself, can begin now."""
        if self.is_running:
            is_in_the_way = self._is_quorum_returning and _isolates(plan, self._standalone)
            return not is_in_the_way and not _voids_the_guarantee(plan, self._standalone)
        if plan.kind != faults.OVERRIDE:
            return True
        is_intact = self._slot(plan.group).component is not None and plan.group not in self._operator.budget.rejoining()
        return is_intact and not any(_voids_the_guarantee(each, plan.group) for each in self._in_progress)

    def prolongs(self, plan: FaultPlan) -> bool:
        """Return whether a fault must last longer. A quorum has to take over although one clock in three is wrong."""
        return self.is_running and plan.kind in CLOCK_KINDS and (len(self._groups) - 1) // 2 > 0

    def needs_paused(self, group: str) -> bool:
        """Return whether resuming this group now could outvote the override."""
        return self.is_running and group != self._standalone

    def begin(self, plan: FaultPlan) -> Coroutine[Any, Any, None]:
        """Kill the other conductors or cut all links between groups, and return the operator's response."""
        self._standalone = plan.group
        others = [group for group in self._groups if group != plan.group]
        is_network_outage = plan.draw >= 1 - NETWORK_OUTAGE_SHARE
        # The runbook prefers the old leader, so another group is chosen only if that one is dead.
        dead = [group for group in others if not is_network_outage or group == self._operator.leader()]
        reconnect = self._cut(list(permutations(self._groups, 2)) if is_network_outage else [])
        for slot in map(self._slot, dead):
            slot.is_kept_down = True
            slot.kill()

        def end_outage() -> None:
            reconnect()
            for slot in map(self._slot, dead):
                slot.is_kept_down = False
                slot.start()

        return self._respond(plan, [group for group in others if group not in dead], end_outage)

    async def _respond(self, plan: FaultPlan, to_pause: list[str], end_outage: Undo) -> None:
        operator = self._operator
        conductor = self._slot(plan.group).component
        await asyncio.gather(*(operator.call(group, "conductor_pause") for group in to_pause))
        for _ in range(OVERRIDE_ATTEMPTS_MAX):
            await asyncio.sleep(RETRY_S)
            if _position(conductor) < self._newest:  # it would replace published flashblocks
                break
            await operator.call(plan.group, "conductor_overrideLeader", True)
            if conductor.state_selector.override_active:
                await asyncio.sleep(plan.lasts_s)
                break
        self._is_quorum_returning = True
        await wait_while(lambda: any(_isolates(each, plan.group) for each in self._in_progress))
        self._network.clock.after(0.0, None, end_outage)
        await wait_while(lambda: conductor.state_selector.standalone is not None)
        await asyncio.gather(*(operator.call_until_done(group, "conductor_resume") for group in to_pause))
        await operator.call_until_done(plan.group, "conductor_overrideLeader", False)
        self._standalone = ""
        self._is_quorum_returning = False

    def _slot(self, group: str) -> ComponentSlot:
        return self._network.slots[f"{group}/conductor"]


def _position(conductor: Conductor) -> tuple[int, int, int]:
    state = conductor.raft.replicated_state
    return state.epoch, state.head_number, -1 if state.open_block is None else state.open_block.last_index


def _hits_conductor(plan: FaultPlan, group: str) -> bool:
    return plan.group == group and plan.component in ("", "conductor", faults.GROUP)


def _voids_the_guarantee(plan: FaultPlan, standalone: str) -> bool:
    if plan.kind in CLOCK_KINDS:  # with no clock to compare with, it would build blocks that the chain must wait for
        return plan.group == standalone and max(clock_error(plan)) > 0
    is_killed = plan.is_total_power_loss or (plan.kind in KILLING_KINDS and _hits_conductor(plan, standalone))
    return is_killed or plan.kind in EXCLUDED_KINDS


def _isolates(plan: FaultPlan, standalone: str) -> bool:
    return plan.kind in NETWORK_KINDS or (plan.kind in SILENCING_KINDS and _hits_conductor(plan, standalone))
