"""Faults of a simulated host that leave its processes running, or restart them on a changed disk: disks and clocks."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.fault_budget import FaultBudget
from flashblocks.chaos.simulation.kernel import Killed
from flashblocks.chaos.simulation.network import ComponentSlot, Network
from flashblocks.chaos.simulation.schedule import FaultPlan

DURABLE_FILES: Final = (
    *("raft/log-*.segment", "raft/vote", "raft/members", "raft/synced", "raft/snapshot"),
    *("chain/blocks-*.log", "chain/SYNCED", "outbox/outbox.log", "outbox/outbox.synced"),
    *("sealed/*/outbox.log", "lineage.json"),
)
SYNC_S_MAX: Final = 0.4
CLOCK_STEPS_S: Final = (4.0, 9.0, 30.0, 300.0, 86_400.0)
DRIFT_STEP_S: Final = 0.05
DRIFT_RATE_MAX: Final = 4.0
"""Seconds gained or lost in each second. A run of seconds then covers what a bad clock does in days."""

Undo = Callable[[], None]


class HostFaults:
    """Injects the faults of disks and clocks. It never harms more journals or clocks than the quorum can lose."""

    def __init__(self, network: Network, budget: FaultBudget, skews: dict[str, list[float]]) -> None:
        self._network = network
        self._clock = network.clock
        self._budget = budget
        self._skews = skews
        self.kinds: dict[str, Callable[[FaultPlan, str], Undo]] = {
            faults.POWER_LOSS: self._lose_power_of_groups,
            faults.POWER_LOSS_IN_SYNC: self._lose_power_in_sync,
            faults.EDGE_POWER_LOSS: self._lose_power_of_edge,
            faults.BAD_SECTOR: self._damage_sector,
            faults.FULL_DISK: partial(self._set_on_disks, "is_full", lambda draw: True),
            faults.FAILED_SYNC: partial(self._set_on_disks, "fails_to_sync", lambda draw: True),
            faults.SLOW_DISK: partial(self._set_on_disks, "sync_s", lambda draw: SYNC_S_MAX * draw),
            faults.CLOCK: self._jump_clock,
            faults.WRONG_CLOCK: self._make_clock_wrong,
            faults.CLOCK_DRIFT: self._make_clock_wrong,
        }

    def _slots_of(self, groups: Sequence[str]) -> list[ComponentSlot]:
        return [self._network.slots[f"{group}/{component}"] for group in groups for component in faults.COMPONENTS]

    def _disks_of(self, plan: FaultPlan, group: str) -> list[DataDirectory]:
        slots = (self._network.slots[name] for name in plan.slot_names(group))
        return [slot.disk for slot in slots if slot.disk is not None]

    # Power

    def _lose_power_of_groups(self, plan: FaultPlan, group: str) -> Undo:
        return self._lose_power(self._slots_of(list(self._skews) if plan.is_total_power_loss else [group]))

    def _lose_power_of_edge(self, plan: FaultPlan, group: str) -> Undo:
        return self._lose_power([self._network.slots[name] for name in faults.EDGE_COMPONENTS])

    def _lose_power(self, slots: Sequence[ComponentSlot]) -> Undo:
        for slot in slots:
            slot.kill()
        for slot in slots:
            if slot.disk is not None:
                slot.disk.lose_power(partial(self._chance, self._clock.random.choice((0.0, 0.5, 0.9))))
        return partial(_start, slots)

    def _chance(self, share: float) -> bool:
        return self._clock.draw() < share

    def _lose_power_in_sync(self, plan: FaultPlan, group: str) -> Undo:
        """Cut the group's power once its Raft thread has written something, and has begun to sync it."""
        slots = self._slots_of([group])
        conductor = self._network.slots[f"{group}/conductor"]

        def interrupt() -> None:
            if asyncio.current_task() is None:
                conductor.disk.before_sync = None
                conductor.pause()
                self._clock.after(0.0, None, self._lose_power, slots)
                raise Killed

        def undo() -> None:
            conductor.disk.before_sync = None
            _start(slots)

        conductor.disk.before_sync = interrupt
        return undo

    # Disks

    def _damage_sector(self, plan: FaultPlan, group: str) -> Undo:
        (slot,) = (self._network.slots[name] for name in plan.slot_names(group))
        was_running = slot.process is not None  # otherwise a power loss may have taken the sync mark
        slot.kill()
        paths = [path for pattern in DURABLE_FILES for path in sorted(slot.disk.path.glob(pattern))]
        if was_running and paths and (plan.component != "conductor" or self._budget.allows(lost_journal=group)):
            slot.disk.damage_sector(self._clock.random.choice(paths), self._clock.random)
        return slot.start

    def _set_on_disks(self, name: str, value: Callable[[float], float], plan: FaultPlan, group: str) -> Undo:
        disks = self._disks_of(plan, group)
        for disk in disks:
            setattr(disk, name, value(plan.draw))

        def undo() -> None:
            for disk in disks:
                setattr(disk, name, 0)

        return undo

    # Clocks

    def _jump_clock(self, plan: FaultPlan, group: str) -> Undo:
        jump_s = faults.CLOCK_JUMP_S_MAX * (2 * plan.draw - 1)
        self._shift(group, jump_s)
        return partial(self._shift, group, -jump_s)

    def _shift(self, group: str, seconds: float) -> None:
        self._skews[group][0] += seconds

    def _make_clock_wrong(self, plan: FaultPlan, group: str) -> Undo:
        step_s, rate = clock_error(plan)
        if not self._budget.allows(wrong_clock=group):
            return lambda: None
        self._budget.wrong_clocks[group] += 1
        error_s: float | None = 0.0

        def shift(seconds: float) -> None:
            nonlocal error_s
            if error_s is not None:
                error_s += seconds
                self._shift(group, seconds)
                self._clock.after(DRIFT_STEP_S, None, shift, rate * DRIFT_STEP_S)

        def undo() -> None:
            nonlocal error_s
            self._shift(group, -(error_s or 0.0))
            error_s = None
            self._budget.wrong_clocks[group] -= 1

        shift(step_s)
        return undo


def clock_error(plan: FaultPlan) -> tuple[float, float]:
    """Return the seconds that a wrong or drifting clock gains at once, and those that it gains in each second."""
    if plan.kind == faults.CLOCK_DRIFT:  # a clock that loses more than a second in each second would run backwards
        return 0.0, (DRIFT_RATE_MAX + 1) * plan.draw - 1
    steps_s = [sign * step_s for sign in (1, -1) for step_s in CLOCK_STEPS_S]
    return steps_s[int(plan.draw * len(steps_s))], 0.0


def _start(slots: Sequence[ComponentSlot]) -> None:
    for slot in slots:
        slot.start()
