"""The definition of a drill: the fault it injects, its target, and the expected behaviour of the stream."""

import random
from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.chaos.expectation import RecoveryBound, StreamExpectation
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.target import DrillError, DrillTarget


class FaultContext(msgspec.Struct, frozen=True):
    """Inputs for creating a fault: the cluster, its current leader and followers, and the drill's seeded generator."""

    target: DrillTarget
    leader: Group
    followers: list[Group]
    random: random.Random

    def random_followers(self, count: int) -> list[Group]:
        """Return `count` randomly chosen follower groups. Raises DrillError if the cluster has fewer."""
        if count > len(self.followers):
            raise DrillError(f"the drill needs {count} followers, but the cluster has {len(self.followers)}")
        return self.random.sample(self.followers, count)

    def all_groups(self) -> list[Group]:
        """Return all groups, the leader first."""
        return [self.leader, *self.followers]


class Scenario(msgspec.Struct, frozen=True):
    """The body of a custom drill: a function that receives the `Chain` and injects faults by any means."""

    function: Callable[[Any], object]


class DrillEntry(msgspec.Struct, frozen=True, kw_only=True):
    """What `drill list` shows of a drill."""

    name: str
    title: str
    row: str
    """The failure scenario that the drill covers; listed as `row` in `drill list --json`."""
    expect: StreamExpectation = StreamExpectation.CONTINUES
    bound: RecoveryBound | None = None
    guarantees: tuple[int, ...] = (1, 2, 3, 4, 5, 6)
    groups_min: int = 3
    slow: bool = False
    """Whether the drill takes over a minute, which excludes it from `drill run all`."""


class Drill(DrillEntry, frozen=True, kw_only=True):
    """A built-in or custom drill. `fault` creates a new fault for each run, or is a scenario that each run calls."""

    fault: Callable[[FaultContext], Fault] | Scenario
    destroys_cluster: bool = False
    """Whether the drill kills a process that is never restarted, so that no other drill can follow on the cluster."""
    is_irreversible: bool = False
    """Whether the cluster cannot undo the drill by itself. On a stored chain, it runs only if it is named in full."""
    needs_dev_chain: bool = False
    """Whether the drill needs a development chain. A temporary cluster is one only if all its drills need that."""
    needs_pruned_chain: bool = False
    """Whether a temporary cluster must have pruned its first blocks before the drill starts."""
    preconditions: tuple[Callable[[DrillTarget], str | None], ...] = ()
    """Checks that each return why the drill cannot run on this machine or cluster, or None if it can."""

    def skip_reason(self, target: DrillTarget) -> str | None:
        """Return why this drill cannot run on the cluster, or None if it can."""
        found = len(target.groups())
        if found < self.groups_min:
            return f"the drill needs {self.groups_min} groups, but the cluster has {found}"
        return next((text for precondition in self.preconditions if (text := precondition(target)) is not None), None)
