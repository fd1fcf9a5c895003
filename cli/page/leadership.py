"""Which group leads and whether there is a quorum, according to the conductors' statuses."""

from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from flashblocks.actors.cluster.client import select_leader
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.quorum import describe_missing_quorum
from flashblocks.actors.cluster.status import Status

NO_QUORUM: Final = "there is no quorum"
HALTED: Final = "an operator has halted the chain"


class Leadership(NamedTuple):
    """The leading group and its epoch. `group` is empty if there is no leader."""

    group: str = ""
    epoch: int = 0
    quorum_problem: str = ""
    """Why there is no quorum, or "" if there is one."""
    is_halted: bool = False
    """Whether an operator has switched off the conductors, and no sequencer runs."""

    @property
    def reason_to_stall(self) -> str:
        """Why the chain may stand still without violating a guarantee, or "" if it must advance."""
        return NO_QUORUM if self.quorum_problem else HALTED if self.is_halted else ""


def find_leadership(conductors: Sequence[tuple[Group, Status]], voters: Set[str]) -> Leadership:
    """Return the leadership, given the conductors that respond. Without a quorum, only an override leads."""
    problem = describe_missing_quorum(conductors, voters)
    leader = select_leader(each for each in conductors if not problem or each[1].role == "overridden")
    if leader is None:
        return Leadership("", 0, problem, all(status.is_switched_off for _, status in conductors))
    group, status = leader
    return Leadership(group.name, status.epoch, problem, status.is_switched_off and not status.active)
