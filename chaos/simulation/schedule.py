"""Fault schedules: lists of timed faults that are generated from a seed and can be replayed exactly."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

import msgspec

from flashblocks.actors.component.fault_points import FAULT_POINTS

COMPONENTS: Final = ("conductor", "op-node", "rollup-boost", "builder", "fallback-el")
EDGE_COMPONENTS: Final = ("proxy-0", "proxy-1", "rpc-node")
GROUP: Final = "group"

CRASH = "crash"
HANG = "hang"
SLOW = "slow"
PARTITION = "partition"
DEAF = "deaf"
MUTE = "mute"
BRIDGE = "bridge"
WEATHER = "weather"
UNLINK = "unlink"
TRANSFER = "transfer"
REWIND = "rewind"
POISON = "poison"
LOSE_JOURNAL = "lose-journal"
MAJORITY = "majority"
EVERYBODY = "everybody"
CLOCK = "clock"
BOUNCE_VOTERS = "bounce-voters"
STAGE = "stage"
NO_BUILDERS = "no-builders"
LIE = "lie"
OUTDATED = "outdated"

STAGES: Final = tuple(FAULT_POINTS)
"""The fault points at which a commit can be interrupted."""

KINDS: Final = {
    CRASH: "SIGKILL a component, or a whole group; it is started again after a while",
    HANG: "SIGSTOP a component, or a whole group, and wake it later",
    SLOW: "every event takes a component some milliseconds",
    PARTITION: "a minority of the groups is cut off from the rest",
    DEAF: "nothing reaches one group",
    MUTE: "nothing leaves one group",
    BRIDGE: "two halves that only one group in between can reach",
    WEATHER: "messages between groups are lost, doubled and delayed",
    UNLINK: "every WebSocket of a component breaks",
    TRANSFER: "an operator hands leadership on",
    REWIND: "a majority goes back by some blocks, or ends the open one, because an operator says so",
    POISON: "a block that nobody can execute is sealed, and nothing moves until an operator takes it back",
    LOSE_JOURNAL: "a conductor is killed and its journal is damaged",
    MAJORITY: "a majority of the groups is killed and comes back: nothing may move meanwhile",
    EVERYBODY: "all groups are killed at once and come back",
    CLOCK: "the wall clock of one group jumps by up to two seconds",
    NO_BUILDERS: "the builders of all groups are killed: the fallback ELs go on in their place",
    OUTDATED: "new rules begin, and one group was not told of them until it is started again",
    LIE: "a builder publishes flashblocks whose roots are not as executed",
    STAGE: "the leader's conductor or op-node dies at one stage of a commit",
    BOUNCE_VOTERS: "the leader is killed, two halves cannot reach each other, and members die as they have voted",
}
"""The description of every fault kind."""

WEIGHTS: Final = {
    CRASH: 8,
    HANG: 5,
    SLOW: 2,
    PARTITION: 4,
    DEAF: 2,
    MUTE: 2,
    BRIDGE: 2,
    WEATHER: 3,
    UNLINK: 3,
    TRANSFER: 4,
    REWIND: 3,
    POISON: 1,
    LOSE_JOURNAL: 1,
    MAJORITY: 1,
    EVERYBODY: 1,
    CLOCK: 1,
    BOUNCE_VOTERS: 1,
    STAGE: 4,
    NO_BUILDERS: 2,
    LIE: 2,
    OUTDATED: 2,
}

LEADER: Final = "leader"
"""Placeholder group name for whichever group leads when the fault starts."""


class FaultPlan(msgspec.Struct, frozen=True):
    """A scheduled fault: start time in run seconds, kind, target (`leader`, a group or an edge component), duration."""

    at: float
    kind: str
    group: str
    component: str
    lasts_s: float
    draw: float
    """A random value in 0..1 that determines the fault's remaining parameters."""

    def __str__(self) -> str:
        where = f"{self.group}/{self.component}" if self.component else self.group
        return f"{self.at:6.3f} s  {self.kind} {where} for {self.lasts_s:.2f} s"


def random_schedule(
    random: Random, groups: Sequence[str], kinds: Sequence[str], begin_s: float, end_s: float, count: int
) -> list[FaultPlan]:
    """Return `count` random faults that start between `begin_s` and `end_s`, sorted by time."""
    weights = [WEIGHTS[kind] for kind in kinds]
    moments = sorted(begin_s + (end_s - begin_s) * random.random() for _ in range(count))
    return [
        _random_fault(random, groups, kind, at)
        for at, kind in zip(moments, random.choices(kinds, weights, k=count), strict=True)
    ]


def _random_fault(random: Random, groups: Sequence[str], kind: str, at: float) -> FaultPlan:
    group = LEADER if random.random() < 0.65 else random.choice(groups)
    component = ""
    if kind in (CRASH, HANG, SLOW, UNLINK):
        component = random.choice((*COMPONENTS, *COMPONENTS, GROUP, "edge"))
        if component == "edge":
            group, component = random.choice(EDGE_COMPONENTS), ""
    lasts_s = round(random.choice((0.02, 0.1, 0.3, 0.6, 1.2, 2.5)) * (0.5 + random.random()), 3)
    return FaultPlan(round(at, 4), kind, group, component, lasts_s, round(random.random(), 6))
