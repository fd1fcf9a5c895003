"""The `Fault` base class and the process faults: SIGKILL, temporary SIGSTOP, staying down, leadership transfer.

Network, disk and data faults have their own modules and also derive from `Fault`.
"""

import asyncio
import contextlib
import signal
from collections.abc import Iterable, Sequence
from typing import Literal, get_args

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints, Group
from flashblocks.actors.cluster.ray_actor import identify_component
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component import real_time as time
from flashblocks.actors.hosts.signalling import arm_signal, connected_cluster, has_ended, send_signal, signal_survivors
from flashblocks.chaos.faults.holds import Effects, Hold
from flashblocks.chaos.history import ActorRestored, FaultInjected, HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

Component = Literal["conductor", "op-node", "rollup-boost", "builder", "fallback-el"]
ACTORS: tuple[str, ...] = get_args(Component)
WHOLE_GROUP = "group"
HANG_S = 5.0
RESTORED_S_MAX = 90.0
TRANSFER_S_MAX = 10.0
HOLD_POLL_S = 0.02
INDEX_WAIT_S_MAX = 20.0
INDEX_POLL_S = 0.005

KILL = "kill"
HANG = "hang"
DOWN = "down"
TRANSFER = "transfer"


class Victim(msgspec.Struct, frozen=True):
    """A process that a fault targets, with its pid before the fault. An edge component's `group` is its instance."""

    group: str
    actor: str
    pid: int


class Fault:
    """Base class of faults: `inject` applies the fault, `lift` undoes it, and `recovered` waits for recovery."""

    kind: str
    victims: list[Victim]
    hold_s: float = 0.0
    """How long the fault lasts before it is lifted, in seconds."""
    peers: tuple[str, ...] = ()
    """The other end of a link fault, unless that is all other groups."""
    has_slow_setup = False
    """Whether `prepare` may take a good part of a block, without choosing the fault's moment."""
    skipped_transfer = False
    """Whether the fault is an operation that has finished without a leadership transfer."""

    async def prepare(self) -> None:
        """Run any setup that must finish before the fault's timing starts. Raises DrillError on failure."""

    async def inject(self) -> None:
        """Apply the fault. Raises DrillError on failure."""

    def has_ended(self) -> bool:
        """Return whether the fault has lost its effect before it was lifted, as a hang whose victims were killed."""
        return False

    async def lift(self) -> None:
        """Undo the fault."""
        self.abandon()

    def whole_undo(self) -> Undo | None:
        """Return the `Undo` with which another process can lift the fault while this one is stalled, if any."""
        return None

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the victims are running and in sync, and return the events to add to the history."""
        return [ActorRestored(time.time(), run, 0)]

    def abandon(self) -> None:
        """Immediately undo any effect that would outlive the drill. Safe to call at any stage, and more than once.

        An effect outside this process needs an `Undo`, because a process that is killed does not get here.
        """

    async def wait_until_undone(self) -> None:
        """Wait for what `abandon` could only start."""


def fault_events(fault: Fault, run: int, at: float) -> list[HistoryEvent]:
    """Return the history events for a fault: one per victim, or a single event if the fault has no victims."""
    if not fault.victims:
        return [FaultInjected(at, run, fault.kind, "", "", 0)]
    return [FaultInjected(at, run, fault.kind, one.actor, one.group, one.pid, fault.peers) for one in fault.victims]


def select_victims(groups: Iterable[Group], actors: Sequence[str]) -> list[Victim]:
    """Return the named actors of each group, where groups are entries of endpoints.json."""
    return [Victim(group.name, actor, group.actors[actor].pid) for group in groups for actor in actors]


def find_actors(endpoints: Endpoints, name: str, components: Sequence[str] = ()) -> list[str]:
    """Return the names of a group's `components`, by default all, or of the one actor `name`. Raises ValueError."""
    if any(group.name == name for group in endpoints.groups):
        return [f"{name}/{component}" for component in components or ACTORS]
    entries = endpoints.components()
    entry = next((each for each in entries if name in (each.short_name, each.actor_name)), None)
    if entry is None:
        own = [each.actor_name for each in entries if each.instance == str(name).partition("/")[0]]
        known = own or dict.fromkeys(each.instance for each in entries)
        raise ValueError(f"no group named {name!r}, and no such component; choose from {', '.join(known)}")
    if components:
        raise ValueError(f"{name} is one process, and has no {components[0]}; name components only for groups")
    return [entry.actor_name]


class Suspension(Hold):
    """Keeps processes stopped. A process that several faults have stopped stays so until the last one ends."""

    def __init__(self, target: DrillTarget) -> None:
        super().__init__(target, HANG)
        self._target = target

    def stop(self, pids: Iterable[int], then: signal.Signals = signal.SIGCONT) -> None:
        """Send SIGSTOP now, and `then` at the release. Raises DrillError if a process does not exist."""
        by_identity = {identify_component(self._target.pid_dir, pid): pid for pid in pids}
        with self.take(dict.fromkeys(by_identity, 1), _signal_released, list(by_identity), then, connected_cluster()):
            for pid in by_identity.values():
                send_signal(self._target.pid_dir, pid, signal.SIGSTOP)


def _signal_released(remaining: Effects, identities: list[str], number: int, cluster: str) -> None:
    signal_survivors([each for each in identities if each not in remaining], number, cluster)


class SignalFault(Fault):
    """Send SIGKILL, or send SIGSTOP followed by SIGCONT after `hold_s`."""

    def __init__(self, target: DrillTarget, kind: str, affected: list[Victim], hold_s: float = HANG_S) -> None:
        self.kind = kind
        self.victims = affected
        self.hold_s = hold_s if kind == HANG else 0.0
        self._target = target
        self._signal = signal.SIGKILL if kind == KILL else signal.SIGSTOP
        self._suspension = Suspension(target)

    async def inject(self) -> None:
        """Signal every victim. Raises DrillError if a process does not exist."""
        self.send_signals()

    def send_signals(self) -> None:
        """Signal every victim."""
        if self._signal is signal.SIGSTOP:
            self._suspension.stop(victim.pid for victim in self.victims)
        else:
            for victim in self.victims:
                send_signal(self._target.pid_dir, victim.pid, self._signal)

    def has_ended(self) -> bool:
        """Return whether every process that this fault stopped has been killed since."""
        return self._signal is signal.SIGSTOP and all(
            has_ended(self._target.pid_dir, victim.pid) for victim in self.victims
        )

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until every victim is running (under a new pid if it was killed) and its group is in sync."""
        old = {
            one: one.pid if self._signal is signal.SIGKILL or has_ended(self._target.pid_dir, one.pid) else 0
            for one in self.victims
        }
        return await wait_until_restored(self._target, old, run)

    def abandon(self) -> None:
        """Send SIGCONT to every process that no other fault keeps stopped."""
        self._suspension.run()

    def whole_undo(self) -> Undo:
        """Return what resumes the processes."""
        return self._suspension


def hang_components(target: DrillTarget, actor_names: Sequence[str]) -> SignalFault:
    """Return a hang of the current processes of actors such as ``sequencer-0/builder``."""
    entries = (entry for entry in target.endpoints().components() if entry.actor_name in actor_names)
    return SignalFault(target, HANG, [Victim(entry.instance, entry.component, entry.process.pid) for entry in entries])


class KillAtFlashblock(SignalFault):
    """Kill the leader's conductor right after the first, middle or last flashblock of a block."""

    def __init__(self, target: DrillTarget, leader: Group, block_fraction: float) -> None:
        super().__init__(target, KILL, select_victims([leader], ["conductor"]))
        self._url = leader.conductor.rpc
        self._block_fraction = block_fraction

    async def prepare(self) -> None:
        """Wait until the leader reaches the chosen flashblock index. Raises DrillError on timeout."""
        last = before = 0
        deadline = time.monotonic() + INDEX_WAIT_S_MAX
        while time.monotonic() < deadline:
            status = await self._target.status(self._url)
            index = status.index if status is not None else None
            if index is not None:
                # The number of flashblocks per block depends on the sequencer.
                last = before if index < before else last
                if last and index != before and index == round(last * self._block_fraction):
                    return
                before = index
            await asyncio.sleep(INDEX_POLL_S)
        raise DrillError(f"{self.victims[0].group} did not reach flashblock index {round(last * self._block_fraction)}")


class KeepDown(Fault):
    """Keep processes down for `hold_s`. Each replacement that Ray starts is stopped, and killed at the end.

    The victims are killed at once, which closes their connections. If the fault `is_silent`, they are treated like
    their replacements instead, so that their peers hear nothing, as after a power loss.
    """

    kind = DOWN

    def __init__(self, target: DrillTarget, affected: list[Victim], hold_s: float, *, is_silent: bool = False) -> None:
        self.victims = affected
        self.hold_s = hold_s
        self._target = target
        self._is_silent = is_silent
        self._stopped_pids: dict[Victim, int] = {}
        self._hold_task: asyncio.Task[None] | None = None
        self._suspension = Suspension(target)
        self._kill = Undo()  # unlike the suspension's, it does not wait for the end of a hang

    async def inject(self) -> None:
        """Kill or stop the victims, and from then on stop each process that Ray starts in their place."""
        if self._is_silent:
            identities = (identify_component(self._target.pid_dir, victim.pid) for victim in self.victims)
            arm_signal(self._kill, identities, signal.SIGKILL)
            self._stop_new_processes()
        else:
            for victim in self.victims:
                send_signal(self._target.pid_dir, victim.pid, signal.SIGKILL)
        self._hold_task = asyncio.create_task(self._stop_replacements())

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until every victim has restarted and its group is in sync."""
        old = {victim: victim.pid for victim in self.victims}
        old |= {victim: pid for victim, pid in self._stopped_pids.items() if has_ended(self._target.pid_dir, pid)}
        return await wait_until_restored(self._target, old, run)

    def abandon(self) -> None:
        """Kill the stopped processes, so that Ray starts new ones that are left to run."""
        if self._hold_task is not None:
            self._hold_task.cancel()
            self._hold_task = None
        self._kill.run()
        self._suspension.run()

    async def _stop_replacements(self) -> None:
        while True:
            self._stop_new_processes()
            await asyncio.sleep(HOLD_POLL_S)

    def _stop_new_processes(self) -> None:
        pids = {(each.instance, each.component): each.process.pid for each in self._target.endpoints().components()}
        current = {victim: pids.get((victim.group, victim.actor), 0) for victim in self.victims}
        running = {victim: pid for victim, pid in current.items() if pid and not has_ended(self._target.pid_dir, pid)}
        if not running.items() <= self._stopped_pids.items():
            # A host that the controller cannot reach has no pids for a while, but its processes remain stopped.
            unlisted = [
                pid
                for victim, pid in self._stopped_pids.items()
                if not current[victim] and not has_ended(self._target.pid_dir, pid)
            ]
            with contextlib.suppress(DrillError):  # one has just exited, so the next call stops the others
                self._suspension.stop([*running.values(), *unlisted], then=signal.SIGKILL)
                self._stopped_pids |= running


class LeadershipTransfer(Fault):
    """Transfer leadership as an operator would, to the named group or to one that the conductor chooses."""

    kind = TRANSFER

    def __init__(self, target: DrillTarget, leader: Group, successor: str | None = None) -> None:
        self.victims = select_victims([leader], ["conductor"])
        self._target = target
        self._leader = leader
        self._successor = successor

    async def inject(self) -> None:
        """Request the transfer. Raises DrillError if the call fails."""
        await self._target.transfer_leadership(self._leader, self._successor)


class CombinedFault(Fault):
    """Several faults that are injected and lifted together."""

    def __init__(self, faults: Sequence[Fault], kind: str = "") -> None:
        self.kind = kind or " and ".join(fault.kind for fault in faults)
        self.victims = [victim for fault in faults for victim in fault.victims]
        self.hold_s = max(fault.hold_s for fault in faults)
        self._faults = faults

    async def prepare(self) -> None:
        """Prepare all faults concurrently."""
        await asyncio.gather(*(fault.prepare() for fault in self._faults))

    async def inject(self) -> None:
        """Inject all faults concurrently."""
        await asyncio.gather(*(fault.inject() for fault in self._faults))

    def has_ended(self) -> bool:
        """Return whether all faults have ended."""
        return all(fault.has_ended() for fault in self._faults)

    async def lift(self) -> None:
        """Lift all faults concurrently."""
        await asyncio.gather(*(fault.lift() for fault in self._faults))

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait for recovery from all faults."""
        found = await asyncio.gather(*(fault.recovered(run) for fault in self._faults))
        return [event for one in found for event in one]

    def abandon(self) -> None:
        """Abandon all faults."""
        for fault in self._faults:
            fault.abandon()


async def wait_until_restored(target: DrillTarget, old_pids: dict[Victim, int], run: int) -> list[HistoryEvent]:
    """Wait until every victim runs under a pid other than its entry in `old_pids` and its group is in sync."""
    found: list[HistoryEvent] = []
    for victim, old in old_pids.items():
        pid = await target.wait_for_actor(victim.group, victim.actor, old, RESTORED_S_MAX)
        found.append(ActorRestored(time.time(), run, pid))
    return found
