"""Lost and damaged Raft data, combined with membership changes and with an even number of groups."""

import shutil

import pytest

from flashblocks.chaos.simulation import components
from tests.chaos.simulation.scenario import Scenario, require

FOUNDER = "sequencer-0"
LOG = "log-*.segment"
DISK = "disk"

pytestmark = pytest.mark.extended


def lose(s, group, *parts):
    for part in parts:
        if part == DISK:
            shutil.rmtree(s.slot(group).disk.path / "raft")
        else:
            s.damage(group, part)
    s.cluster._raft_rules.forget(group)


def await_snapshots(s):
    paths = [s.slot(group).disk.path / "raft" / "snapshot" for group in s.groups]
    require(s.until(lambda: all(path.exists() for path in paths), 30.0), "every member has a snapshot")


def assert_recovers(s, groups, head):
    assert s.until(lambda: all(s.head(group) > head + 1 for group in groups), 8.0)
    assert s.finish() == {}


@pytest.fixture
def started_by_hand(monkeypatch):
    """Give each conductor only itself and the earlier ones as its peers."""
    settings = components.ConductorSettings

    def configure(**fields):
        peers = {name: address for name, address in fields["raft_peers"].items() if name <= fields["name"]}
        return settings(**{**fields, "raft_peers": peers})

    monkeypatch.setattr(components, "ConductorSettings", configure)


def grow(s):
    for group in s.groups[1:]:
        s.call(FOUNDER, "conductor_addServerAsVoter", group, f"{group}/conductor:{components.RAFT_PORT}", 0)
        s.wait(2.0)
    require(sum(each.voter for each in s.conductor(FOUNDER).raft.members()) == len(s.groups), "all groups vote")


@pytest.mark.parametrize(
    ("groups", "places", "part"),
    [(2, [1], LOG), (2, [0], LOG), (2, [1], DISK), (2, [0], "vote"), (4, [0, 1], LOG), (4, [1, 2], DISK)],
    ids=str,
)
def test_half_of_the_groups_may_lose_their_data(groups, places, part):
    with Scenario(groups) as s:
        head = s.head(s.leader)
        victims = [[s.leader, *s.followers][place] for place in places]
        s.act("kill", *victims)
        for group in victims:
            lose(s, group, part)
        s.wait(1.0)
        s.act("start", *victims)
        assert_recovers(s, s.groups, head)


def test_four_groups_survive_a_damaged_log_beside_a_dead_leader():
    with Scenario(4) as s:
        head, others = s.head(s.leader), s.followers
        s.act("kill", s.leader, others[0])
        lose(s, others[0], LOG)
        s.act("start", others[0])
        assert_recovers(s, others, head)


@pytest.mark.parametrize(
    "parts", [("vote", "vote"), ("vote",) * 3, ("snapshot", "snapshot"), ("vote", "snapshot"), ("vote", LOG)], ids=str
)
def test_intact_logs_carry_a_damaged_majority_through_a_restart_of_all(parts):
    with Scenario() as s:
        if "snapshot" in parts:
            await_snapshots(s)
        head, groups = s.head(s.leader), [*s.followers, s.leader]
        s.act("kill", *groups)
        for group, part in zip(groups, parts, strict=False):
            lose(s, group, part)
        s.act("start", *groups)
        assert_recovers(s, groups, head)


def test_leader_whose_membership_change_was_lost_returns():
    with Scenario(5) as s:
        old, removed = s.leader, s.followers[-1]
        s.isolate(old)
        s.call(old, "conductor_removeServer", removed, 0)
        s.wait(1.5)
        other = next(group for group in s.followers if group not in (old, removed))
        s.call(s.leader, "conductor_removeServer", other, 0)
        s.wait(0.5)
        require(s.leader != old, "there is a new leader")
        require({s.conductor(each).raft.membership_version for each in (old, s.leader)} == {2}, "each has a change")
        s.reconnect()
        head = s.head(s.leader)
        assert s.until(lambda: s.head(old) > head, 5.0)
        assert {each.id for each in s.conductor(old).raft.members()} == set(s.groups) - {other}


def test_wiped_voter_rejoins_although_a_former_leader_takes_it_for_removed():
    with Scenario() as s:
        old, voters = s.leader, s.followers
        wiped = voters[0]
        s.isolate(old)
        s.call(old, "conductor_removeServer", wiped, 0)
        s.wait(1.5)
        s.call(s.leader, "conductor_removeServer", old, 0)
        s.wait(0.5)
        members = [{each.id for each in s.conductor(group).raft.members()} for group in (old, wiped)]
        require(members == [{old, voters[1]}, set(voters)], "each has removed the other")
        head = s.head(s.leader)
        s.act("kill", wiped)
        lose(s, wiped, DISK)
        s.wait(1.0)
        s.reconnect()
        s.act("start", wiped)
        assert s.until(lambda: all(s.head(group) > head + 1 for group in voters), 8.0)


@pytest.mark.usefixtures("started_by_hand")
@pytest.mark.parametrize(
    ("groups", "parts", "cut_s"),
    [(3, [LOG], 3.0), (3, ["vote", LOG], 3.0), (2, [LOG], 1.0), (3, [DISK], 0.0), (2, [DISK], 0.0)],
    ids=str,
)
def test_founder_of_a_grown_cluster_does_not_lead_alone(groups, parts, cut_s):
    with Scenario(groups) as s:
        grow(s)
        head = s.head(FOUNDER)
        s.act("kill", FOUNDER)
        lose(s, FOUNDER, *parts)
        s.wait(1.0)
        if cut_s:
            s.isolate(FOUNDER)
        s.act("start", FOUNDER)
        raft = s.conductor(FOUNDER).raft
        assert not s.until(lambda: raft.is_leader and len(raft.members()) == 1, cut_s + 1.0)
        s.reconnect()
        assert_recovers(s, s.groups, head)


@pytest.mark.usefixtures("started_by_hand")
def test_founder_of_a_grown_cluster_asks_for_its_peers():
    with Scenario() as s:
        grow(s)
        with s.clock.as_running_loop():
            (problem,), *others = (s.conductor(group).status()["problems"] for group in s.groups)
        assert problem.startswith("add sequencer-1, sequencer-2 to --raft-peers") and others == [[], []]
