"""Injection and removal of faults in the processes and network of a simulated cluster."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.actors.component.fault_points import FAULT_POINTS
from flashblocks.actors.conductor.actor import RAFT_DIRECTORY, Conductor
from flashblocks.chaos.history import ActorRestored, FaultInjected, HistoryEvent
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.components import ETH_RPC_PORT, STREAM_PORT
from flashblocks.chaos.simulation.evaluation import ALL_GROUPS
from flashblocks.chaos.simulation.host_faults import HostFaults, Undo
from flashblocks.chaos.simulation.kernel import Killed
from flashblocks.chaos.simulation.network import ComponentSlot, Network, PathImpairment
from flashblocks.chaos.simulation.observer import EDGE
from flashblocks.chaos.simulation.operations import RETRY_S, Operator, replace_disks
from flashblocks.chaos.simulation.override import OverrideRunbook
from flashblocks.chaos.simulation.raft_node import is_for_event_loop
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.chaos.simulation.upstream_op_node import L1_CONFIRMATIONS, ReorganisingL1
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.proposals import COMMIT_S_MAX
from flashblocks.replicated_state.commands import SealWithPayload
from flashblocks.wire.engine import envelope_to_bytes
from flashblocks.wire.jsonrpc import RpcError

BOUNCED_VOTERS_SHARE: Final = 0.5
BOUNCE_S_MAX: Final = 0.004
REORG_DEPTHS: Final = range(L1_CONFIRMATIONS - 1, L1_CONFIRMATIONS + 5)
POISON_RETRY_S: Final = 0.01
POISON_BLOCK_HASH: Final = b"\xee" * 32


class FaultInjector:
    """Injects every kind of scheduled fault into a simulated cluster. `skews` holds each group's wall clock offset."""

    def __init__(
        self, network: Network, groups: list[str], skews: dict[str, list[float]], history: list[HistoryEvent]
    ) -> None:
        self._network = network
        self._groups = groups
        self._skews = skews
        self._history = history
        self._wall_clock_s = skews[groups[0]][0]
        self.operator = Operator(network, groups)
        self.l1_views: list[ReorganisingL1] = []
        self.in_progress: dict[int, FaultPlan] = {}
        """By number. Each plan names the group that its fault has hit."""
        self.override = OverrideRunbook(network, groups, self.operator, self.in_progress.values(), self._cut)
        self._lasting: list[Undo] = []
        self._cuts: Counter[tuple[str, str]] = Counter()
        self._bouncing = 0
        self._poisoning = False
        self._kinds: dict[str, Callable[[FaultPlan, str], Undo]] = {
            faults.CRASH: self._crash,
            faults.HANG: self._hang,
            faults.SLOW: self._slow,
            faults.PARTITION: self._partition,
            faults.DEAF: self._drop_inbound,
            faults.MUTE: self._drop_outbound,
            faults.BRIDGE: self._bridge,
            faults.LOSSY_NETWORK: self._degrade_network,
            faults.BREAK_CONNECTIONS: self._break_connections,
            faults.REPLACE_DISK: self._replace_disk,
            faults.POISON: self._seal_invalid_block,
            faults.LOSE_JOURNAL: self._lose_journal,
            faults.MAJORITY: self._kill_majority,
            faults.KILL_ALL: self._kill_all,
            faults.NO_BUILDERS: self._kill_builders,
            faults.WRONG_ROOTS: self._publish_wrong_roots,
            faults.OUTDATED: self._miss_upgrade,
            faults.STAGE: self._crash_at_stage,
            faults.BOUNCE_VOTERS: self._bounce_voters,
            faults.L1_REORG: self._reorganise_l1,
            faults.BLOCKED_LOOP: self._block_event_loop,
            faults.EDGE_CUT: self._cut_off_from_edge,
            **HostFaults(network, self.operator.budget, skews).kinds,
        }

    def inject(self, number: int, plan: FaultPlan) -> None:
        """Inject a fault now and schedule its removal, recording both in the history.

        A fault that would cause a documented loss of an override's blocks hits another group, or is skipped.
        """
        group = self.operator.leader() if plan.group == faults.LEADER else plan.group
        if plan.kind == faults.COMPETING_CHANGES:
            group = self.operator.leader()
        candidates = (msgspec.structs.replace(plan, group=each) for each in (group, *self._groups))
        if (allowed := next(filter(self.override.allows, candidates), None)) is None:
            return
        plan = self.in_progress[number] = allowed
        group = plan.group
        affected = ALL_GROUPS if plan.stops_the_stream else "" if plan.kind in faults.GROUPLESS_KINDS else group
        self._history.append(
            FaultInjected(self._network.clock.now, number, plan.kind, plan.component or plan.kind, affected, 0)
        )

        def restore(undo: Undo = lambda: None) -> None:
            if self.override.prolongs(plan):
                self._network.clock.after(RETRY_S, None, restore, undo)
                return
            undo()
            del self.in_progress[number]
            self._history.append(ActorRestored(self._network.clock.now, number, 0))

        if plan.lasts_s == math.inf:
            self._lasting.append(partial(restore, self._kinds[plan.kind](plan, group)))
        elif plan.kind in self._kinds:
            self._network.clock.after(plan.lasts_s, None, restore, self._kinds[plan.kind](plan, group))
        else:
            self.operator.start(self._operation(plan, group), restore)

    def _operation(self, plan: FaultPlan, group: str) -> Coroutine[Any, Any, None]:
        match plan.kind:
            case faults.TRANSFER:
                return self.operator.transfer(group)
            case faults.REWIND:
                return self.operator.rewind(plan.draw)
            case faults.OVERRIDE:
                return self.override.begin(plan)
            case faults.GROW:
                return self.operator.grow(group, plan.lasts_s)
            case faults.COMPETING_CHANGES:
                reconnect = self._cut(_paths_between([group], [each for each in self._groups if each != group]))
                return self.operator.remove_competing(group, plan.lasts_s, reconnect)
            case faults.PAUSE:
                return self.operator.pause(group, plan.lasts_s, partial(self.override.needs_paused, group))
            case faults.WRONG_VOTER:
                return self.operator.add_wrong_voter(group)
            case faults.RESET:
                return self.operator.reset_op_node(group)
            case faults.EXECUTION_MODE:
                return self.operator.switch_execution_mode("dry_run" if plan.draw < 0.5 else "disabled", plan.lasts_s)
            case faults.RECOVER_MODE:
                return self.operator.switch_recover_mode(plan.lasts_s)
        method = "conductor_demoteVoter" if plan.kind == faults.DEMOTE else "conductor_removeServer"
        return self.operator.change_member(method, group, plan.lasts_s, is_replaced=plan.kind == faults.REPLACE_GROUP)

    def _crash(self, plan: FaultPlan, group: str) -> Undo:
        return self._kill([self._network.slots[name] for name in plan.slot_names(group)])

    def _kill(self, slots: Sequence[ComponentSlot]) -> Undo:
        for slot in slots:
            slot.kill()

        def undo() -> None:
            for slot in slots:
                slot.start()

        return undo

    def _hang(self, plan: FaultPlan, group: str) -> Undo:
        slots = [self._network.slots[name] for name in plan.slot_names(group)]
        for slot in slots:
            slot.pause()

        def undo() -> None:
            for slot in slots:
                slot.wake()

        return undo

    def _block_event_loop(self, plan: FaultPlan, group: str) -> Undo:
        slot = self._network.slots[f"{group}/conductor"]
        slot.pause(is_for_event_loop)
        return slot.wake

    def _slow(self, plan: FaultPlan, group: str) -> Undo:
        processes = [self._network.slots[name].process for name in plan.slot_names(group)]
        running = [process for process in processes if process is not None]
        for process in running:
            process.slow_s = 0.001 + 0.02 * plan.draw

        def undo() -> None:
            for process in running:
                process.slow_s = 0.0

        return undo

    def _break_connections(self, plan: FaultPlan, group: str) -> Undo:
        processes = {self._network.slots[name].process for name in plan.slot_names(group)}
        for connection in list(self._network.connections):
            if connection.client in processes or connection.server in processes:
                connection.break_now()
        return lambda: None

    def _cut(self, paths: list[tuple[str, str]]) -> Undo:
        self._cuts.update(paths)
        for path in paths:
            self._network.cut_path(*path)

        def undo() -> None:
            self._cuts.subtract(paths)
            for path in paths:
                if not self._cuts[path]:
                    self._network.restore_path(*path)

        return undo

    def _cut_off_from_edge(self, plan: FaultPlan, group: str) -> Undo:
        port = STREAM_PORT if plan.component == "conductor" else ETH_RPC_PORT
        target = f"{group}/{plan.component}:{port}" if plan.component in faults.COMPONENTS else group
        return self._cut(_paths_between([EDGE], [target]))

    def _partition(self, plan: FaultPlan, group: str) -> Undo:
        others = [other for other in self._groups if other != group]
        first = int(plan.draw * len(others))
        size_max = 1 if plan.lasts_s == math.inf else max(1, (len(self._groups) - 1) // 2)
        size = 1 + int(plan.draw * 97) % size_max
        inside = [group, *(others[first:] + others[:first])[: size - 1]]
        outside = [other for other in self._groups if other not in inside]
        if int(plan.draw * 1009) % 3 == 0:
            outside.append(EDGE)
        return self._cut(_paths_between(inside, outside))

    def _drop_inbound(self, plan: FaultPlan, group: str) -> Undo:
        return self._cut([(other, group) for other in self._groups if other != group])

    def _drop_outbound(self, plan: FaultPlan, group: str) -> Undo:
        return self._cut([(group, other) for other in self._groups if other != group])

    def _paths_between_halves(self, plan: FaultPlan) -> list[tuple[str, str]]:
        bridge = int(plan.draw * len(self._groups))
        rest = self._groups[bridge + 1 :] + self._groups[:bridge]
        left = rest[: len(rest) // 2]
        right = rest[len(rest) // 2 :]
        return _paths_between(left, right)

    def _bridge(self, plan: FaultPlan, group: str) -> Undo:
        return self._cut(self._paths_between_halves(plan))

    def _bounce_voters(self, plan: FaultPlan, group: str) -> Undo:
        """Restart voters while two partitioned halves compete for the bridging member's persisted vote."""
        undo = self._cut(self._paths_between_halves(plan))
        self._bounce(
            self._network.slots[f"{self.operator.leader()}/conductor"]
        )  # without the leader, one half has no majority
        self._bouncing += 1

        def end() -> None:
            self._bouncing -= 1
            undo()
            for each in self._groups:
                self._network.slots[f"{each}/conductor"].start()

        return end

    def on_voted(self, member: str) -> None:
        """During a bounce-voters fault, randomly restart a member right after it has voted."""
        if self._bouncing and self._network.clock.draw() < BOUNCED_VOTERS_SHARE:
            slot = self._network.slots[f"{member}/conductor"]
            self._network.clock.after(BOUNCE_S_MAX * self._network.clock.draw(), None, self._bounce, slot)

    def _bounce(self, slot: ComponentSlot) -> None:
        slot.kill()
        self._network.clock.after(BOUNCE_S_MAX, None, slot.start)

    def _kill_builders(self, plan: FaultPlan, group: str) -> Undo:
        return self._kill([self._network.slots[f"{each}/builder"] for each in self._groups])

    def _publish_wrong_roots(self, plan: FaultPlan, group: str) -> Undo:
        builder = self._network.slots[f"{group}/builder"].component
        if builder is not None:
            builder.publishes_wrong_roots = True

        def undo() -> None:
            if builder is not None:
                builder.publishes_wrong_roots = False

        return undo

    def _miss_upgrade(self, plan: FaultPlan, group: str) -> Undo:
        """Make a group's op-node report another upgrade schedule until it is restarted."""
        slot = self._network.slots[f"{group}/op-node"]
        if slot.component is not None:
            slot.component.server.methods["optimism_rollupConfig"] = _outdated_rollup_config

        def undo() -> None:
            slot.kill()
            slot.start()

        return undo

    def _crash_at_stage(self, plan: FaultPlan, group: str) -> Undo:
        """Crash the group's process the next time it reaches a randomly chosen commit stage."""
        stage = faults.STAGES[int(plan.draw * len(faults.STAGES))]
        slot = self._network.slots[f"{group}/{FAULT_POINTS[stage]}"]
        running = slot.process

        def reached(place: str) -> None:
            if place == stage and slot.process is running:
                slot.kill()
                raise Killed

        if running is not None:
            running.on_fault_point = reached

        def undo() -> None:
            if running is not None:
                running.on_fault_point = None
            slot.start()

        return undo

    def _degrade_network(self, plan: FaultPlan, group: str) -> Undo:
        hosts = [*self._groups, EDGE]
        weather = PathImpairment(0.3 * plan.draw, 0.1 * plan.draw)
        self._network.impairments = {(one, two): weather for one in hosts for two in hosts if one != two}
        return self._network.impairments.clear

    def _seal_invalid_block(self, plan: FaultPlan, group: str) -> Undo:
        """Make the leader seal an invalid block once no block is open. Undoing the fault makes the leader rewind it."""
        self._poisoning = True
        self._retry_on_conductors(_try_seal_poison, lambda: not self._poisoning)

        def undo() -> None:
            self._poisoning = False
            self._retry_on_conductors(_try_rewind_poison, lambda: False)

        return undo

    def _retry_on_conductors(self, act: Callable[[Conductor], bool], cancelled: Callable[[], bool]) -> None:
        """Call `act` on every running conductor, repeatedly, until one call returns True or `cancelled()` does."""
        slots = [self._network.slots[f"{group}/conductor"] for group in self._groups]
        running = [slot for slot in slots if slot.process is not None and not slot.process.paused]
        if not cancelled() and not any(
            [slot.process.run_inside(act, slot.component) for slot in running if slot.process]
        ):
            self._network.clock.after(POISON_RETRY_S, None, self._retry_on_conductors, act, cancelled)

    def _lose_journal(self, plan: FaultPlan, group: str) -> Undo:
        slot = self._network.slots[f"{group}/conductor"]
        undo = self._kill([slot])
        segments = sorted((slot.disk.path / RAFT_DIRECTORY).glob("log-*.segment"))
        if segments and self.operator.budget.allows(lost_journal=group):
            segments[0].write_bytes(b"damaged")
        return undo

    def _kill_majority(self, plan: FaultPlan, group: str) -> Undo:
        start = self._groups.index(group)
        chosen = (self._groups[start:] + self._groups[:start])[: len(self._groups) // 2 + 1]
        return self._kill([self._network.slots[f"{each}/{one}"] for each in chosen for one in faults.COMPONENTS])

    def _kill_all(self, plan: FaultPlan, group: str) -> Undo:
        names = [f"{each}/{one}" for each in self._groups for one in faults.COMPONENTS]
        edge = faults.EDGE_COMPONENTS if plan.draw < 0.5 else ()
        return self._kill([self._network.slots[name] for name in (*names, *edge)])

    def _replace_disk(self, plan: FaultPlan, group: str) -> Undo:
        slots = [self._network.slots[name] for name in plan.slot_names(group)]
        undo = self._kill(slots)
        if group not in self._groups or self.operator.budget.allows(lost_journal=group):
            replace_disks(slots)
        return undo

    def _reorganise_l1(self, plan: FaultPlan, group: str) -> Undo:
        clock = self._network.clock
        head = self.l1_views[0].number_at(self._wall_clock_s + clock.now)
        first = max(1, head + 1 - REORG_DEPTHS[int(plan.draw * len(REORG_DEPTHS))])
        for view in self.l1_views:
            clock.after(view.late_s, None, view.reorganise, first)
        return lambda: None

    def heal(self) -> None:
        """Remove all faults: restore the network and clocks, and resume or restart every process."""
        while self._lasting:
            self._lasting.pop()()
        self._network.restore_all()
        for skew in self._skews.values():
            skew[0] = self._wall_clock_s
        for slot in self._network.slots.values():
            slot.wake()
            if slot.process is not None:
                slot.process.slow_s = 0.0
            slot.start()


def _paths_between(left: Sequence[str], right: Sequence[str]) -> list[tuple[str, str]]:
    return [path for one in left for two in right for path in ((one, two), (two, one))]


async def _outdated_rollup_config() -> dict[str, Any]:
    return {"regolith_time": 0}


async def _rewind_head(conductor: Conductor) -> None:
    with suppress(RpcError):
        await conductor.rewinds.rewind(conductor.raft.replicated_state.head_number - 1, None, "an operator says so")


def _try_seal_poison(conductor: Conductor) -> bool:
    """Propose sealing a block with an invalid hash, and return whether such a block is already the head."""
    state = conductor.raft.replicated_state
    epoch = conductor.control.core.epoch
    if state.head_hash == POISON_BLOCK_HASH:
        return True
    if epoch is not None and state.open_block is None and state.sealed_blocks:
        number = state.head_number + 1
        parent = state.head_hash
        envelope = envelope_of(state.sealed_blocks[-1])
        payload = msgspec.structs.replace(
            envelope.payload, block_number=number, parent_hash=parent, block_hash=POISON_BLOCK_HASH
        )
        whole = envelope_to_bytes(msgspec.structs.replace(envelope, payload=payload))
        sealed = SealWithPayload(epoch, conductor.settings.name, number, parent, POISON_BLOCK_HASH, whole)
        asyncio.get_running_loop().create_task(conductor.state_selector.propose(sealed, COMMIT_S_MAX))
    return False


def _try_rewind_poison(conductor: Conductor) -> bool:
    """Rewind the invalid block if it is the head. Return True once a leader has another head, and no proposal left."""
    if conductor.raft.replicated_state.head_hash == POISON_BLOCK_HASH:
        asyncio.get_running_loop().create_task(_rewind_head(conductor))
        return False
    if conductor.control.core.epoch is None:
        return False
    status = conductor.raft.status()
    return not status["proposals_outstanding"] and status.get("last_applied") == status.get("last_index")
