"""Non-voting members, on five real Raft nodes with a virtual clock and an in-memory network."""

import shutil

import pytest

from flashblocks.raft.membership import MemberChange, encode_change
from flashblocks.raft.syncobj import SUCCESS
from tests.raft.simulated_members import CALM_S, SimulatedNode, SimulatedTransport, World, address_of, create_world, run
from tests.raft.simulation_steps import (
    append,
    is_ready_leader,
    partition,
    wait_for_claimed_leader,
    wait_for_leader,
)


@pytest.fixture
def world(tmp_path, monkeypatch):
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        world.non_voters = set(world.nodes)
        yield world


def elect(world: World) -> list[SimulatedNode]:
    """Return the nodes, the leader first."""
    leader = wait_for_claimed_leader(world)
    return [leader, *(node for node in world.nodes.values() if node is not leader)]


def set_suffrage(world: World, leader: SimulatedNode, node: SimulatedNode, voter: bool) -> bool:
    """Propose a promotion or demotion, and return whether it was committed."""
    reasons: list[int] = []
    change = MemberChange(node.name, address_of(node.name), voter)
    leader.consensus.propose_change(change, lambda result, reason: reasons.append(reason))
    run(world, 0.1, with_faults=False)
    return reasons == [SUCCESS]


def test_non_voters_receive_the_log_but_neither_commit_nor_elect(world, monkeypatch):
    leader, second, third, *non_voters = elect(world)
    assert all(set_suffrage(world, leader, node, voter=False) for node in non_voters)
    sent = set()
    send = SimulatedTransport.send

    def record(transport, node, message):
        sent.add((transport.name, message["type"]))
        return send(transport, node, message)

    monkeypatch.setattr(SimulatedTransport, "send", record)
    assert append(world, leader)
    assert all(node.consensus.state_machine.state == leader.consensus.state_machine.state for node in non_voters)

    second.crash()
    third.crash()
    assert not append(world, leader), "one of three voters is no quorum, even with two non-voters"
    run(world, 1.0, with_faults=False)
    assert not any(is_ready_leader(node) for node in world.nodes.values())

    second.start()
    assert wait_for_leader(world) in (leader, second)
    assert {kind for name, kind in sent if name in {node.name for node in non_voters}} == {
        "next_node_idx",
        "ask_time",
        "time",
    }


def test_voters_commit_without_the_non_voters_also_after_a_restart_from_a_snapshot(world):
    leader, second, _, *non_voters = elect(world)
    assert all(set_suffrage(world, leader, node, voter=False) for node in non_voters)
    world.proposes = True
    run(world, CALM_S, False, until=lambda: all(node.consensus._journal[0][1] > 10 for node in (leader, second)))
    world.proposes = False
    for node in world.nodes.values():
        node.crash()
    leader.start()
    second.start()
    assert append(world, wait_for_claimed_leader(world))


def test_member_that_missed_its_promotion_votes_for_a_candidate_that_did_not(world):
    leader, second, third, promoted, other = elect(world)
    assert all(set_suffrage(world, leader, node, voter=False) for node in (promoted, other))
    partition(world, [leader], [promoted])
    assert set_suffrage(world, leader, promoted, voter=True)
    leader.crash()
    assert promoted.name not in promoted.consensus.membership.voters
    assert wait_for_leader(world) in (second, third)


def test_leader_is_elected_when_only_the_demoted_member_could_have_received_its_demotion(world):
    leader, second, third, demoted, other = elect(world)
    assert set_suffrage(world, leader, other, voter=False)
    partition(world, [leader], [second, third, other])
    assert not set_suffrage(world, leader, demoted, voter=False)
    leader.crash()
    assert wait_for_leader(world) in (second, third, demoted)


def test_leadership_is_not_transferred_to_a_non_voter(world):
    leader, demoted, *_ = elect(world)
    assert set_suffrage(world, leader, demoted, voter=False)
    reasons = []
    leader.consensus.transfer_leadership(demoted.name, lambda result, reason: reasons.append(reason))
    assert reasons != [SUCCESS]
    assert append(world, leader)


def test_wiped_member_does_not_lead_alone_when_its_partly_refilled_log_has_no_other_voter(world):
    wiped, *others = elect(world)
    for node in world.nodes.values():
        node.crash()
    shutil.rmtree(wiped.settings.data_dir)
    wiped.start()
    for index, node in enumerate(others, start=2):
        wiped.consensus._journal.add(encode_change(MemberChange(node.name, address_of(node.name), False)), index, 1)
    assert wiped.consensus.membership.voters == {wiped.name}
    run(world, 1.0, with_faults=False)
    assert wiped.consensus.rejoin.is_active
