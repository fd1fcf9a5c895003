"""The sealed blocks of an override survive a restart of its group, although no operator repeats the override."""

import pytest

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.actors.component.override_file import OVERRIDE_FILE, read_override, write_override
from flashblocks.conductor.rejoin import CONFLICT_REASON
from tests.chaos.simulation.overrides import (
    assert_chain_continues,
    lead_alone,
    override_the_leader_of_dead_peers,
    state_of,
)
from tests.chaos.simulation.scenario import Scenario, require

pytestmark = pytest.mark.extended


def raft_directory(s, group):
    return s.slot(group).disk.path / "raft"


def act_on_group(s, action, group):
    for component in GROUP_COMPONENTS:
        s.act(action, group, component=component)


def head_within_a_block(s, group):
    """Wait until the clients have inserted the newest sealed block, and return it."""
    require(s.until(lambda: (block := state_of(s, group).open_block) and block.last_index == 1, 2.0), "a block is open")
    return state_of(s, group).head


def assert_kept(s, group, head):
    assert s.until(lambda: all(state_of(s, each).is_canonical(*head) for each in s.groups), 10.0)
    assert [each.reason for each in state_of(s, group).rewinds] in ([], [CONFLICT_REASON])
    assert_chain_continues(s, group)
    assert not any((raft_directory(s, each) / OVERRIDE_FILE).exists() for each in s.groups)


@pytest.mark.parametrize("is_cleared", [False, pytest.param(True, marks=pytest.mark.release)])
def test_blocks_survive_a_restart_of_the_conductor(is_cleared):
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        head = head_within_a_block(s, leader)
        if is_cleared:
            s.call(leader, "conductor_overrideLeader", False)
            s.wait(0.1)
        s.act("kill", leader)
        s.act("start", leader)
        s.wait(1.5)
        assert not s.conductor(leader).state_selector.override_active
        s.act("start", *others)
        assert_kept(s, leader, head)


@pytest.mark.parametrize(("groups", "is_old_leader"), [(3, True), pytest.param(5, False, marks=pytest.mark.release)])
def test_peers_that_were_told_of_the_override_wait_for_its_group(groups, is_old_leader):
    with Scenario(groups) as s:
        alone = s.leader if is_old_leader else s.followers[0]
        others = [each for each in s.groups if each != alone]
        s.act("kill", *others)
        s.wait(0.5)
        lead_alone(s, alone, 4.0)
        head = head_within_a_block(s, alone)
        act_on_group(s, "kill", alone)
        for group in others:
            write_override(raft_directory(s, group), read_override(raft_directory(s, alone)))
        s.act("start", *others)
        s.wait(3.0)
        s.act("start", alone)
        s.wait(3.0)  # its op-node is later still
        for component in (each for each in GROUP_COMPONENTS if each != "conductor"):
            s.act("start", alone, component=component)
        assert_kept(s, alone, head)


def test_restart_after_the_quorum_has_outvoted_the_override_changes_nothing():
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        epoch = state_of(s, leader).epoch
        s.act("kill", leader)
        s.act("start", *others)
        require(s.until(lambda: state_of(s, others[0]).epoch > epoch, 5.0), "the others have claimed an epoch")
        assert_chain_continues(s, others[0])
        head = state_of(s, others[0]).head
        s.act("start", leader)
        assert_kept(s, leader, head)
        assert not state_of(s, leader).rewinds
