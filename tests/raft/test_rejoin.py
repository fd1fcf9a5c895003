"""Tests of rejoining after data loss: the rules for peer reports, then a lost disk in a real three-node cluster."""

import asyncio
import shutil

import pytest

from flashblocks.raft.journal import Journal, quarantine_journal
from flashblocks.raft.log_statuses import LogStatus, PeerLogStatuses
from flashblocks.raft.membership import Configuration
from flashblocks.raft.node import RaftNode
from flashblocks.raft.rejoin import needs_rejoin
from flashblocks.wire.chain_identity import ChainIdentity, OtherChainData
from tests.raft.proposals import append, claim, commit_blocks
from tests.support.damage import read_files

OTHERS = {"b", "c", "d", "e"}


def peer_statuses(**statuses: LogStatus) -> PeerLogStatuses:
    found = PeerLogStatuses()
    for name, status in statuses.items():
        found.record(name, status)
    return found


def intact_status(term: int, last_index: int = 7) -> LogStatus:
    return LogStatus(term, last_index, intact=True, last_term=0, configuration=Configuration())


def lost_status(term: int = 0, last_index: int = 1) -> LogStatus:
    return LogStatus(term, last_index, intact=False, last_term=0, configuration=Configuration())


class TestPeerLogStatuses:
    def test_safe_term_needs_three_intact_peers_of_five_members(self):
        assert peer_statuses(b=intact_status(4), c=intact_status(9)).safe_term(OTHERS) is None
        assert peer_statuses(b=intact_status(4), c=intact_status(9), d=lost_status(3)).safe_term(OTHERS) is None
        assert peer_statuses(b=intact_status(4), c=intact_status(9), d=intact_status(3)).safe_term(OTHERS) == 9
        assert (
            peer_statuses(b=intact_status(4), c=intact_status(5), d=intact_status(3), e=lost_status(9)).safe_term(
                OTHERS
            )
            == 9
        )

    @pytest.mark.parametrize(("members", "needed"), [(1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (6, 3), (7, 4), (9, 5)])
    def test_required_reports_intersect_every_quorum(self, members, needed):
        others = [str(number) for number in range(members - 1)]
        for reported in range(members):
            found = peer_statuses(**{name: intact_status(2) for name in others[:reported]})
            assert (found.safe_term(others) is not None) == (reported >= needed)
        majority_without_me = members // 2
        assert needed == 0 or majority_without_me + needed > len(others)

    def test_non_members_do_not_count(self):
        assert peer_statuses(b=intact_status(4), x=intact_status(4), y=intact_status(4)).safe_term(OTHERS) is None

    def test_all_empty_requires_report_from_every_peer(self):
        empty = {name: lost_status() for name in OTHERS}
        assert peer_statuses(**empty).all_empty(OTHERS)
        assert peer_statuses(**{**empty, "c": intact_status(1, last_index=1)}).all_empty(OTHERS)
        assert not peer_statuses(**{**empty, "c": intact_status(1, last_index=2)}).all_empty(OTHERS)
        missing = peer_statuses(b=lost_status(), c=lost_status(), d=lost_status())
        assert not missing.all_empty(OTHERS)
        assert missing.unreported(OTHERS) == ["e"]

    def test_latest_report_replaces_earlier_one(self):
        found = peer_statuses(b=lost_status())
        found.record("b", intact_status(3))
        assert found.safe_term({"b"}) == 3


class TestDisk:
    def open_journal(self, directory) -> Journal:
        return Journal(directory, 20_000, 1)

    def must_rejoin(self, directory) -> bool:
        journal = self.open_journal(directory)
        try:
            return needs_rejoin(directory, journal)
        finally:
            journal._destroy()

    def test_empty_disk_needs_rejoin_until_marker_is_removed(self, tmp_path):
        assert self.must_rejoin(tmp_path)
        assert self.must_rejoin(tmp_path)
        journal = self.open_journal(tmp_path)
        journal.setCurrentTerm(1, "b")
        journal.add(b"x", 1, 0)
        journal._destroy()
        assert self.must_rejoin(tmp_path)
        (tmp_path / "rejoining").unlink()
        assert not self.must_rejoin(tmp_path)

    @pytest.mark.parametrize("lost", ["vote", "log-00000001.segment"])
    def test_missing_vote_or_segment_needs_rejoin(self, lost, tmp_path):
        journal = self.open_journal(tmp_path)
        journal.setCurrentTerm(1, "b")
        journal.add(b"x", 1, 0)
        journal._destroy()
        assert not self.must_rejoin(tmp_path)
        (tmp_path / lost).unlink()
        assert self.must_rejoin(tmp_path)


async def test_directory_of_another_chain_is_refused_and_unchanged(make_group):
    group = make_group(1, chain=ChainIdentity("901", run="aa"))
    await group.start()
    await group.leader()
    await group.close()
    before = read_files(group.directory / "n0")
    for other in ({"chain": ChainIdentity("901", run="bb")}, {"genesis_hash": b"\x01" * 32}):
        with pytest.raises(OtherChainData):
            await RaftNode(group.settings("n0", **other)).start()
    assert read_files(group.directory / "n0") == before


class TestNodes:
    @pytest.mark.extended
    @pytest.mark.parametrize("lose", [shutil.rmtree, quarantine_journal])
    async def test_node_with_lost_disk_does_not_vote_until_refilled_by_peers(self, lose, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        await commit_blocks(leader, await claim(leader), 3)
        expected = leader.replicated_state
        wiped, other = (node for node in group.nodes.values() if node is not leader)
        await until(lambda: wiped.replicated_state == other.replicated_state == expected)
        await group.close()
        lose(group.directory / wiped.node_id)
        await group.start(wiped.node_id, other.node_id)
        await until(lambda: len(other.status()["connected"]) == 1)
        await asyncio.sleep(1.0)
        assert not wiped.is_leader
        assert not other.is_leader
        await group.start(leader.node_id)
        again = await group.leader()
        await until(lambda: wiped.caught_up and not wiped.status()["rejoining"])
        assert wiped.replicated_state.head == expected.head
        await append(again, await claim(again))

    @pytest.mark.extended
    async def test_only_first_start_needs_all_members(self, make_group, until):
        group = make_group()
        await group.start("n0", "n1")
        await until(lambda: group.nodes["n0"].status()["connected"] == ["n1"])
        await asyncio.sleep(1.0)
        assert [node.leader() for node in group.nodes.values()] == [None, None, None]
        await group.start("n2")
        await claim(await group.leader())
        await until(lambda: not any(node.status()["rejoining"] for node in group.nodes.values()))
        await group.close()
        await group.start("n0", "n1")
        await claim(await group.leader())
