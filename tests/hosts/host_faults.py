"""Faults of the emulated machines and their switch. Unlike the chaos API's, they also hit Ray, SSH and the kernel."""

import asyncio
import time
from collections.abc import Collection

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.faults.process import ACTORS, KILL, Fault, SignalFault, Victim, select_victims
from flashblocks.chaos.history import ActorRestored, HistoryEvent
from flashblocks.chaos.target import DrillError
from tests.hosts.deployment import HEAD, Deployment
from tests.hosts.machine import Machine

RECOVERY_S_MAX = 240.0
JOIN_S_MAX = 180.0
HOLD_S = 5.0


class HostKilled(Fault):
    """A host loses power for `hold_s`, reboots and rejoins Ray. Its group must recover without help."""

    kind = "host killed"

    def __init__(self, deployment: Deployment, scene: FaultContext, group: Group, hold_s: float = HOLD_S) -> None:
        self.victims = select_victims([group], ACTORS)
        self.hold_s = hold_s
        self._deployment = deployment
        self._target = scene.target
        self._group = group.name
        self._machine = deployment.host_of(self._group)

    async def inject(self) -> None:
        """Power the host off."""
        self._machine.kill()

    async def lift(self) -> None:
        """Boot the host and start Ray on it, as its systemd unit would."""
        await boot_and_join(self._deployment, self._machine)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until every actor of the group is running again and in sync."""
        found: list[HistoryEvent] = []
        for victim in self.victims:  # pids may repeat after a reboot
            pid = await self._target.wait_for_actor(self._group, victim.actor, 0, RECOVERY_S_MAX)
            found.append(ActorRestored(time.time(), run, pid))
        return found

    def abandon(self) -> None:
        """Do nothing: the hosts are removed after the test."""


class ActorsKilled(SignalFault):
    """Actors of a group get SIGKILL on their host, and Ray restarts them."""

    def __init__(self, deployment: Deployment, scene: FaultContext, group: Group, actors: Collection[str]) -> None:
        super().__init__(scene.target, KILL, select_victims([group], list(actors)))
        self._machine = deployment.host_of(group.name)

    def send_signals(self) -> None:
        """Kill the actors from inside the host, because the pids in endpoints.json are host-local."""
        self._machine.run("kill", "-KILL", *(str(victim.pid) for victim in self.victims))


class Partitioned(Fault):
    """A group's host is partitioned from `others` (default: all hosts) for `hold_s`, in one or both directions."""

    def __init__(
        self,
        deployment: Deployment,
        scene: FaultContext,
        group: Group,
        *,
        others: Collection[str] = (),
        drop_inbound: bool = True,
        drop_outbound: bool = True,
        hold_s: float = HOLD_S,
    ) -> None:
        self.kind = (
            "partitioned"
            if drop_inbound and drop_outbound
            else "inbound blocked"
            if drop_inbound
            else "outbound blocked"
        )
        self.victims = select_victims([group], ["conductor"])
        self.hold_s = hold_s
        self._network = deployment.machines.network
        self._target = scene.target
        self._group = group.name
        self._host = deployment.host_of(self._group).name
        self._others = others or [name for name in deployment.machines.network.hosts if name != self._host]
        self._drop_inbound = drop_inbound
        self._drop_outbound = drop_outbound

    async def inject(self) -> None:
        """Partition the host."""
        if self._drop_outbound:
            self._network.cut([self._host], self._others, both=False)
        if self._drop_inbound:
            self._network.cut(self._others, [self._host], both=False)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the group is in sync again."""
        pid = await self._target.wait_for_actor(self._group, "conductor", 0, RECOVERY_S_MAX)
        return [ActorRestored(time.time(), run, pid)]

    def abandon(self) -> None:
        """Heal the network."""
        self._network.heal()


class DegradedNetwork(Fault):
    """The network between two sets of hosts delays and loses frames for `hold_s`."""

    kind = "slow and lossy"

    def __init__(
        self, deployment: Deployment, near: Collection[str], *, delay_s: float, loss: float, hold_s: float
    ) -> None:
        self.victims = [Victim("", "network", 0)]
        self.hold_s = hold_s
        self._network = deployment.machines.network
        self._near = near
        self._delay_s = delay_s
        self._loss = loss

    async def inject(self) -> None:
        """Add the delay and loss."""
        self._network.slow(self._near, delay_s=self._delay_s, loss=self._loss)

    def abandon(self) -> None:
        """Heal the network."""
        self._network.heal()


class HeadKilled(Fault):
    """The Ray head's host loses power for `hold_s`, then reboots."""

    kind = "Ray head killed"

    def __init__(self, deployment: Deployment, hold_s: float) -> None:
        self.victims = [Victim("", "ray", 0)]
        self.hold_s = hold_s
        self._deployment = deployment

    async def inject(self) -> None:
        """Power the host off."""
        self._deployment.machines[HEAD].kill()

    async def lift(self) -> None:
        """Boot the host and start the Ray head on it."""
        await boot_and_join(self._deployment, self._deployment.machines[HEAD])

    def abandon(self) -> None:
        """Do nothing: the hosts are removed after the test."""


class HeadPartitioned(Fault):
    """The Ray head's host is partitioned for `hold_s`, then observed for another `hold_s`."""

    kind = "Ray head partitioned"

    def __init__(self, deployment: Deployment, hold_s: float) -> None:
        self.victims = [Victim("", "ray", 0)]
        self.hold_s = hold_s
        self._network = deployment.machines.network

    async def inject(self) -> None:
        """Partition the head."""
        self._network.cut([HEAD])

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Keep observing, because the head may have declared the other hosts dead during the partition."""
        await asyncio.sleep(self.hold_s)
        return [ActorRestored(time.time(), run, 0)]

    def abandon(self) -> None:
        """Heal the network."""
        self._network.heal()


async def boot_and_join(deployment: Deployment, machine: Machine) -> None:
    """Boot a host and start Ray on it. Raise DrillError if that fails."""
    machine.boot()  # on this thread, because a host dies with the thread that booted it
    process = await asyncio.create_subprocess_exec(
        *deployment.ray_start_command(machine), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    try:
        async with asyncio.timeout(JOIN_S_MAX):
            output, _ = await process.communicate()
    except TimeoutError:
        process.kill()
        raise DrillError(f"{machine.name} did not join Ray within {JOIN_S_MAX:.0f} s") from None
    if process.returncode:
        raise DrillError(f"{machine.name} did not join Ray: {output.decode(errors='replace')}")
