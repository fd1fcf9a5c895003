"""The loss of hosts, groups or edge components: each host keeps its own share of them down with `KeepDown`.

Ray, its agent and SSH keep running, so that the host can end the fault itself, and may also run the test or the head.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from flashblocks.actors.component.processes import identify_process
from flashblocks.chaos.faults.holds import Effects, Hold, read_effects
from flashblocks.chaos.faults.on_hosts import HostFault, host_faults_skip_reason
from flashblocks.chaos.faults.process import DOWN, HANG, Fault, KeepDown, Victim, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillTarget

OFF_PREFIX = "off "


class PowerOff(HostFault):
    """Silence every process of these instances for `hold_s`, and then kill it, so that Ray starts another."""

    kind = DOWN

    def __init__(
        self, target: DrillTarget, instances: Collection[str], hold_s: float, seconds: float | None = None
    ) -> None:
        arguments: dict[str, dict[str, Any]] = {}
        for instance, host in target.hosts_of(instances).items():
            arguments.setdefault(host, {"instances": []})["instances"].append(instance)
        super().__init__(target, DOWN, arguments, seconds)
        self.victims = _processes_of(target, instances)
        self.hold_s = hold_s
        self._hold = Hold(target, HANG)

    async def inject(self) -> None:
        """Silence the victims. Other injectors learn of it from the hold, and the end of a hang resumes none."""
        names = [name for each in self.victims for name in (OFF_PREFIX + each.group, identify_process(each.pid))]
        with self._hold.take(dict.fromkeys(names, 1), _leave_to_hosts):
            pass
        await super().inject()

    async def lift(self) -> None:
        """Have the victims restarted."""
        try:
            await super().lift()
        finally:
            self._hold.run()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until every victim has restarted and its group is in sync."""
        return await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)

    def abandon(self) -> None:
        """Have the victims restarted."""
        try:
            super().abandon()
        finally:
            self._hold.run()


def keep_instances_down(target: DrillTarget, instances: Collection[str]) -> KeepDown:
    """Return the fault that a holder applies. It needs only the right to signal the victims."""
    return KeepDown(target, _processes_of(target, instances), 0.0, is_silent=True)


def lose_groups(target: DrillTarget, groups: Sequence[str], hold_s: float) -> Fault:
    """Return a drill's loss of groups. Hosts that accept only signals get those from this process."""
    if host_faults_skip_reason(target):
        return KeepDown(target, _processes_of(target, groups), hold_s, is_silent=True)
    return PowerOff(target, groups, hold_s)


def powered_off(target: DrillTarget) -> set[str]:
    """Return the instances that any process on this machine has powered off."""
    return {name.removeprefix(OFF_PREFIX) for name in read_effects(target, HANG) if name.startswith(OFF_PREFIX)}


def _processes_of(target: DrillTarget, instances: Collection[str]) -> list[Victim]:
    entries = (each for each in target.endpoints().components() if each.instance in instances)
    return [Victim(each.instance, each.component, each.process.pid) for each in entries]


def _leave_to_hosts(remaining: Effects) -> None:
    """Restore nothing: the hosts kill the victims."""
