"""What `RaftNode` reports to its owner, and passes on from it."""

import asyncio
import errno
import os

import pytest
from msgspec.structs import astuple

from flashblocks.raft import node as node_module
from flashblocks.raft import syncobj
from flashblocks.raft.leader_loss import DISK_FULL
from flashblocks.raft.membership import MemberChange
from flashblocks.raft.node import Member, _to_outcome
from flashblocks.replicated_state.commands import Accepted, Claim, RejectionReason, UnknownOutcome, encode_command
from flashblocks.wire.protocol import PROTOCOL
from tests.raft.proposals import TIMEOUT_S, append, claim


@pytest.fixture
async def leader(make_group, until):
    """Return the running leader of a cluster of one. Its `group` has the callbacks' records."""
    group = make_group(1)
    await group.start()
    node = await group.leader()
    node.group = group
    return node


@pytest.mark.parametrize("reason", [syncobj.QUEUE_FULL, syncobj.NOT_LEADER, syncobj.MISSING_LEADER])
def test_only_a_command_that_never_entered_the_log_is_rejected(reason):
    expected = RejectionReason.QUEUE_FULL if reason == syncobj.QUEUE_FULL else RejectionReason.NOT_LEADER
    assert _to_outcome(None, reason).reason == expected
    assert _to_outcome(Accepted(), syncobj.SUCCESS) == Accepted()
    assert _to_outcome(Accepted(), syncobj.DISCARDED) == UnknownOutcome("discarded")
    assert _to_outcome(None, syncobj.SUCCESS) == UnknownOutcome("leader_changed")


async def test_stopped_node_claims_nothing(leader, make_group):
    await leader.close()
    for node in (leader, make_group(1).nodes["n0"]):
        node.set_group_head((1, bytes(32)))
        node.set_peers({"n0": leader.group.peers["n0"]}, {})
        node.announce(DISK_FULL)
        assert not node._requests
        assert (node.leader(), node.disk_full, node.status()["role"]) == (None, False, "stopped")
        assert "connected" not in node.status()
        assert [each[2:] for each in map(astuple, node.members())] == [(True, False, None, None, True, False, None)]
        assert await node.state_and_unapplied_commands() == (node.replicated_state, [])
        assert (await node.change_member(MemberChange("n0", None), TIMEOUT_S)).reason == RejectionReason.NOT_LEADER


async def test_status_describes_the_open_block(leader):
    assert (leader.status()["open_number"], leader.status()["voter"], leader.disk_full) == (None, True, False)
    await append(leader, await claim(leader))
    assert (leader.status()["open_number"], leader.status()["open_last_index"]) == (1, 0)
    assert leader.status()["protocol"] == PROTOCOL.highest


async def test_command_of_exactly_the_size_limit_is_proposed(leader, monkeypatch):
    monkeypatch.setattr(node_module, "ENTRY_SIZE_BYTES_MAX", len(encode_command(Claim(1, "n0"))))
    assert await leader.propose(Claim(1, "n0"), TIMEOUT_S) == Accepted()


@pytest.mark.parametrize(("error", "is_full"), [(errno.ENOSPC, True), (errno.EIO, False), (None, False)])
async def test_failure_ends_the_leadership_and_leaves_the_proposal_unknown(leader, until, monkeypatch, error, is_full):
    def fail(descriptor):
        raise OSError(error, "no sync") if error else ValueError("no sync")

    with monkeypatch.context() as failing:
        failing.setattr(os, "fdatasync", fail)
        assert await leader.propose(Claim(1, "n0"), TIMEOUT_S) == UnknownOutcome("closed")
    assert leader.group.faults == [leader.fault]
    assert "no sync" in leader.fault
    assert (leader.disk_full, leader.is_leader, leader.group.leadership_changes[-1][1]) == (is_full, False, False)
    await leader.close()
    await leader.start()
    assert (leader.disk_full, leader.fault) == (False, None)


async def test_priority_outlasts_a_restart(leader):
    assert not leader._consensus.elections.low_priority
    leader.set_low_priority(True)
    assert leader._consensus.elections.low_priority
    await leader.close()
    await leader.start()
    assert leader._consensus.elections.low_priority


async def test_member_change_that_is_not_committed_is_not_reported_as_done(leader, monkeypatch):
    monkeypatch.setattr(leader._consensus, "propose_change", lambda change, done: done(None, syncobj.DISCARDED))
    assert await leader.change_member(MemberChange("n1", "127.0.0.1:1"), TIMEOUT_S) == UnknownOutcome("discarded")


@pytest.mark.parametrize(
    ("others", "successor"),
    [
        ([("n1", True, True, 5), ("n2", True, True, 4), ("n3", False, True, 6), ("n4", True, False, 6)], "n1"),
        ([("n1", True, True, 1), ("n2", True, True, None)], "n1"),
        ([("n1", True, False, 5)], None),
    ],
)
async def test_successor_is_the_connected_voter_with_the_longest_log(make_group, others, successor):
    node = make_group(1).nodes["n0"]
    node.members = lambda: [Member(name, "", *rest, 0) for name, *rest in [("n0", True, True, 9), *others]]
    assert node._best_successor() == successor


async def test_followers_learn_an_announcement_and_the_leader_their_heads_and_addresses(make_group, until):
    group = make_group(2)
    await group.start()
    leader = await group.leader()
    (follower,) = (node for node in group.nodes.values() if node is not leader)
    follower.announce(DISK_FULL)
    assert not follower._requests
    follower.set_group_head((7, bytes(32)))
    await until(lambda: [each.group_head for each in leader.members() if each.reports_head] == [(7, bytes(32))])
    leader.announce(DISK_FULL)
    await until(lambda: DISK_FULL in group.leader_losses[follower.node_id])
    leader.set_peers({**group.peers, follower.node_id: "127.0.0.1:1"}, {})
    await until(lambda: "127.0.0.1:1" in [each.address for each in leader.members()])
    await leader.close()
    await leader.start()
    assert "127.0.0.1:1" in [each.address for each in leader.members()]


async def test_transfer_that_its_target_ignores_blocks_proposals_and_ends_unknown(make_group, until):
    group = make_group(2)
    await group.start()
    leader = await group.leader()
    requested_at = []

    async def request_takeover(target):
        requested_at.append(asyncio.get_running_loop().time())
        return True

    leader._request_takeover = request_takeover
    transfer = asyncio.create_task(leader.transfer_leadership(None, 3 * node_module.TRANSFER_RESEND_S))
    await asyncio.sleep(0)
    assert (await leader.propose(Claim(9, "n0"), TIMEOUT_S)).reason == RejectionReason.TRANSFERRING
    assert (await leader.transfer_leadership(None, TIMEOUT_S)).reason == RejectionReason.TRANSFERRING
    assert await transfer == UnknownOutcome("timeout")
    assert 1 <= len(requested_at) <= 4
    await claim(leader)


async def test_member_at_an_address_is_identified_by_its_certificate(leader):
    assert await leader.identify(leader.group.peers["n0"]) == "n0"


async def test_clocks_are_compared_only_after_the_start(leader, make_group):
    assert make_group(1).nodes["n0"].clock_offsets() is None
    assert leader.clock_offsets() == (0, 0)
