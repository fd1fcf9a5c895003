"""Tests of membership: overlays, truncation and snapshots, then clusters of three and four real nodes."""

import msgspec
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from flashblocks.raft.membership import MemberChange, MemberChangeRejected, Membership, MembershipOverlay, encode_change
from flashblocks.raft.node import RaftNode
from flashblocks.raft.settings import MEMBERS_MAX
from flashblocks.replicated_state.state_machine import Claim, Rejected, RejectionReason, Seal
from tests.raft.member import next_append
from tests.raft.proposals import append, claim, commit_blocks
from tests.support.ports import free_ports
from tests.support.state_machines import state_machine_test

BASE = {"n0": "h:1", "n1": "h:2", "n2": "h:3"}
TIMEOUT_S = 10.0


def added(name: str, address: str = "h:9") -> MemberChange:
    return MemberChange(name, address)


def removed(name: str) -> MemberChange:
    return MemberChange(name, None)


class TestRules:
    def test_change_takes_effect_on_append_and_is_undone_on_truncate(self):
        members = Membership(BASE)
        assert not members.on_entry(b"\x00something", 4)
        assert members.on_entry(encode_change(removed("n1")), 5)
        assert members.addresses == {"n0": "h:1", "n2": "h:3"}
        assert members.version == 2
        assert not members.on_truncate(6)
        assert members.on_truncate(5)
        assert members.addresses == BASE
        assert members.version == 1

    def test_snapshot_overlay_holds_only_changes_up_to_its_index(self):
        members = Membership(BASE)
        members.on_entry(encode_change(removed("n1")), 5)
        members.on_entry(encode_change(added("n3")), 9)
        assert members.overlay(4) == MembershipOverlay()
        assert members.overlay(8) == MembershipOverlay({"n1": None}, 1)
        other = Membership({**BASE, "n2": "moved:3"})
        assert other.restore(members.overlay(8), 8, [(encode_change(added("n3")), 9, 1)])
        assert other.addresses == {"n0": "h:1", "n2": "moved:3", "n3": "h:9"}
        assert other.version == members.version == 3

    @pytest.mark.parametrize(
        ("change", "text"),
        [
            (removed("n9"), "not a member"),
            (removed("n0"), "transfer leadership first"),
            (removed("n1"), "no majority"),
            (added("n1"), "member already"),
            (MemberChange("n0", "h:1", voter=False), "transfer leadership first"),
            (MemberChange("n1", "h:2", voter=False), "no majority"),
            (added("n3", "h:2"), "has the address"),
            (added("n3", "nowhere"), "host:port"),
            (added("n3"), "must catch up as a non-voter"),
        ],
    )
    def test_rejects_invalid_changes(self, change, text):
        members = Membership(BASE)
        with pytest.raises(MemberChangeRejected, match=text):
            members.validate_change(change, "n0", {"n1"}, 100)
        assert members.addresses == BASE

    def test_allows_one_uncommitted_change_at_a_time(self):
        members = Membership(BASE)
        members.on_entry(encode_change(added("n3")), 5)
        with pytest.raises(MemberChangeRejected, match="not committed yet"):
            members.validate_change(removed("n1"), "n0", {"n1", "n2"}, 4)
        members.validate_change(removed("n1"), "n0", {"n1", "n2", "n3"}, 5)

    def test_non_voter_is_a_member_outside_the_quorum_until_promoted(self):
        members = Membership(BASE)
        assert members.on_entry(encode_change(MemberChange("n3", "h:9", voter=False)), 5)
        assert (set(members.addresses), members.voters) == ({*BASE, "n3"}, set(BASE))
        assert not members.is_quorum({"n0", "n3"})
        assert members.is_quorum({"n0", "n1"})
        with pytest.raises(MemberChangeRejected, match="no majority of the 4 voters"):
            members.validate_change(added("n3"), "n0", {"n3"}, 5)
        with pytest.raises(MemberChangeRejected, match="n3 has no Raft link or has not caught up"):
            members.validate_change(added("n3"), "n0", {"n1", "n2"}, 5)
        members.validate_change(added("n3"), "n0", {"n1", "n3"}, 5)
        assert members.on_entry(encode_change(added("n3")), 6)
        assert not members.is_quorum({"n0", "n1"})
        assert members.on_truncate(6)
        assert members.voters == set(BASE)

    def test_only_a_configured_address_follows_the_configuration(self):
        log = [
            (encode_change(MemberChange("n1", "by-hand:2")), 1, 1),
            (encode_change(MemberChange("n2", "old:3", configured=True)), 2, 1),
            (encode_change(MemberChange("n3", "old:4", voter=False, configured=True)), 3, 1),
        ]
        members = Membership(BASE, joining={"n3": "h:4", "n4": "h:5"})
        members.restore(MembershipOverlay(), 0, log)
        assert members.addresses == {"n0": "h:1", "n1": "by-hand:2", "n2": "h:3", "n3": "h:4"}

    def test_entries_and_snapshots_without_suffrage_describe_voters(self):
        members = Membership(BASE)
        overlay = msgspec.msgpack.decode(msgspec.msgpack.encode([{"n3": "h:4"}, 1]), type=MembershipOverlay)
        members.restore(overlay, 4, [(b"\x02" + msgspec.msgpack.encode(["n4", "h:5"]), 5, 1)])
        assert members.voters == {*BASE, "n3", "n4"}

    @pytest.mark.parametrize(
        "peers", [{"n0": "new:1"}, {**BASE, "n0": "new:1", "n3": "h:4"}, {"n0": "new:1", "x": "h:7", "y": "h:8"}]
    )
    def test_configuration_moves_stored_members_but_does_not_replace_them(self, peers):
        log = [(Membership(BASE).initial_members_entry(), 3, 1)]
        members = Membership(peers)
        members.restore(MembershipOverlay(), 0, log)
        assert (members.addresses, members.voters, members.version) == ({**BASE, "n0": "new:1"}, set(BASE), 1)
        compacted = Membership(peers)
        compacted.restore(members.overlay(3), 3, [])
        assert describe(compacted) == describe(members)
        assert members.set_configured({"n1": "new:2"})
        assert members.addresses == {**BASE, "n1": "new:2"}
        assert members.on_truncate(3)
        assert (members.is_stored, members.voters) == (False, set(peers))

    def test_limits_member_count(self):
        members = Membership({f"n{number}": f"h:{number + 1}" for number in range(MEMBERS_MAX)})
        with pytest.raises(MemberChangeRejected, match="at most"):
            members.validate_change(added("more", "h:99"), "n0", set(), 0)


def describe(members: Membership) -> tuple:
    return members.addresses, members.voters, members.version


class MembershipOverAnyLog(RuleBasedStateMachine):
    """After any appends, truncations and snapshots, the membership equals that of a full log replay."""

    @initialize()
    def set_up(self) -> None:
        self.members = Membership(BASE)
        self.log: list[tuple[bytes, int, int]] = []

    @rule(name=st.sampled_from(["n1", "n2", "n3"]), address=st.sampled_from([None, "h:7", "h:8"]), voter=st.booleans())
    def change(self, name: str, address: str | None, voter: bool) -> None:
        entry = (encode_change(MemberChange(name, address, voter)), len(self.log) + 1, 1)
        self.log.append(entry)
        self.members.on_entry(entry[0], entry[1])

    @rule()
    def other_entry(self) -> None:
        self.log.append((b"\x00", len(self.log) + 1, 1))
        self.members.on_entry(b"\x00", len(self.log))

    @precondition(lambda self: self.log)
    @rule(data=st.data())
    def truncate(self, data) -> None:
        index = data.draw(st.integers(1, len(self.log)))
        del self.log[index - 1 :]
        self.members.on_truncate(index)

    @rule(data=st.data())
    def restart_from_a_snapshot(self, data) -> None:
        index = data.draw(st.integers(0, len(self.log)))
        kept = data.draw(st.integers(0, index))
        again = Membership(BASE)
        again.restore(self.members.overlay(index), index, self.log[kept:])
        assert describe(again) == describe(self.members)

    @invariant()
    def matches_full_replay(self) -> None:
        if not hasattr(self, "log"):
            return
        whole = Membership(BASE)
        whole.restore(MembershipOverlay(), 0, self.log)
        assert describe(whole) == describe(self.members)


test_membership_over_any_log = state_machine_test(MembershipOverAnyLog, examples=100, steps=50)


async def grow_chain(group, head_number: int) -> None:
    """Seal blocks up to `head_number` through the current leader, which may change on a busy machine."""
    while (leader := await group.leader()).replicated_state.head_number < head_number:
        state = leader.replicated_state
        if state.owner != leader.node_id or state.epoch != leader.term:
            await leader.propose(Claim(leader.term, leader.node_id), TIMEOUT_S)
        elif state.open_block is None:
            await leader.propose(next_append(state, state.epoch, leader.node_id, 100), TIMEOUT_S)
        else:
            block = state.open_block
            seal = Seal(state.epoch, leader.node_id, block.number, block.payload_id, block.last_index, block.block_hash)
            await leader.propose(seal, TIMEOUT_S)


async def add_voter(leader: RaftNode, name: str, address: str, until) -> None:
    assert await leader.identify(address) == name
    assert await leader.change_member(MemberChange(name, address, voter=False), TIMEOUT_S) is None
    await until(lambda: all(member.caught_up for member in leader.members()))
    assert await leader.change_member(added(name, address), TIMEOUT_S) is None


class TestNodes:
    async def test_stored_members_outlast_other_peers_and_follow_new_addresses(self, make_group, until, caplog):
        group = make_group()
        await group.start()
        await grow_chain(group, 1)
        await until(lambda: all(node.replicated_state.head_number == 1 for node in group.nodes.values()))
        await group.close()
        *ports, spare = (f"127.0.0.1:{port}" for port in free_ports(4))
        moved = dict(zip(group.peers, ports, strict=True))
        configured = {"n0": {"n0": moved["n0"]}, "n1": {**moved, "n3": spare}, "n2": moved}
        group.nodes = {name: RaftNode(group.settings(name, peers=peers)) for name, peers in configured.items()}
        await group.start()
        assert "the configured peers ['n0'] differ from the voters ['n0', 'n1', 'n2']" in caplog.text
        await grow_chain(group, 2)
        await until(lambda: all(node.replicated_state.head_number == 2 for node in group.nodes.values()))
        for node in group.nodes.values():
            assert [member.id for member in node.members() if member.voter] == ["n0", "n1", "n2"]

    async def test_added_member_catches_up_and_counts_toward_quorum(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        await commit_blocks(leader, epoch, 3)
        address = f"127.0.0.1:{free_ports(1)[0]}"
        newcomer = group.nodes["n3"] = RaftNode(group.settings("n3", peers={**group.peers, "n3": address}))
        await newcomer.start()
        await add_voter(leader, "n3", address, until)
        await until(lambda: newcomer.caught_up and newcomer.replicated_state.head_number == 3)
        assert [member.id for member in leader.members()] == ["n0", "n1", "n2", "n3"]
        await until(lambda: {node.membership_version for node in group.nodes.values()} == {3})
        # A quorum of four is three, so the two remaining original members need the new one to commit.
        others = [node for node in group.nodes.values() if node not in (leader, newcomer)]
        await others[0].close()
        await append(leader, epoch)

    async def test_removed_member_no_longer_counts_toward_quorum(self, make_group, until):
        group = make_group()
        await group.start()
        leader = await group.leader()
        epoch = await claim(leader)
        gone, stays = (node for node in group.nodes.values() if node is not leader)
        await until(lambda: all(member.caught_up for member in leader.members()))
        assert await leader.change_member(removed(gone.node_id), TIMEOUT_S) is None
        await until(lambda: stays.membership_version == 2)
        term = leader.term
        await until(lambda: gone.leader() is None)
        await append(leader, epoch)
        assert (leader.is_leader, leader.term) == (True, term)
        rejected = await leader.change_member(removed(leader.node_id), TIMEOUT_S)
        assert isinstance(rejected, Rejected)
        assert rejected.reason == RejectionReason.MEMBERSHIP

    @pytest.mark.extended
    async def test_member_replacement_survives_compaction_and_restart(self, make_group, until):
        group = make_group(compaction_entries=24, trailing_entries=8)
        await group.start()
        leader = await group.leader()
        lost = next(node for node in group.nodes.values() if node is not leader)
        await until(lambda: all(member.caught_up for member in leader.members()))
        await lost.close()
        assert await leader.change_member(removed(lost.node_id), TIMEOUT_S) is None
        address = f"127.0.0.1:{free_ports(1)[0]}"
        peers = {name: at for name, at in group.peers.items() if name != lost.node_id} | {"n3": address}
        del group.nodes[lost.node_id]
        newcomer = group.nodes["n3"] = RaftNode(group.settings("n3", peers=peers))
        await newcomer.start()
        await add_voter(leader, "n3", address, until)
        await grow_chain(group, 30)  # enough to compact the membership changes into snapshots
        await group.close()
        await group.start()
        await grow_chain(group, 31)
        await until(lambda: all(node.replicated_state.head_number == 31 for node in group.nodes.values()))
        assert {tuple(member.id for member in node.members()) for node in group.nodes.values()} == {
            tuple(sorted(peers))
        }

    async def test_follower_rejects_membership_change(self, make_group):
        group = make_group()
        await group.start()
        leader = await group.leader()
        follower = next(node for node in group.nodes.values() if node is not leader)
        rejected = await follower.change_member(removed(leader.node_id), TIMEOUT_S)
        assert isinstance(rejected, Rejected)
        assert rejected.reason == RejectionReason.NOT_LEADER


def test_change_that_a_snapshot_covers_is_not_applied_again_from_the_log():
    log = [(encode_change(added("n3")), 5, 1)]
    membership = Membership(BASE)
    assert not membership.on_truncate(2)
    membership.on_entry(*log[0][:2])
    membership.restore(membership.overlay(5), 5, log)
    assert (membership.version, membership.uncommitted_change(0)) == (2, None)
