"""Tests of `RaftNode`'s asyncio interface, with three members in this process on real sockets."""

import asyncio
import hashlib
import os
import socket
import threading

import pytest

from flashblocks.raft.journal import JournalDamaged, quarantine_journal
from flashblocks.raft.node import LeadershipTransferred, RaftNode
from flashblocks.raft.settings import RaftSettings
from flashblocks.replicated_state.commands import UnknownOutcome
from flashblocks.replicated_state.state_machine import (
    Accepted,
    Append,
    BlockSealed,
    Claim,
    EpochClaimed,
    FlashblockAppended,
    Rejected,
    RejectionReason,
    SnapshotRestored,
)
from flashblocks.wire.chain_identity import OtherChainData
from tests.raft.member import next_append
from tests.raft.proposals import TIMEOUT_S, append, claim, commit_blocks, seal


class TestProposals:
    async def test_leader_gets_result_and_all_nodes_get_state_change(self, make_group, until):
        group = make_group()
        received = group.state_changes
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        command = await append(leader, epoch)
        await seal(leader, epoch)
        await until(lambda: all(len(changes) == 3 for changes in received.values()))
        assert set(map(tuple, received.values())) == {
            ((EpochClaimed, False), (FlashblockAppended, False), (BlockSealed, False))
        }
        block = leader.replicated_state.sealed_block(1)
        assert block is not None
        assert block.entries[0].body == command.body
        assert await leader.propose(command, TIMEOUT_S) == Accepted(duplicate=True)

    async def test_state_machine_rejection_reaches_proposer(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        outcome = await leader.propose(next_append(leader.replicated_state, 99, leader.node_id, 10), TIMEOUT_S)
        assert isinstance(outcome, Rejected)
        assert outcome.reason == RejectionReason.UNCLAIMED_EPOCH

    async def test_follower_rejects_proposal_without_forwarding(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        follower = next(node for node in group.nodes.values() if node is not leader)
        outcome = await follower.propose(Claim(50, follower.node_id), TIMEOUT_S)
        assert isinstance(outcome, Rejected)
        assert outcome.reason == RejectionReason.NOT_LEADER
        await claim(leader)
        assert leader.replicated_state.owner == leader.node_id

    @pytest.mark.extended
    async def test_proposal_without_quorum_has_unknown_outcome(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        others = [node for node in group.nodes.values() if node is not leader]
        for node in others:
            await node.close()
        outcome = await leader.propose(Claim(leader.term, leader.node_id), 0.05)
        assert isinstance(outcome, UnknownOutcome | Rejected)
        assert not isinstance(outcome, Rejected) or outcome.reason == RejectionReason.NOT_LEADER
        await until(lambda: not leader.is_leader)

    async def test_pending_proposals_resolve_as_unknown_on_leadership_loss(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        for node in group.nodes.values():
            if node is not leader:
                await node.close()
        proposals = [leader.propose(Claim(leader.term, leader.node_id), 60.0) for _ in range(3)]
        outcomes = await asyncio.wait_for(asyncio.gather(*proposals), TIMEOUT_S)
        assert all(isinstance(outcome, UnknownOutcome | Rejected) for outcome in outcomes)
        assert UnknownOutcome("leadership_lost") in outcomes or all(
            isinstance(outcome, Rejected) for outcome in outcomes
        )

    async def test_oversized_command_is_rejected_before_replication(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        body = bytes(8 * 1024 * 1024)
        command = Append(1, "x", bytes(8), 1, 0, bytes(32), bytes(32), hashlib.sha256(body).digest(), body)
        outcome = await leader.propose(command, TIMEOUT_S)
        assert isinstance(outcome, Rejected)
        assert outcome.reason == RejectionReason.TOO_LARGE

    async def test_7_mb_entry_is_committed_on_all_nodes(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await append(leader, await claim(leader), body_bytes=7_000_000)
        await until(lambda: all(node.replicated_state == leader.replicated_state for node in group.nodes.values()))
        assert leader.is_leader

    async def test_rejects_proposals_before_start_and_after_close(self, make_group):
        group = make_group(1)
        node = group.nodes["n0"]
        assert isinstance(await node.propose(Claim(1, "n0"), TIMEOUT_S), Rejected)
        await group.start()
        await group.leader()
        await node.close()
        assert isinstance(await node.propose(Claim(1, "n0"), TIMEOUT_S), Rejected)
        assert node.status()["role"] == "stopped"


class TestLeadership:
    async def test_callbacks_report_every_leadership_change_with_term(self, make_group, until):
        group = make_group()
        received = group.leadership_changes
        await group.start()
        leader = await group.leader()
        await until(lambda: bool(received))
        assert received == [(leader.node_id, True, leader.term)]
        outcome = await leader.transfer_leadership(None, TIMEOUT_S)
        assert isinstance(outcome, LeadershipTransferred)
        await until(lambda: len(received) == 3)
        assert (leader.node_id, False, outcome.term) in received
        assert (outcome.leader, True, outcome.term) in received

    async def test_transfer_to_named_member_makes_it_leader(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        await append(leader, epoch)
        target = next(name for name in group.nodes if name != leader.node_id)
        outcome = await leader.transfer_leadership(target, TIMEOUT_S)
        assert isinstance(outcome, LeadershipTransferred)
        assert outcome.leader == target
        successor = await group.leader()
        assert successor.node_id == target
        await append(successor, await claim(successor))
        stale = next_append(leader.replicated_state, epoch, leader.node_id, 10)
        assert isinstance(await leader.propose(stale, TIMEOUT_S), Rejected)

    async def test_rejects_transfer_by_follower_or_to_unknown_target(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        follower = next(node for node in group.nodes.values() if node is not leader)
        for node, target, reason in (
            (follower, None, RejectionReason.NOT_LEADER),
            (leader, "unknown", RejectionReason.UNKNOWN_TARGET),
            (leader, leader.node_id, RejectionReason.UNKNOWN_TARGET),
        ):
            outcome = await node.transfer_leadership(target, TIMEOUT_S)
            assert isinstance(outcome, Rejected)
            assert outcome.reason == reason

    async def test_rejects_transfer_to_offline_lagging_member(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        offline = next(node for node in group.nodes.values() if node is not leader)
        await offline.close()
        await append(leader, epoch)
        outcome = await leader.transfer_leadership(offline.node_id, 0.2)
        assert isinstance(outcome, Rejected)
        assert outcome.reason == RejectionReason.NOT_CAUGHT_UP
        await append(leader, epoch)

    async def test_rejects_transfer_to_offline_caught_up_member(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await claim(leader)
        await until(lambda: all(member.lag_entries == 0 for member in leader.members()))
        offline = next(name for name in group.nodes if name != leader.node_id)
        await group.nodes[offline].close()
        await until(lambda: offline not in leader.status()["connected"])
        outcome = await leader.transfer_leadership(offline, 0.2)
        assert isinstance(outcome, Rejected)
        assert outcome.reason == RejectionReason.NOT_CAUGHT_UP
        assert leader.is_leader

    async def test_members_may_be_addressed_by_host_name(self, make_group):
        group = make_group()
        named = {name: address.replace("127.0.0.1", "localhost") for name, address in group.peers.items()}
        for name in group.nodes:
            group.nodes[name] = RaftNode(group.settings(name, peers=named, listen=group.peers[name]))
        await group.start()
        leader = await group.leader()
        await append(leader, await claim(leader))

    async def test_returning_member_does_not_depose_leader(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        term = leader.term
        for node in group.nodes.values():
            if node is not leader:
                await node.close()
                await node.start()
                await until(lambda node=node: node.caught_up)
        assert leader.is_leader
        assert leader.term == term

    async def test_status_and_members_describe_the_group(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await claim(leader)
        await until(lambda: all(member.lag_entries == 0 for member in leader.members()))
        members = leader.members()
        assert [(member.id, member.address) for member in members] == sorted(group.peers.items())
        assert all(member.voter and member.connected for member in members)
        status = leader.status()
        assert (status["role"], status["leader"], status["epoch"]) == ("leader", leader.node_id, leader.term)
        assert status["connected"] == sorted(set(group.peers) - {leader.node_id})
        await until(lambda: leader.status()["last_applied"] == leader.status()["last_index"])


class TestRestart:
    async def test_journal_replay_rebuilds_state_and_marks_changes_replayed(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await commit_blocks(leader, await claim(leader), 3)
        before = leader.replicated_state
        await until(lambda: all(node.replicated_state == before for node in group.nodes.values()))
        await group.close()
        received = group.state_changes["n1"] = []
        await group.start()
        await group.leader()
        await until(
            lambda: all(node.replicated_state == before for node in group.nodes.values()) and len(received) == 7
        )
        assert received == [(EpochClaimed, True)] + [(FlashblockAppended, True), (BlockSealed, True)] * 3

    async def test_offline_node_catches_up_and_distinguishes_replayed_from_live(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        offline = next(node for node in group.nodes.values() if node is not leader)
        await until(lambda: offline.replicated_state.epoch == epoch)
        await offline.close()
        await commit_blocks(leader, epoch, 2)
        received = group.state_changes[offline.node_id] = []
        await offline.start()
        await until(lambda: offline.caught_up and offline.replicated_state == leader.replicated_state)
        await append(leader, epoch)
        await until(lambda: len(received) == 6)  # callbacks lag slightly behind the state
        assert received == [(EpochClaimed, True)] + [(FlashblockAppended, True), (BlockSealed, True)] * 2 + [
            (FlashblockAppended, False)
        ]

    async def test_compaction_bounds_log_and_lagging_node_gets_snapshot(self, make_group, until):
        group = make_group(compaction_entries=30, trailing_entries=10)
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        offline = next(node for node in group.nodes.values() if node is not leader)
        await offline.close()
        await commit_blocks(leader, epoch, 60, body_bytes=15_000)  # a state of over 1 MiB keeps a longer log
        await until(lambda: leader.status()["log_entries"] <= 40)
        segments = list((group.directory / leader.node_id).glob("log-*.segment"))
        assert len(segments) <= 3
        received = group.state_changes[offline.node_id] = []
        await offline.start()
        await until(lambda: offline.caught_up and offline.replicated_state == leader.replicated_state)
        await until(lambda: (SnapshotRestored, True) in received)
        await append(leader, epoch)
        await until(lambda: offline.replicated_state == leader.replicated_state)
        expected = leader.replicated_state
        await group.close()
        await group.start()
        await group.leader()
        await until(lambda: all(node.replicated_state == expected for node in group.nodes.values()))

    async def test_node_with_damaged_journal_rejoins_from_peers(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        await commit_blocks(leader, epoch, 3)
        victim = next(node for node in group.nodes.values() if node is not leader)
        await until(lambda: victim.replicated_state == leader.replicated_state)
        await victim.close()
        segment = next((group.directory / victim.node_id).glob("log-*.segment"))
        data = bytearray(segment.read_bytes())
        data[200] ^= 0x10
        segment.write_bytes(data)
        with pytest.raises(JournalDamaged, match="damaged"):
            await victim.start()
        aside = quarantine_journal(group.directory / victim.node_id)
        assert (aside / segment.name).exists()
        await victim.start()
        await until(lambda: victim.caught_up and victim.replicated_state == leader.replicated_state)
        await until(lambda: victim.status()["rejoining"] is False)
        assert leader.is_leader

    @pytest.mark.extended
    async def test_rejoining_node_does_not_vote(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await claim(leader)
        rejoining_node, other = (node for node in group.nodes.values() if node is not leader)
        await rejoining_node.close()
        await other.close()
        await leader.close()
        quarantine_journal(group.directory / rejoining_node.node_id)
        await group.start(rejoining_node.node_id, other.node_id)
        await asyncio.sleep(1.0)
        assert not rejoining_node.is_leader
        assert not other.is_leader
        await group.start(leader.node_id)
        await group.leader()


class TestStarting:
    async def test_second_node_cannot_open_same_directory(self, make_group):
        group = make_group(1)
        await group.start()
        twin = RaftNode(group.settings("n0"))
        with pytest.raises(OSError, match="in use"):
            await twin.start()

    async def test_port_in_use_raises_and_leaks_nothing(self, make_group):
        group = make_group(1)
        host, port = group.peers["n0"].split(":")
        with socket.create_server((host, int(port))), pytest.raises(OSError, match="in use"):
            await group.start()
        await group.start()
        await group.leader()

    async def test_close_is_idempotent_and_releases_threads_and_port(self, make_group):
        group = make_group(1)
        descriptors = len(os.listdir("/proc/self/fd"))
        for _ in range(3):
            await group.start()
            await group.leader()
            await group.close()
            await group.close()
        assert [thread.name for thread in threading.enumerate() if thread.name.startswith("raft")] == []
        assert len(os.listdir("/proc/self/fd")) <= descriptors + 1
        host, port = group.peers["n0"].split(":")
        socket.create_server((host, int(port))).close()

    async def test_full_disk_stops_node_and_reports_fault(self, make_group, until, monkeypatch):
        group = make_group(1, segment_bytes=20_000)
        node = group.nodes["n0"]
        faults = group.faults
        await group.start()
        await group.leader()
        epoch = await claim(node)
        free = os.statvfs_result((4096, 4096, 10, 0, 0, 10, 10, 10, 0, 255))
        monkeypatch.setattr("flashblocks.raft.journal.os.statvfs", lambda path: free)
        outcome = await node.propose(next_append(node.replicated_state, epoch, "n0", 50_000), TIMEOUT_S)
        assert outcome == UnknownOutcome("closed")
        await until(lambda: bool(faults))
        assert "JournalFull" in faults[0]
        assert node.fault == faults[0]
        assert not node.is_leader
        monkeypatch.undo()
        await node.close()
        await node.start()
        await group.leader()
        assert node.replicated_state.epoch == epoch


class TestAuthentication:
    async def test_unauthenticated_client_receives_at_most_an_alert(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        reader, writer = await asyncio.open_connection(*group.peers[leader.node_id].split(":"))
        writer.write(b"\x80\x05cos\nsystem\n(S'true'\ntR." + bytes(200))
        assert len(await reader.read()) in (0, 7)  # the size of a TLS alert
        writer.close()
        await writer.wait_closed()
        await until(lambda: leader.status()["rejected_connections"] == 1)
        assert leader.is_leader

    async def test_rejects_member_with_wrong_secret(self, make_group):
        group = make_group()
        await group.start()
        await group.leader()
        await group.nodes["n2"].close()
        group.nodes["n2"] = RaftNode(group.settings("n2", password=os.urandom(32)))
        await group.start("n2")
        await asyncio.sleep(0.5)
        leader = await group.leader()
        assert "n2" not in leader.status()["connected"]
        assert group.nodes["n2"].status()["connected"] == []
        assert group.nodes["n2"].leader() is None

    @pytest.mark.extended
    async def test_rejects_member_with_other_genesis(self, make_group):
        group = make_group()
        await group.start()
        await group.leader()
        await group.nodes["n2"].close()
        with pytest.raises(OtherChainData):
            await RaftNode(group.settings("n2", genesis_hash=b"\x01" * 32)).start()
        group.nodes["n2"] = RaftNode(group.settings("n2", genesis_hash=b"\x01" * 32, data_dir=group.directory / "new"))
        await group.start("n2")
        await asyncio.sleep(0.5)
        leader = await group.leader()
        assert "n2" not in leader.status()["connected"]


def test_unstarted_node_reports_genesis_state(tmp_path):
    settings = RaftSettings(
        node_id="a",
        peers={"a": "127.0.0.1:1"},
        data_dir=tmp_path,
        password=bytes(32),
        genesis_number=7,
        genesis_hash=b"\x07" * 32,
    )
    node = RaftNode(settings)
    assert node.replicated_state.head == (7, b"\x07" * 32)
    assert (node.is_leader, node.leader(), node.caught_up, node.fault, node.term) == (False, None, False, None, 0)


async def test_unapplied_commands_include_uncommitted_entries(make_group, until):
    group = make_group()
    await group.start()
    leader = await group.leader()
    epoch = await claim(leader)
    await append(leader, epoch)
    for name, node in group.nodes.items():
        if name != leader.node_id:
            await node.close()
    command = next_append(leader.replicated_state, epoch, leader.node_id, 100)
    outcome = await leader.propose(command, 0.2)
    assert not isinstance(outcome, Accepted)
    state, log = await leader.state_and_unapplied_commands()
    assert state.open_block is not None and state.open_block.last_index == 0
    assert [one for one in log if isinstance(one, Append)] == ([command] if isinstance(outcome, UnknownOutcome) else [])
