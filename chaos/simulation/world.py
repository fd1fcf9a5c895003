"""A whole cluster in one process: put together, disturbed by a schedule, healed, and read back for the checker."""

from __future__ import annotations

import gc
import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final

import msgspec

from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.checker import Report, Violation
from flashblocks.chaos.history import Event, SealedBlock, Seen
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.blocks import transaction_hash
from flashblocks.chaos.simulation.builder import Builder
from flashblocks.chaos.simulation.components import (
    STREAM_PORT,
    Group,
    core_of,
    make_conductor,
    make_op_node,
    make_proxy,
    make_rollup_boost,
)
from flashblocks.chaos.simulation.consensus import GENESIS_HASH, Variant
from flashblocks.chaos.simulation.edge import EDGE, RpcNode, Senders, Witness
from flashblocks.chaos.simulation.execution import ChainDisk, Client, FallbackEl
from flashblocks.chaos.simulation.injuries import Injuries
from flashblocks.chaos.simulation.judge import judge
from flashblocks.chaos.simulation.kernel import Clock, Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.proxy import PUBLIC_PORT
from flashblocks.chaos.simulation.raft_disk import RaftDisk
from flashblocks.chaos.simulation.schedule import FaultPlan, draw_schedule
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.rollup import RollupConfig, SystemConfig
from flashblocks.story import NullStory
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.engine import has_only_deposits
from flashblocks.wire.hexadecimal import data

GENESIS_TIME_S: Final = 1_700_000_000
"""Wall clock at the start of a run, in Unix seconds."""
L1_BLOCK_S: Final = 2
L1_LATE_S_MAX: Final = 1.5
"""How much later one op-node may see a new L1 block than another."""
UPSTREAMS_SHARES: Final = (0.0, 0.5, 1.0)
"""How many of a run's op-nodes may be of upstream's make: they do not ask which block is open."""
UNSETTLED: Final = "no recovery"
FORKS_SHARE: Final = 1 / 3
STEADY_S: Final = 1.6
"""From the start to the first fault: an election, a claim, and the first flashblocks."""
SETTLE_STEP_S: Final = 0.5
SETTLE_S_MAX: Final = 25.0
SETTLED_BLOCKS: Final = 2
RUNS_PER_COLLECTION: Final = 32
CHECK_PERIOD_S: Final = 0.5


_runs = itertools.count(1)


class Shape(msgspec.Struct, frozen=True):
    """How large a run is, and its cadence."""

    groups: int
    block_s: int
    flashblock_ms: int
    send_offset_ms: int
    chaos_s: float
    faults: int


SHAPES: Final = (
    Shape(3, 1, 250, -70, 3.0, 2),
    Shape(3, 1, 200, -110, 4.0, 3),
    Shape(5, 1, 250, -70, 3.0, 3),
    Shape(5, 2, 250, -110, 4.0, 4),
)


class Parts(msgspec.Struct, frozen=True, kw_only=True):
    """What a cluster is made of; a mutant replaces some of it."""

    variant: Variant = Variant()
    builder: type[Builder] = Builder
    upstreams_only: bool = False
    """Every op-node is of upstream's make."""
    alter: dict[str, Callable[[Any], None]] = {}
    """What is done to a component that was just made, by its kind."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """What a run is made of besides its seed; None is drawn from the seed."""

    kinds: tuple[str, ...] = tuple(faults.KINDS)
    shape: Shape | None = None
    schedule: tuple[FaultPlan, ...] | None = None
    lasts_s: float | None = None
    """How long every fault lasts."""
    fork_s: int | None = None
    """When a fork begins, seconds of the run."""
    whole_blocks: int | None = None
    """From when on blocks come whole, every 200 ms: Unix seconds."""
    stories: bool = False
    """Whether the cores keep their last facts and decisions, for who wants to read them."""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """One seed's outcome."""

    seed: int
    shape: Shape
    schedule: list[FaultPlan]
    history: list[Event]
    report: Report
    simulated_s: float
    cpu_s: float
    events: int
    leaders: int

    @property
    def passed(self) -> bool:
        """Whether nothing was broken."""
        return self.report.passed


class Cluster:
    """One run."""

    def __init__(self, seed: int, options: Options, parts: Parts | None = None) -> None:
        random = Random(f"schedule {seed}")
        self.seed = seed
        self.shape = options.shape or random.choice(SHAPES)
        self.clock = Clock(seed)  # type: ignore[abstract]
        self.network = Network(self.clock)
        self.history: list[Event] = []
        self.groups = [f"sequencer-{number}" for number in range(self.shape.groups)]
        self.skews: dict[str, list[float]] = {group: [float(GENESIS_TIME_S)] for group in self.groups}
        self.epochs: dict[int, str] = {}
        self._parts, self._keeps_stories = parts or Parts(), options.stories
        self._injuries = Injuries(self.network, self.groups, self.skews, self.history)
        end_s = STEADY_S + self.shape.chaos_s
        fork_s = options.fork_s or draw_fork(seed, end_s)
        self.fork_at = None if fork_s is None else GENESIS_TIME_S + fork_s
        self.whole_from = draw_whole_blocks(seed, end_s) if options.whole_blocks is None else options.whole_blocks
        """From when on blocks come whole, every 200 ms; 0: from the first one."""
        self.schedule = (
            list(options.schedule)
            if options.schedule is not None
            else draw_schedule(random, self.groups, options.kinds, STEADY_S, end_s, self.shape.faults)
        )
        if options.lasts_s is not None:
            lasting = {"lasts_s": options.lasts_s}
            self.schedule = [msgspec.structs.replace(plan, **lasting) for plan in self.schedule]
        self._build()

    # Putting it together

    def _build(self) -> None:
        shape, network, parts = self.shape, self.network, self._parts
        config = RollupConfig(
            l2_chain_id=901,
            genesis_hash=GENESIS_HASH,
            genesis_time=GENESIS_TIME_S,
            genesis_l1=l1_seen(0.0).first_block.id,
            system_config=SystemConfig(gas_limit=140_000_000),
            block_time_s=shape.block_s,
            karst_time=self.fork_at,
            denim_time=self.whole_from,
        )
        timing = FlashblockTiming(shape.block_s * 1000, shape.flashblock_ms, shape.send_offset_ms)
        clients = [f"{group}/{kind}" for group in self.groups for kind in ("fallback-el", "builder")]
        fleet = Random(f"op-nodes {self.seed}")
        upstreams_share = fleet.choice(UPSTREAMS_SHARES)
        for name in self.groups:
            l1 = l1_seen(fleet.uniform(0, L1_LATE_S_MAX))
            upstreams = fleet.random() < upstreams_share or parts.upstreams_only
            group = Group(name, tuple(self.groups), config, l1, shape.flashblock_ms, self.skews[name], upstreams)
            others = [client for client in clients if not client.startswith(name)]
            make_builder = partial(self._make_builder, others, timing, self.skews[name])
            voted = partial(self._injuries.on_voted, name)
            network.add(f"{name}/fallback-el", name, partial(self._make_el, others), ChainDisk().begin(GENESIS_TIME_S))
            network.add(f"{name}/builder", name, make_builder, ChainDisk().begin(GENESIS_TIME_S))
            network.add(
                f"{name}/rollup-boost", name, self._made("rollup-boost", partial(make_rollup_boost, network, group))
            )
            network.add(f"{name}/op-node", name, self._made("op-node", partial(make_op_node, network, group)))
            conductor = partial(make_conductor, network, group, parts.variant, voted)
            network.add(f"{name}/conductor", name, self._made("conductor", conductor), RaftDisk())
        self._build_edge(clients)

    def _made(self, kind: str, make: Callable[[Process, Any], Any]) -> Callable[[Process, Any], Any]:
        alter = self._parts.alter.get(kind, lambda component: None)

        def made(process: Process, disk: Any) -> Any:
            component = make(process, disk)
            if not self._keeps_stories:
                core_of(component).story = NullStory(self.clock.draw)
            alter(component)
            return component

        return made

    def _make_el(self, others: list[str], process: Process, disk: ChainDisk) -> FallbackEl:
        return FallbackEl(self.network, process, disk, others)

    def _make_builder(
        self, others: list[str], timing: FlashblockTiming, skew: list[float], process: Process, disk: ChainDisk
    ) -> Builder:
        return self._parts.builder(self.network, process, disk, others, timing, skew)

    def _build_edge(self, clients: list[str]) -> None:
        network, record = self.network, self.history.append
        proxies = {f"proxy-{number}": f"proxy-{number}:{PUBLIC_PORT}" for number in range(2)}
        doors = [f"{group}/conductor:{STREAM_PORT}" for group in self.groups]
        for proxy in proxies:
            network.add(proxy, EDGE, self._made("proxy", partial(make_proxy, network, doors)))
        addresses = list(proxies.values())
        rpc_disk = ChainDisk().begin(GENESIS_TIME_S)
        network.add(
            "rpc-node",
            EDGE,
            lambda process, disk: RpcNode(network, process, disk, addresses, clients, record),
            rpc_disk,
        )
        all_doors = [(address, True) for address in addresses] + [(door, False) for door in doors]
        network.add("witness", EDGE, lambda process, _: Witness(network, process, all_doors, record))
        period_s = self.shape.flashblock_ms / 1000 / 2
        network.add("clients", EDGE, lambda process, _: Senders(network, process, clients, period_s, 4, record))
        for slot in network.slots.values():
            self.clock.at(0.02 * self.clock.draw(), None, slot.start)
        for number, plan in enumerate(self.schedule):
            self.clock.at(plan.at, None, self._injuries.inflict, number, plan)

    # Running it

    def run(self) -> Run:
        """Through steady state, faults and healing to the verdict."""
        began = time.process_time()
        with _without_collector():
            end_s = max([STEADY_S + self.shape.chaos_s, *(plan.at + plan.lasts_s for plan in self.schedule)]) + 0.2
            self._run_to(end_s)
            self._injuries.heal()
            settled = self._settle(end_s)
            self._read_chain()
            simulated_s = self.clock.now
            self.clock.end()
        report = judge(self.history, self.shape.groups, self.shape.block_s)
        if not settled:
            stuck = Violation(UNSETTLED, self._describe())
            report = msgspec.structs.replace(report, violations=(*report.violations, stuck))
        return Run(
            seed=self.seed,
            shape=self.shape,
            schedule=self.schedule,
            history=self.history,
            report=report,
            simulated_s=simulated_s,
            cpu_s=time.process_time() - began,
            events=self.clock.events,
            leaders=len({event.epoch for event in self.history if isinstance(event, Seen) and event.epoch}),
        )

    def _run_to(self, end_s: float) -> None:
        while self.clock.now < end_s:
            self.clock.run(min(end_s, self.clock.now + CHECK_PERIOD_S))
            self.check()

    def check(self) -> None:
        """Every component's own invariants."""
        for slot in self.network.slots.values():
            if slot.component is not None:
                slot.component.check()

    def _settle(self, since_s: float) -> bool:
        """Go on until every chain stands on one new block; False when that does not come to pass."""
        target = max(client.head.number for client in self._clients()) + SETTLED_BLOCKS
        while self.clock.now < since_s + SETTLE_S_MAX:
            self._run_to(self.clock.now + SETTLE_STEP_S)
            if all(client.head.number >= target for client in self._clients()):
                return True
        return False

    def _clients(self) -> Iterator[Client]:
        for slot in self.network.slots.values():
            if isinstance(slot.component, Client):
                yield slot.component

    def _read_chain(self) -> None:
        for slot in self.network.slots.values():
            client = slot.component.chain if isinstance(slot.component, RpcNode) else slot.component
            if not isinstance(client, Client):
                continue
            for number in range(1, client.head.number + 1):
                block = client.block(number)
                hashes = tuple(data(transaction_hash(raw)) for raw in block.transactions)
                parent_time = client.block(number - 1).timestamp
                begins_fork = self.fork_at is not None and parent_time < self.fork_at <= block.timestamp
                whole = read_millis_part(block.transactions) is not None
                quiet = has_only_deposits(block.transactions) and (begins_fork or not whole)
                sealed = SealedBlock(slot.name, number, data(block.hash), data(block.parent_hash), hashes, quiet)
                self.history.append(sealed)

    def _describe(self) -> str:
        heads = {
            slot.name: slot.component.head.number
            for slot in self.network.slots.values()
            if isinstance(slot.component, Client)
        }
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
        return f"after {SETTLE_S_MAX:.0f} s without faults not every chain has grown: heads {heads}, conductors {raft}"


def l1_seen(late_s: float) -> SimulatedL1:
    """L1 as one op-node sees it."""
    return SimulatedL1(b"simulation", GENESIS_TIME_S, L1_BLOCK_S, late_s=late_s)


def draw_fork(seed: int, end_s: float) -> int | None:
    """When a fork begins, in every third run: its first block holds deposits only, and nobody streams it."""
    random = Random(f"fork {seed}")
    return random.randint(2, int(end_s)) if random.random() < FORKS_SHARE else None


def draw_whole_blocks(seed: int, end_s: float) -> int | None:
    """From when on blocks come whole, in two runs of three: from the first one, or in the middle."""
    random = Random(f"whole blocks {seed}")
    return random.choice((None, 0, GENESIS_TIME_S + random.randint(2, int(end_s))))


def simulate(seed: int, options: Options | None = None, parts: Parts | None = None) -> Run:
    """Run one seed; an exception is our own bug and says so."""
    return Cluster(seed, options or Options(), parts).run()


@contextmanager
def _without_collector() -> Iterator[None]:
    """A run is short and its garbage small: looking for it each time would cost a tenth of the time."""
    enabled = gc.isenabled()
    if next(_runs) % RUNS_PER_COLLECTION == 0:
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            if not gc.get_freeze_count():  # what others have frozen stays so
                gc.freeze()
                gc.unfreeze()  # so all of it counts as old, and is not looked through at once
            gc.enable()
