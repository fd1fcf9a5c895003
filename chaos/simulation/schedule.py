"""Fault schedules: lists of timed faults that are generated from a seed and can be replayed exactly."""

import math
from collections.abc import Sequence
from random import Random
from typing import Final

import msgspec

from flashblocks.actors.component.fault_points import FAULT_POINTS

COMPONENTS: Final = ("conductor", "op-node", "rollup-boost", "builder", "fallback-el")
PROXIES: Final = ("proxy-0", "proxy-1")
RPC_NODES: Final = ("rpc-0", "rpc-1")
INGRESS: Final = "ingress-0"
EDGE_COMPONENTS: Final = (*PROXIES, *RPC_NODES, INGRESS)
ANY_EDGE: Final = "edge"
GROUP: Final = "group"

CRASH = "crash"
HANG = "hang"
SLOW = "slow"
PARTITION = "partition"
DEAF = "deaf"
MUTE = "mute"
BRIDGE = "bridge"
LOSSY_NETWORK = "weather"
BREAK_CONNECTIONS = "unlink"
TRANSFER = "transfer"
REWIND = "rewind"
POISON = "poison"
LOSE_JOURNAL = "lose-journal"
MAJORITY = "majority"
KILL_ALL = "everybody"
CLOCK = "clock"
BOUNCE_VOTERS = "bounce-voters"
STAGE = "stage"
NO_BUILDERS = "no-builders"
WRONG_ROOTS = "lie"
OUTDATED = "outdated"
POWER_LOSS = "power"
REPLACE_DISK = "new-disk"
DEMOTE = "demote"
REMOVE = "remove"
REPLACE_GROUP = "new-group"
WRONG_VOTER = "wrong-voter"
L1_REORG = "reorg"
RESET = "reset"
EXECUTION_MODE = "mode"
RECOVER_MODE = "recover"
BAD_SECTOR = "bad-sector"
FULL_DISK = "full-disk"
SLOW_DISK = "slow-disk"
FAILED_SYNC = "failed-sync"
POWER_LOSS_IN_SYNC = "power-in-sync"
EDGE_POWER_LOSS = "edge-power"
WRONG_CLOCK = "wrong-clock"
CLOCK_DRIFT = "clock-drift"
OVERRIDE = "override"
PAUSE = "pause"
BLOCKED_LOOP = "blocked-loop"
EDGE_CUT = "edge-cut"
GROW = "grow"
COMPETING_CHANGES = "competing-changes"

CLOCK_JUMP_S_MAX: Final = 2.0

STAGES: Final = tuple(FAULT_POINTS)
"""The fault points at which a commit can be interrupted."""

KINDS: Final = {
    CRASH: "SIGKILL a component or a whole group, and restart it later",
    HANG: "SIGSTOP a component or a whole group, and resume it later",
    SLOW: "a component takes several milliseconds to process each event",
    PARTITION: "a minority of the groups is cut off from the rest",
    DEAF: "one group's inbound traffic from the other groups is dropped",
    MUTE: "one group's outbound traffic to the other groups is dropped",
    BRIDGE: "the groups are split into two halves, with one bridging group that reaches both",
    LOSSY_NETWORK: "messages between groups are lost and delayed",
    BREAK_CONNECTIONS: "every WebSocket of a component breaks",
    TRANSFER: "an operator transfers leadership",
    REWIND: "an operator rewinds the chain by any number of blocks, or discards the open block",
    POISON: "an invalid block is sealed, and the chain halts until an operator rewinds it",
    LOSE_JOURNAL: "a conductor is killed and its journal is damaged",
    MAJORITY: "a majority of the groups is killed and later restarted; the chain must halt meanwhile",
    KILL_ALL: "all groups, and in half of the cases the edge too, are killed at once and later restarted",
    CLOCK: "the wall clock of one group jumps by up to two seconds",
    NO_BUILDERS: "the builders of all groups are killed, so the fallback ELs must build",
    OUTDATED: "one group has another schedule of network upgrades until it is restarted",
    WRONG_ROOTS: "a builder publishes flashblocks whose roots differ from its execution result",
    STAGE: "the leader's conductor or op-node dies at one stage of a commit",
    BOUNCE_VOTERS: "the leader is killed, the groups are split in two, and members restart right after voting",
    POWER_LOSS: "one group or all of them lose power, and with it some or all of their unsynced writes",
    REPLACE_DISK: "a component or a whole group is killed, and restarted with an empty disk",
    DEMOTE: "an operator makes a voter a non-voter, and later promotes it",
    REMOVE: "an operator removes a member, which keeps running, and later adds it again",
    REPLACE_GROUP: "an operator removes a group, and later adds a new one with empty disks",
    WRONG_VOTER: "an operator tries to add a voter at a wrong port",
    L1_REORG: "L1 replaces its newest blocks, which may orphan an origin in use",
    RESET: "an operator resets an op-node's derivation pipeline",
    EXECUTION_MODE: "an operator sets every rollup-boost to dry_run or disabled, and later back",
    RECOVER_MODE: "an operator makes every op-node build blocks without the pool, and later ends that",
    BAD_SECTOR: "a component is killed, and a sector of one of its files is zeroed, changed, reverted or cut off",
    FULL_DISK: "the disk of a component or a group has no space for a file to grow",
    SLOW_DISK: "each sync of a component or a group takes up to 0.4 s",
    FAILED_SYNC: "each sync of a component or a group fails, and the kernel takes the data for written",
    POWER_LOSS_IN_SYNC: "a group loses power between a write to its Raft journal and the end of the sync",
    EDGE_POWER_LOSS: "the proxies, the rpc-nodes and the ingress lose power",
    WRONG_CLOCK: "the wall clock of one group is set ahead or back by four seconds to a day",
    CLOCK_DRIFT: "the wall clock of one group runs too fast or too slow",
    OVERRIDE: "the other conductors are killed or cut off, and an operator makes one group lead alone meanwhile",
    PAUSE: "an operator pauses a conductor, and later resumes it",
    BLOCKED_LOOP: "a conductor's event loop is blocked, while its Raft thread runs",
    EDGE_CUT: "the edge cannot reach one port of a group, or any of them",
    GROW: "the cluster starts with fewer members, or with one, and an operator adds the others",
    COMPETING_CHANGES: "an isolated leader and its successor each remove another member, and both are added again",
}
"""The description of every fault kind."""
UPSTREAM_KINDS: Final = (L1_REORG, RESET, EXECUTION_MODE, RECOVER_MODE)
"""The kinds that need upstream's programs."""
COMMON_KINDS: Final = tuple(kind for kind in KINDS if kind not in UPSTREAM_KINDS)
STOPPING_KINDS: Final = (MAJORITY, KILL_ALL, BOUNCE_VOTERS, POISON, EDGE_POWER_LOSS, RECOVER_MODE)
"""The kinds that leave no quorum, no proxy, or nothing to stream."""
GROUPLESS_KINDS: Final = (LOSSY_NETWORK, REWIND, WRONG_VOTER, L1_REORG, EXECUTION_MODE)
"""The kinds that take no group out of service."""
VOTING_KINDS: Final = (SLOW, BREAK_CONNECTIONS, TRANSFER, CLOCK, NO_BUILDERS, WRONG_ROOTS, OUTDATED, RESET, EDGE_CUT)
"""The kinds with which a group still counts toward the quorum, whichever component they hit."""
LASTING_KINDS: Final = (CRASH, HANG, PARTITION, DEAF, MUTE, FULL_DISK, WRONG_CLOCK, BLOCKED_LOOP, EDGE_CUT)
"""The kinds that can keep one group broken in the liveness phase."""

WEIGHTS: Final = {
    CRASH: 20,
    HANG: 7,
    SLOW: 2,
    PARTITION: 4,
    DEAF: 2,
    MUTE: 2,
    BRIDGE: 2,
    LOSSY_NETWORK: 3,
    BREAK_CONNECTIONS: 3,
    TRANSFER: 4,
    REWIND: 12,
    POISON: 1,
    LOSE_JOURNAL: 1,
    MAJORITY: 1,
    KILL_ALL: 2,
    CLOCK: 1,
    BOUNCE_VOTERS: 1,
    STAGE: 4,
    NO_BUILDERS: 2,
    WRONG_ROOTS: 2,
    OUTDATED: 1,
    POWER_LOSS: 5,
    REPLACE_DISK: 6,
    DEMOTE: 2,
    REMOVE: 4,
    REPLACE_GROUP: 4,
    WRONG_VOTER: 1,
    L1_REORG: 12,
    RESET: 6,
    EXECUTION_MODE: 6,
    RECOVER_MODE: 4,
    BAD_SECTOR: 5,
    FULL_DISK: 2,
    SLOW_DISK: 2,
    FAILED_SYNC: 2,
    POWER_LOSS_IN_SYNC: 2,
    EDGE_POWER_LOSS: 2,
    WRONG_CLOCK: 3,
    CLOCK_DRIFT: 2,
    OVERRIDE: 8,
    PAUSE: 3,
    BLOCKED_LOOP: 2,
    EDGE_CUT: 3,
    GROW: 4,
    COMPETING_CHANGES: 3,
}

LEADER: Final = "leader"
"""Placeholder group name for whichever group leads when the fault starts."""

# The targets of process faults. A repeated target is more likely.
TARGETS: Final = (*COMPONENTS, *COMPONENTS, "builder", "fallback-el", GROUP, GROUP, *[ANY_EDGE] * 6)
EDGE_TARGETS: Final = (*PROXIES, *RPC_NODES, *RPC_NODES, INGRESS, INGRESS, INGRESS)
DISK_TARGETS: Final = ("conductor", "builder", "fallback-el", GROUP, GROUP, ANY_EDGE)
SECTOR_TARGETS: Final = ("conductor", "conductor", "builder", "fallback-el", ANY_EDGE, ANY_EDGE)
STORING_EDGE_TARGETS: Final = (*RPC_NODES, INGRESS, INGRESS)
EDGE_CUT_TARGETS: Final = ("conductor", "builder", "fallback-el", GROUP, GROUP)
LASTING_TARGETS: Final = (*COMPONENTS, "op-node", "rollup-boost", "fallback-el", GROUP)


class FaultPlan(msgspec.Struct, frozen=True):
    """A scheduled fault: start time in run seconds, kind, target (`leader`, a group or an edge component), duration."""

    at: float
    kind: str
    group: str
    component: str
    lasts_s: float
    draw: float
    """A random value in 0..1 that determines the fault's remaining parameters."""

    @property
    def is_total_power_loss(self) -> bool:
        """Whether all groups lose power."""
        return self.kind == POWER_LOSS and self.draw < 0.5

    @property
    def stops_the_stream(self) -> bool:
        """Whether nothing can be streamed while the fault lasts."""
        return self.kind in STOPPING_KINDS or self.is_total_power_loss

    def slot_names(self, group: str) -> list[str]:
        """Return the names of the targets' slots. `group` is the one that the target has turned out to be."""
        if self.group in EDGE_COMPONENTS:
            return [self.group]
        return [f"{group}/{each}" for each in (COMPONENTS if self.component == GROUP else (self.component,))]

    def __str__(self) -> str:
        where = f"{self.group}/{self.component}" if self.component else self.group
        duration = "the liveness phase" if self.lasts_s == math.inf else f"{self.lasts_s:.2f} s"
        return f"{self.at:6.3f} s  {self.kind} {where} for {duration}"


def costs_a_vote(kind: str, component: str) -> bool:
    """Return whether a fault may keep its group's Raft member from counting toward the quorum."""
    return kind not in VOTING_KINDS and (component == "conductor" or component not in COMPONENTS)


def random_schedule(
    random: Random,
    groups: Sequence[str],
    kinds: Sequence[str],
    begin_s: float,
    end_s: float,
    count: int,
) -> list[FaultPlan]:
    """Return `count` random faults that start between `begin_s` and `end_s`, sorted by time.

    Growth comes first, with one plan for each group that joins, so that the other faults can meet it or follow it.
    """
    weights = [WEIGHTS[kind] for kind in kinds]
    moments = sorted(begin_s + (end_s - begin_s) * random.random() for _ in range(count))
    plans = [
        _random_fault(random, groups, kind, at)
        for at, kind in zip(moments, random.choices(kinds, weights, k=count), strict=True)
    ]
    others = [plan for plan in plans if plan.kind != GROW]
    joining = () if others == plans else groups[random.choice((1, random.randrange(1, len(groups)))) :]
    return [*(FaultPlan(begin_s, GROW, group, "", _random_duration_s(random), 0.0) for group in joining), *others]


def lasting_fault(random: Random, kinds: Sequence[str], group: str, at: float, *, must_vote: bool) -> FaultPlan | None:
    """Return a random fault of one group that has no end, or None if none of `kinds` is suitable."""
    targets = {CRASH: LASTING_TARGETS, HANG: LASTING_TARGETS, EDGE_CUT: EDGE_CUT_TARGETS, BLOCKED_LOOP: ("conductor",)}
    plans = []
    weights = []
    for kind in LASTING_KINDS:
        components = targets.get(kind, (GROUP,))
        for component in components:
            if kind in kinds and not (must_vote and costs_a_vote(kind, component)):
                plans.append(FaultPlan(round(at, 4), kind, group, component, math.inf, round(random.random(), 6)))
                weights.append(WEIGHTS[kind] / len(components))
    return random.choices(plans, weights)[0] if plans else None


def _random_fault(random: Random, groups: Sequence[str], kind: str, at: float) -> FaultPlan:
    group = LEADER if random.random() < 0.65 else random.choice(groups)
    component = ""
    if kind in (CRASH, HANG, SLOW, BREAK_CONNECTIONS, REPLACE_DISK):
        component = random.choice(DISK_TARGETS if kind == REPLACE_DISK else TARGETS)
        if component == ANY_EDGE:
            group = random.choice(RPC_NODES if kind == REPLACE_DISK else EDGE_TARGETS)
            component = ""
    elif kind in (BAD_SECTOR, FULL_DISK, SLOW_DISK, FAILED_SYNC):
        component = random.choice(SECTOR_TARGETS if kind == BAD_SECTOR else DISK_TARGETS)
        if component == ANY_EDGE:
            group = random.choice(STORING_EDGE_TARGETS)
            component = ""
    elif kind == EDGE_CUT:
        component = random.choice(EDGE_CUT_TARGETS)
    return FaultPlan(round(at, 4), kind, group, component, _random_duration_s(random), round(random.random(), 6))


def _random_duration_s(random: Random) -> float:
    return round(random.choice((0.02, 0.1, 0.3, 0.6, 1.2, 2.5)) * (0.5 + random.random()), 3)
