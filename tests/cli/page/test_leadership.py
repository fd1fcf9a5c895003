"""The leader and the quorum that the live page derives from the conductors' statuses."""

import pytest

from flashblocks.actors.cluster.status import parse_status
from flashblocks.cli.page.leadership import HALTED, NO_QUORUM, find_leadership
from tests.support.endpoints import make_group


def conductor(role="follower", links="abcde", epoch=3, rejoining=False, **fields):
    return {"role": role, "epoch": epoch, "raft": {"connected": list(links), "rejoining": rejoining}, **fields}


LEADER = conductor("leader")
FOLLOWER = conductor()
PAUSED = {"switches": {"paused": True}}
CASES = {
    "three of five respond": ("abcde", [LEADER, FOLLOWER, FOLLOWER], "a", ""),
    "the leader has yet to notice that two of five respond": ("abcde", [LEADER, FOLLOWER], "", NO_QUORUM),
    "an election": ("abc", [FOLLOWER, FOLLOWER], "", ""),
    "a partitioned leader": ("abc", [conductor("leader", ""), conductor("leader", "c", 4), FOLLOWER], "b", ""),
    "three partitions": ("abcde", [conductor(links=links) for links in ("b", "a", "d", "c", "")], "", NO_QUORUM),
    "non-voters do not count": ("ade", [LEADER, FOLLOWER, FOLLOWER], "", NO_QUORUM),
    "non-voters are not needed": ("a", [LEADER], "a", ""),
    "a lost disk": ("abc", [FOLLOWER, conductor(rejoining=True)], "", NO_QUORUM),
    "an override": ("abc", [conductor("overridden")], "a", NO_QUORUM),
    "a halt": ("abc", [conductor("leader", **PAUSED), FOLLOWER], "a", HALTED),
    "a paused leader that sequences": ("abc", [conductor("leader", active=True, **PAUSED), FOLLOWER], "a", ""),
    "op-conductor": ("abc", [{"role": "follower"}, {"role": "leader"}], "b", ""),
}


@pytest.mark.parametrize(("voters", "statuses", "leader", "reason_to_stall"), CASES.values(), ids=CASES)
def test_leader_and_reason_to_stall(voters, statuses, leader, reason_to_stall):
    conductors = [(make_group(name), parse_status(status)) for name, status in zip("abcde", statuses, strict=False)]
    found = find_leadership(conductors, set(voters))
    assert (found.group, found.reason_to_stall) == (leader, reason_to_stall)
