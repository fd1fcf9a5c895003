"""The loss of hosts, groups or edge components: each host keeps its own share of them down.

Ray, its agent and SSH keep running, so that the host can end the fault itself, and may also run the test or the head.
"""

import itertools
from collections.abc import Collection, Sequence

from flashblocks.actors.cluster.net_admin import describe_missing_rights
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.hosts.signalling import note_ended
from flashblocks.chaos.faults.holds import Effects, Hold, read_effects
from flashblocks.chaos.faults.link_rules import LinkRules
from flashblocks.chaos.faults.on_hosts import DelegatedFault, host_faults_skip_reason, own_hosts
from flashblocks.chaos.faults.process import DOWN, HANG, Fault, KeepDown, Victim
from flashblocks.chaos.target import DrillTarget

OFF_PREFIX = "off "


class PowerOff(DelegatedFault):
    """Silence every process of these instances for `hold_s`, and then kill it, so that Ray starts another."""

    def __init__(
        self, target: DrillTarget, instances: Collection[str], hold_s: float, seconds: float | None = None
    ) -> None:
        hosts = set(target.hosts_of(instances).values())
        # A cut of this machine would also hit the checker, which connects to the same ports as the victims.
        hosts_to_cut = list(hosts.difference(own_hosts(hosts)))
        whole = KeepDown(target, _processes_of(target, instances), hold_s, is_silent=True)
        super().__init__(target, whole, DOWN, seconds, hosts_to_cut=hosts_to_cut)
        self._hold = Hold(target, HANG)
        self._silenced_pids: list[int] = []

    async def inject(self) -> None:
        """Silence the victims. Other injectors learn of it from the hold, and the end of a hang resumes none."""
        names = [name for each in self.victims for name in (OFF_PREFIX + each.group, identify_process(each.pid))]
        with self._hold.take(dict.fromkeys(names, 1), _leave_to_hosts):
            pass
        await super().inject()
        self._silenced_pids = [each.pid for each in self.victims]

    async def lift(self) -> None:
        """Have the victims restarted."""
        try:
            await super().lift()
        finally:
            self._release_victims()

    def abandon(self) -> None:
        """Have the victims restarted."""
        try:
            super().abandon()
        finally:
            self._release_victims()

    def _release_victims(self) -> None:
        note_ended(self._silenced_pids)  # so that the next fault waits for their replacements
        self._silenced_pids = []
        self._hold.run()


class SilentHost(KeepDown):
    """One host's part of a `PowerOff`. With the right to cut links, the kernel no longer responds for the victims."""

    def __init__(self, target: DrillTarget, actor_names: Sequence[str], hosts_to_cut: Sequence[str]) -> None:
        instances = {name.partition("/")[0] for name in actor_names}
        super().__init__(target, _processes_of(target, instances), 0.0, is_silent=True)
        (host,) = set(target.hosts_of(instances).values())
        others = {each.instance for each in target.endpoints().components()} - instances
        self._rules = None
        if host in hosts_to_cut and not describe_missing_rights():
            self._rules = LinkRules(target.endpoints_path, host, [*itertools.product(others, instances)], {"loss": 1})

    async def prepare(self) -> None:
        """Prepare the rules."""
        if self._rules is not None:
            await self._rules.prepare()

    async def inject(self) -> None:
        """Stop the victims, and drop the packets that the other instances send them."""
        await super().inject()
        if self._rules is not None:
            await self._rules.inject()

    def abandon(self) -> None:
        """Kill the victims, and remove the rules."""
        try:
            super().abandon()
        finally:
            if self._rules is not None:
                self._rules.abandon()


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
