"""A complete simulated cluster in one process: build it, run a fault schedule, heal it, and check its history."""

import gc
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from random import Random
from typing import Any, Final

import msgspec

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.op_node.actor import OpNode
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.checking.checker import CheckReport, Violation
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.components import (
    STREAM_PORT,
    GroupConfig,
    core_of,
    create_conductor,
    create_op_node,
    create_proxy,
    create_rollup_boost,
    head_of,
)
from flashblocks.chaos.simulation.data_directory import DISK_OVERRIDES, DataDirectory
from flashblocks.chaos.simulation.evaluation import STALLED, evaluate
from flashblocks.chaos.simulation.execution import GENESIS_TIME_S, L1_BLOCK_S, ExecutionLayer, l1_view
from flashblocks.chaos.simulation.fault_budget import is_rejoining
from flashblocks.chaos.simulation.fault_injector import POISON_BLOCK_HASH, FaultInjector
from flashblocks.chaos.simulation.kernel import Override, Process, VirtualClock
from flashblocks.chaos.simulation.limits import KEEP_BLOCKS, small_limits
from flashblocks.chaos.simulation.liveness import NOT_SERVED, SERVICE_S_MAX, ServiceCheck, lasting_faults
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.observer import EDGE, StreamObserver
from flashblocks.chaos.simulation.proxy import PUBLIC_PORT
from flashblocks.chaos.simulation.raft_node import raft_overrides
from flashblocks.chaos.simulation.raft_rules import LEADERSHIP_SPIN, RaftRules
from flashblocks.chaos.simulation.resets import ResetAllowance
from flashblocks.chaos.simulation.schedule import FaultPlan, random_schedule
from flashblocks.chaos.simulation.upstream_boost import UpstreamRollupBoost
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.chaos.simulation.upstream_op_node import ReorganisingL1, UpstreamOpNode
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.story import NullStory
from flashblocks.wire.dialects import Dialect

L1_DELAY_S_MAX: Final = 1.5
"""Longest delay with which one op-node sees a new L1 block after another."""
UPSTREAM_OP_NODE_SHARES: Final = (0.0, 0.5, 1.0)
"""Possible fractions of a run's op-nodes that behave like upstream's and do not query the open block."""
CRASH: Final = "crash"
"""The rule that a run breaks by ending with an exception, of a component or of the simulator."""
NO_RECOVERY: Final = "no recovery"
LIVENESS_RULES: Final = (NOT_SERVED, STALLED, NO_RECOVERY, LEADERSHIP_SPIN)
"""Every other rule counts as a safety rule."""
EARLY_BLOCK_S_MAX: Final = 4.1
"""How long before its slot a block may begin, as the manual states it, and the error of reading a peer's clock."""
FORKS_SHARE: Final = 1 / 3
STEADY_S: Final = 1.6
"""Time before the first fault, which allows for an election, an epoch claim and the first flashblocks."""
SETTLE_STEP_S: Final = 0.5
SETTLE_S_MAX: Final = 25.0
SENDING_AFTER_HEALING_S_MAX: Final = 5.0
SETTLED_BLOCKS: Final = 2
RUNS_PER_GC: Final = 32
CHECK_PERIOD_S: Final = 0.5
POLL_S: Final = 0.1
NO_LOGGING: Final[Override] = (logging.Logger, "isEnabledFor", lambda logger, level: False)
"""Silences the modules that have a logger of their own, instead of their component's."""


_runs = itertools.count(1)


class ClusterShape(msgspec.Struct, frozen=True):
    """Size of a simulation run: groups, block and flashblock timing, length of the fault phase, and fault count."""

    groups: int
    block_s: int
    flashblock_ms: int
    send_offset_ms: int
    chaos_s: float
    faults: int


SHAPES: Final = (
    ClusterShape(3, 1, 250, -70, 4.0, 5),
    ClusterShape(3, 1, 200, -110, 6.0, 7),
    ClusterShape(3, 2, 200, -110, 5.0, 5),
    ClusterShape(5, 1, 250, -70, 4.0, 6),
    ClusterShape(2, 1, 250, -70, 4.0, 5),
    ClusterShape(4, 1, 250, -70, 4.0, 6),
)


class ClusterParts(msgspec.Struct, frozen=True, kw_only=True):
    """The replaceable parts of a simulated cluster. Mutants override some of them."""

    overrides: tuple[Override, ...] = ()
    upstream_op_nodes_only: bool = False
    """Whether every op-node behaves like upstream's."""
    patches: dict[str, Callable[[Any], None]] = {}
    """Functions that patch each newly created component, by component kind."""


class SimulationOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Parameters of a simulation run other than its seed. Fields left as None are derived from the seed."""

    kinds: tuple[str, ...] = faults.COMMON_KINDS
    shape: ClusterShape | None = None
    schedule: tuple[FaultPlan, ...] | None = None
    """The faults in place of random ones. The run then has no liveness phase."""
    lasts_s: float | None = None
    """Duration of every fault, in seconds."""
    fork_s: int | None = None
    """Activation time of a network upgrade, in seconds from the start of the run."""
    single_flashblock_from: int | None = None
    """Unix time from which the chain has single-flashblock blocks, one every 200 ms."""
    stories: bool = False
    """Whether the cores record their recent events and actions as stories."""
    rewindable: bool = False
    """Whether the chain is a development chain, on which a user calls `evm_revert`."""
    small_limits: bool = False
    """Whether the chain stores and the sync use the depths of `limits` instead of the production ones."""
    pruned: bool = False
    regions: tuple[int, ...] = ()
    """For each group in turn, its region. The edge is in region 0."""
    round_trip_ms: int = 0
    """Between two regions."""
    link_mbit: float = 0.0
    """The rate of Raft's path from each group to each other one. With 0 it has no limit."""
    calldata_bytes: int = 0
    """Of each transaction of the wallets."""
    upstream_boosts: tuple[Dialect | None, ...] = (None,)
    """For each group in turn, the dialect of upstream's rollup-boost, or None for ours."""
    upstream: UpstreamPrograms | None = None
    """Every group's op-node and execution client if they are upstream's. They need upstream's rollup-boost."""


class SimulationRun(msgspec.Struct, frozen=True, kw_only=True):
    """The result of simulating one seed."""

    seed: int
    shape: ClusterShape
    schedule: list[FaultPlan]
    history: list[HistoryEvent]
    report: CheckReport
    simulated_s: float
    cpu_s: float
    events: int
    leaders: int
    options: SimulationOptions
    served_after_s: float | None = None
    """How long the liveness phase took, if users were served."""

    @property
    def passed(self) -> bool:
        """Whether the run had no violations."""
        return self.report.passed


class SimulatedCluster:
    """A simulated cluster and its fault schedule, for one run with one seed."""

    def __init__(self, seed: int, options: SimulationOptions, parts: ClusterParts | None = None) -> None:
        random = Random(f"schedule {seed}")
        self.seed = seed
        self.shape = options.shape or random.choice(SHAPES)
        self.clock = VirtualClock(seed)  # type: ignore[abstract]
        self.network = Network(self.clock)
        self.history: list[HistoryEvent] = []
        self.groups = [f"sequencer-{number}" for number in range(self.shape.groups)]
        self.network.regions = dict(zip(self.groups, itertools.cycle(options.regions)))
        self.network.round_trip_s = options.round_trip_ms / 1000
        for source, target in itertools.permutations(self.groups if options.link_mbit else (), 2):
            self.network.limit_rate(source, [target], options.link_mbit)
        self.skews: dict[str, list[float]] = {group: [float(GENESIS_TIME_S)] for group in self.groups}
        self._parts = parts or ClusterParts()
        self._options = options
        self.clock.overrides = [
            NO_LOGGING,
            *DISK_OVERRIDES,
            *raft_overrides(self.clock),
            *(small_limits(is_pruned=options.pruned) if options.small_limits else ()),
            *self._parts.overrides,
        ]
        self.injector = FaultInjector(self.network, self.groups, self.skews, self.history)
        reset_s = 0.0 if options.upstream is None else L1_BLOCK_S + options.upstream.reset_s + self.shape.block_s
        self._resets = ResetAllowance(reset_s, self.shape.block_s)
        self._rewind_epoch = 0
        self._served_after_s: float | None = None
        begin_s = STEADY_S + reset_s
        end_s = self.end_s = begin_s + self.shape.chaos_s
        """When `run` heals the cluster, unless a scheduled fault lasts longer."""
        fork_s = options.fork_s or random_fork_time(seed, end_s)
        self.fork_at = None if fork_s is None else GENESIS_TIME_S + fork_s
        self.single_flashblock_from = (
            random_single_flashblock_time(seed, end_s)
            if options.single_flashblock_from is None and options.upstream is None
            else options.single_flashblock_from
        )
        """Unix time from which the chain has 200 ms single-flashblock blocks; 0 means from genesis, None never."""
        self.schedule = (
            list(options.schedule)
            if options.schedule is not None
            else random_schedule(random, self.groups, options.kinds, begin_s, end_s, self.shape.faults)
        )
        if options.lasts_s is not None:
            lasting = {"lasts_s": options.lasts_s}
            self.schedule = [msgspec.structs.replace(plan, **lasting) for plan in self.schedule]
        self._raft_rules = RaftRules(self.network, [plan.kind for plan in self.schedule], self._latest_timestamp)
        self._l1_view = partial(l1_view, is_upstream=options.upstream is not None)
        self.execution = ExecutionLayer(
            self.network,
            self.groups,
            FlashblockTiming(self.shape.block_s * 1000, self.shape.flashblock_ms, self.shape.send_offset_ms),
            self._l1_view(0.0).first_block.id,
            self.fork_at,
            self.single_flashblock_from,
            options.rewindable,
            KEEP_BLOCKS if options.pruned else 0,
            self.history,
        )
        self._build()

    def _latest_timestamp(self) -> float:
        """Return how late a new block's timestamp may be. Small jumps can shift a majority of the clocks."""
        if self._options.rewindable:
            return math.inf
        jumps_s = faults.CLOCK_JUMP_S_MAX * sum(plan.kind == faults.CLOCK for plan in self.schedule)
        return GENESIS_TIME_S + self.clock.now + jumps_s + self.shape.block_s + EARLY_BLOCK_S_MAX

    # Construction

    def _build(self) -> None:
        network = self.network
        parts = self._parts
        execution = self.execution
        joining = [plan.group for plan in self.schedule if plan.kind == faults.GROW]
        fleet = Random(f"op-nodes {self.seed}")
        upstreams_share = fleet.choice(UPSTREAM_OP_NODE_SHARES)
        for name, dialect in zip(self.groups, itertools.cycle(self._options.upstream_boosts)):
            l1 = self._l1_view(fleet.uniform(0, L1_DELAY_S_MAX))
            if isinstance(l1, ReorganisingL1):
                self.injector.l1_views.append(l1)
            upstreams = fleet.random() < upstreams_share or parts.upstream_op_nodes_only
            group = GroupConfig(
                name,
                tuple(self.groups),
                execution.config,
                l1,
                self.shape.flashblock_ms,
                self.skews[name],
                upstreams,
                self._options.upstream,
                dialect,
                self._options.rewindable,
                execution.secret_path,
                tuple(each for each in self.groups if each not in joining),
            )
            execution.add_clients(group)
            network.add(
                f"{name}/rollup-boost",
                name,
                self._patched_factory("rollup-boost", partial(create_rollup_boost, network, group)),
            )
            network.add(
                f"{name}/op-node", name, self._patched_factory("op-node", partial(create_op_node, network, group))
            )
            conductor = self._patched_factory("conductor", partial(self._create_conductor, group))
            network.add(f"{name}/conductor", name, conductor, execution.create_disk(f"{name}/conductor"))
        self._build_edge()

    def _create_conductor(self, group: GroupConfig, process: Process, disk: DataDirectory) -> Conductor:
        conductor = create_conductor(self.network, group, process, disk)
        if is_rejoining(disk):
            self._raft_rules.forget(group.name)
        self._raft_rules.watch(conductor, partial(self.injector.on_voted, group.name))
        self.execution.commit_log.watch_conductor(conductor)
        self.injector.override.watch(conductor)
        return conductor

    def _patched_factory(self, kind: str, make: Callable[[Process, Any], Any]) -> Callable[[Process, Any], Any]:
        patch = self._parts.patches.get(kind, lambda component: None)

        def create(process: Process, disk: Any) -> Any:
            component = make(process, disk)
            if isinstance(component, UpstreamOpNode):
                self._resets.watch(component, process)
            if isinstance(component, UpstreamRollupBoost | UpstreamOpNode):
                return component
            if not self._options.stories:
                core_of(component).story = NullStory(self.clock.draw)
            patch(component)
            return component

        return create

    def _build_edge(self) -> None:
        network = self.network
        proxies = {f"proxy-{number}": f"proxy-{number}:{PUBLIC_PORT}" for number in range(2)}
        conductor_streams = [f"{group}/conductor:{STREAM_PORT}" for group in self.groups]
        create = partial(create_proxy, network, conductor_streams, self.execution.secret_path)
        for proxy in proxies:
            network.add(proxy, EDGE, self._patched_factory("proxy", create))
        addresses = list(proxies.values())
        self.execution.add_rpc_nodes(addresses)
        all_streams = [(address, True) for address in addresses] + [(stream, False) for stream in conductor_streams]
        network.add("witness", EDGE, lambda process, _: StreamObserver(network, process, all_streams, self._on_seen))
        self.execution.add_users(self.history.append, self._options.calldata_bytes)
        for slot in network.slots.values():
            self.clock.at(0.02 * self.clock.draw(), None, slot.start)
        for number, plan in enumerate(self.schedule):
            self.clock.at(plan.at, None, self.injector.inject, number, plan)

    def _on_seen(self, event: HistoryEvent) -> None:
        self.history.append(event)
        if isinstance(event, RewindAnnounced) and event.epoch > self._rewind_epoch:
            self._rewind_epoch = event.epoch
            self._resets.on_rewind(event.at)

    # Execution

    def run(self) -> SimulationRun:
        """Run through steady state, faults, the liveness phase and healing, then evaluate the history."""
        started_at = time.process_time()
        with _gc_disabled(), closing(self), self.clock.as_running_loop():
            end_s = max([self.end_s, *(plan.at + plan.lasts_s for plan in self.schedule)]) + 0.2
            self._run_to(end_s)
            violations = self._settle(lambda: not self.injector.override.is_running, "the override has not ended")
            self.injector.heal()
            if self._options.schedule is None and not violations:
                violations = self._run_liveness_phase()
            violations += self._wait_for_recovery(self.clock.now)
            violations += [*self.execution.violations(), *self._raft_rules.violations]
            self.history += self.execution.observe_blocks()
            simulated_s = self.clock.now
        shape, is_dev_chain = self.shape, self._options.rewindable
        report = evaluate(
            self.history, shape.groups, shape.block_s, self._resets.for_silence, is_dev_chain=is_dev_chain
        )
        report = msgspec.structs.replace(report, violations=(*report.violations, *violations))
        return SimulationRun(
            seed=self.seed,
            shape=self.shape,
            schedule=self.schedule,
            history=self.history,
            report=report,
            simulated_s=simulated_s,
            options=self._options,
            served_after_s=self._served_after_s,
            cpu_s=time.process_time() - started_at,
            events=self.clock.events,
            leaders=len({event.epoch for event in self.history if isinstance(event, FlashblockSeen) and event.epoch}),
        )

    def close(self) -> None:
        """Kill every process and delete its files."""
        self.clock.shut_down()
        self.execution.close()

    def _run_to(self, end_s: float) -> None:
        while self.clock.now < end_s:
            self.clock.run(min(end_s, self.clock.now + CHECK_PERIOD_S))
            self.check()

    def _run_until(
        self, is_done: Callable[[], bool], limit_s: float, allowance_s: Callable[[float, float], float]
    ) -> bool:
        since_s = self.clock.now
        while not is_done():
            if self.clock.now >= since_s + limit_s + allowance_s(since_s, self.clock.now):
                return False
            self._run_to(self.clock.now + POLL_S)
        return True

    def _settle(self, is_done: Callable[[], bool], problem: str) -> list[Violation]:
        if self._run_until(is_done, SETTLE_S_MAX, self._resets.for_recovery):
            return []
        return [Violation(NO_RECOVERY, f"at {self.clock.now:.1f} s {problem}")]

    def _run_liveness_phase(self) -> list[Violation]:
        """Break the leader's group and all that the quorum can spare, without waiting for any group to catch up."""
        operator = self.injector.operator

        def needs_no_repair() -> bool:
            is_repairing = not operator.is_idle or self._committed_state().head_hash == POISON_BLOCK_HASH
            return operator.has_leader() and not is_repairing and not operator.budget.rejoining()

        if violations := self._settle(needs_no_repair, "there is no leader, or an operation or a rejoin has not ended"):
            return violations
        random = Random(f"liveness {self.seed}")
        plans = lasting_faults(random, self._options.kinds, self.groups, operator.leader(), self.clock.now)
        violations = self.demand_service([self._make_observable(plan) for plan in plans])
        self.injector.heal()
        return violations

    def _make_observable(self, plan: FaultPlan) -> FaultPlan:
        """Extend a cut of the builder's port to its group, if the group or its peers may be unable to probe it."""
        is_hidden = any(self._options.upstream_boosts) and (plan.kind, plan.component) == (faults.EDGE_CUT, "builder")
        return msgspec.structs.replace(plan, component=faults.GROUP) if is_hidden else plan

    def demand_service(self, plans: list[FaultPlan]) -> list[Violation]:
        """Inject faults now, and run until a subscriber and a sender have been served or the bound has passed."""
        since_s = self.clock.now
        for plan in plans:
            self.clock.after(0.0, None, self.injector.inject, len(self.schedule), plan)
            self.schedule.append(plan)
        service = ServiceCheck(self.history, self.execution.request_receipt)
        if self._run_until(lambda: not service.poll(), SERVICE_S_MAX, self._resets.for_silence):
            self._served_after_s = self.clock.now - since_s
            return []
        text = f"{service.poll()} for {self.clock.now - since_s:.1f} s from {since_s:.1f} s, with a healthy quorum"
        return [Violation(NOT_SERVED, text)]

    def check(self) -> None:
        """Assert the invariants of every running component."""
        for slot in self.network.slots.values():
            if hasattr(slot.component, "check"):
                slot.component.check()

    def _wait_for_recovery(self, since_s: float) -> list[Violation]:
        """Run until the operator is done, the chain has grown, every member has its new block, and no send waits."""
        behind: dict[str, int | None] = {}
        target = None
        rewinds = 0
        while self.clock.now < since_s + SETTLE_S_MAX + self._resets.for_recovery(since_s, self.clock.now):
            self._run_to(self.clock.now + SETTLE_STEP_S)
            state = self._committed_state()
            if target is None or state.rewind_count != rewinds:
                target, rewinds = state.head_number + SETTLED_BLOCKS, state.rewind_count
            behind = self._members_without(target, state) | dict.fromkeys(self.execution.with_damaged_blocks())
            if not self.injector.operator.is_idle:
                behind["operator"] = None
            sent_enough = not behind or self.clock.now > since_s + SENDING_AFTER_HEALING_S_MAX
            if sent_enough and self.execution.drain() and not behind:
                break
        return [Violation(NO_RECOVERY, self._describe(target, behind, self.clock.now - since_s))] if behind else []

    def _committed_state(self) -> ReplicatedState:
        conductors = (self.network.slots[f"{group}/conductor"].component for group in self.groups)
        states: list[ReplicatedState] = [each.raft.replicated_state for each in conductors if each is not None]
        return max(states, key=lambda state: (state.epoch, state.head_number))

    def _members_without(self, number: int, state: ReplicatedState) -> dict[str, int | None]:
        """Return the height of each component that does not have the committed block `number`, by its hash."""
        wanted = state.hash_at(number)
        chains = self.execution.chains()
        behind = {}
        for name, slot in self.network.slots.items():
            component = slot.component
            if name in chains:
                has_block = wanted is not None and chains[name].canonical_hash(number) == wanted
            elif isinstance(component, Conductor):
                has_block = wanted is not None and component.raft.replicated_state.hash_at(number) == wanted
            elif isinstance(component, OpNode | UpstreamOpNode):
                head = head_of(component)
                has_block = head is not None and head.number >= number and state.is_canonical(head.number, head.hash)
            else:
                has_block = component is not None and (
                    not hasattr(component, "status") or (component.status()["number"] or 0) >= number
                )
            if not has_block:
                behind[name] = None if component is None else component.status()["number"]
        return behind

    def _describe(self, target: int | None, behind: dict[str, int | None], waited_s: float) -> str:
        raft = {
            group: (
                conductor.raft.is_leader,
                conductor.raft.replicated_state.epoch,
                conductor.raft.replicated_state.head_number,
                conductor.control.core.control.health.unhealthy_reason.name,
                conductor.control.core.control.active,
            )
            for group in self.groups
            if (conductor := self.network.slots[f"{group}/conductor"].component) is not None
        }
        return f"not at block {target} within {waited_s:.0f} s of healing: {behind}; conductors {raft}"


def random_fork_time(seed: int, end_s: float) -> int | None:
    """Return an upgrade time for one seed in three, else None.

    The activation block is deposit-only and not streamed.
    """
    random = Random(f"fork {seed}")
    return random.randint(2, int(end_s)) if random.random() < FORKS_SHARE else None


def random_single_flashblock_time(seed: int, end_s: float) -> int | None:
    """Return when single-flashblock blocks start: never (None), at genesis (0) or mid-run, with equal probability."""
    random = Random(f"whole blocks {seed}")
    return random.choice((None, 0, GENESIS_TIME_S + random.randint(2, int(end_s))))


def simulate(seed: int, options: SimulationOptions | None = None, parts: ClusterParts | None = None) -> SimulationRun:
    """Simulate one seed. Any exception indicates a bug in the product or the simulator."""
    return SimulatedCluster(seed, options or SimulationOptions(), parts).run()


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable the garbage collector during a run. Runs are short, and collection would add a tenth to their time."""
    enabled = gc.isenabled()
    if next(_runs) % RUNS_PER_GC == 0:
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            if not gc.get_freeze_count():  # leave objects that other code froze in the permanent generation
                gc.freeze()
                # Freezing and unfreezing moves the run's objects to the oldest generation, which defers their scan.
                gc.unfreeze()
            gc.enable()
