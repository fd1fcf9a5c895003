"""What a leader commits, and when it steps down, message by message. The `member` fixture describes its log."""

import pytest

from flashblocks.raft.consensus import CAUGHT_UP_ENTRIES_MAX, STALL_S
from flashblocks.raft.leader_loss import DISK_FULL
from flashblocks.raft.membership import MemberChange, MemberChangeRejected
from flashblocks.raft.syncobj import FOLLOWER, LEADER, REQUEST_DENIED, SUCCESS
from flashblocks.replicated_state.state_machine import Accepted, Claim, encode_command
from tests.raft.scripted_member import STEP_S, address_of, entry, snapshot_up_to


def propose(member, epoch=100):
    """Append a claim to the leader's log, and return the list that gets its result."""
    results = []
    member.consensus.submit(encode_command(Claim(epoch, "b")), lambda result, reason: results.append(result))
    member.tick()
    return results


def change_member(member, change):
    reasons = []
    member.consensus.propose_change(change, lambda result, reason: reasons.append(reason))
    member.tick()
    return reasons


def leader_of_five(make_member):
    member = make_member("abcde")
    member.store(1)
    member.start()
    member.lead("ac")
    return member


class TestCommits:
    def test_entry_is_committed_by_a_majority_and_then_survives_a_power_loss(self, make_member):
        member = leader_of_five(make_member)
        results = propose(member)
        member.acknowledge("aa")
        member.tick()
        assert results == []
        member.acknowledge("e")
        member.tick()
        assert (results, member.changes[-1]) == ([Accepted()], (100, False))
        member.restart_after_power_loss()
        assert member.log == [1, 2, 2]

    def test_own_entry_is_on_disk_before_it_counts(self, member):
        member.elect()
        member.acknowledge("a")
        on_disk = []
        member.on_change_applied = lambda change, replayed: on_disk.append(member.is_on_disk())
        member.tick()
        assert on_disk == [True, True]

    def test_entries_are_sent_before_the_own_sync_which_ends_the_same_tick(self, member):
        member.lead()
        send, on_disk = member.transport.send, []

        def record(node, message):
            if message.get("entries"):
                on_disk.append(member.is_on_disk())
            return send(node, message)

        member.transport.send = record
        propose(member)
        assert on_disk == [False, False] and member.is_on_disk()

    def test_entry_replaces_a_heartbeat_that_is_due(self, member):
        member.lead()
        entry_counts = []

        def record(node, message):
            if (node.id, message["type"]) == ("a", "append_entries"):
                entry_counts.append(len(message["entries"]))
            return True

        member.transport.send = record
        period_s = member.settings.append_entries_period_s
        member.now += period_s + STEP_S
        propose(member)
        assert entry_counts == [1]
        member.now += period_s + STEP_S
        member.tick()
        assert entry_counts == [1, 0]

    def test_single_voter_commits_only_what_is_on_disk(self, make_member):
        member = make_member("b")
        member.start()
        assert member.run_until_sent("nothing", 0.5) is None and member.consensus.is_caught_up()
        results = propose(member)
        member.tick()
        assert results == [Accepted()]
        member.restart_after_power_loss()
        assert member.journal.last_index == 4

    @pytest.mark.parametrize("fields", [{"term": 2}, {"term": 4}, {"success": False}], ids=str)
    def test_report_of_another_term_or_without_success_does_not_count(self, member, fields):
        member.lead()
        results = propose(member)
        member.acknowledge("ac", **fields)
        member.tick()
        assert results == []

    def test_entry_of_an_earlier_term_is_not_committed_by_counting(self, member):
        member.elect()
        member.acknowledge("ac", 4)
        member.tick()
        assert (member.library.commit_index, member.consensus.is_caught_up()) == (1, False)

    def test_reconnected_member_must_acknowledge_again(self, make_member):
        member = leader_of_five(make_member)
        results = propose(member)
        member.acknowledge("a", head=[7, b"hash"])
        assert member.consensus.reported_heads == {"a": (7, b"hash")}
        member.connect("a")
        member.acknowledge("c", head=None)
        member.tick()
        assert (results, member.consensus.reported_heads) == ([], {"c": None})
        assert member.consensus.match_indices() == {"a": 0, "b": 4, "c": 4, "d": 0, "e": 0}

    def test_first_leader_stores_the_members_once(self, make_member):
        member = make_member()
        member.store()
        member.start()
        member.elect()
        for _ in range(3):
            member.tick()
        assert [command[:1] for command, _, _ in member.journal[:]] == [b"\x01", b"\x01", b"\x04"]
        assert [(index, term) for _, index, term in member.journal[1:]] == [(2, 2), (3, 2)]

    def test_member_is_caught_up_while_it_is_connected_and_lacks_few_entries(self, member):
        member.lead()
        assert member.consensus.caught_up_members() == {"a"}
        for epoch in range(CAUGHT_UP_ENTRIES_MAX + 1):
            propose(member, 100 + epoch)
        member.acknowledge("a")
        member.acknowledge("c", 5)
        member.tick()
        assert member.consensus.caught_up_members() == {"a"}
        member.acknowledge("c", 6)
        member.disconnect("a")
        assert member.consensus.caught_up_members() == {"c"}

    def test_member_that_is_rejoining_is_not_caught_up_however_little_it_lacks(self, member):
        """If it were promoted, and the leader then restarted, the leader could need a vote that it cannot give."""
        member.lead()
        member.acknowledge("c", rejoining=True)
        assert member.consensus.caught_up_members() == {"a"}
        member.acknowledge("c")
        assert member.consensus.caught_up_members() == {"a", "c"}


class TestLeadership:
    def test_steps_down_at_a_higher_term_and_may_vote_in_it(self, member):
        member.lead()
        member.receive("c", "higher_term", term=3)
        assert member.consensus.role() == LEADER
        member.receive("c", "higher_term", term=7)
        assert (member.roles, member.consensus.elections.leader_name()) == ([(True, 3), (False, 7)], None)
        assert member.receive("c", "request_vote", term=7, last_log_index=5, last_log_term=3)

    def test_steps_down_without_responses_from_a_quorum(self, member):
        member.lead()
        responded_at = member.now - STEP_S
        while member.consensus.role() == LEADER:
            member.tick()
        assert member.now - responded_at == pytest.approx(member.settings.leader_fallback_timeout_s, abs=STEP_S)

    @pytest.mark.parametrize(("lost", "role"), [("", LEADER), ("c", LEADER), ("ac", FOLLOWER)])
    def test_own_stall_is_not_held_against_connected_followers(self, member, lost, role):
        member.lead()
        for name in lost:
            member.disconnect(name)
        member.waits_s.clear()
        member.tick(5.0)
        assert member.consensus.role() == role
        assert member.waits_s[0] == 0 and len(member.waits_s) == 2, "it first reads what has arrived"
        member.tick(STALL_S / 2)
        assert len(member.waits_s) == 3

    def test_stall_does_not_extend_leadership_by_more_than_its_length(self, member):
        member.lead()
        member.tick(5.0)
        assert member.run_until_sent("pre_vote", 1.0) is not None

    def test_heartbeats_are_sent_at_their_period(self, member):
        member.lead()
        member.run_until_sent("append_entries")
        assert member.run_until_sent("append_entries") == pytest.approx(0.05, abs=STEP_S)
        member.tick()
        assert member.waits_s[-1] == pytest.approx(0.07 - STEP_S)

    def test_transfers_only_to_a_connected_voter_with_the_whole_log(self, member):
        member.lead()
        reasons = []
        for target in "cxa":
            member.consensus.transfer_leadership(target, lambda result, reason: reasons.append(reason))
        member.disconnect("a")
        member.consensus.transfer_leadership("a", lambda result, reason: reasons.append(reason))
        assert reasons == [REQUEST_DENIED, REQUEST_DENIED, SUCCESS, REQUEST_DENIED]
        assert member.take("timeout_now") == [("a", {"type": "timeout_now", "term": 3})]

    def test_notice_reaches_voters_and_non_voters(self, member):
        member.lead()
        change_member(member, MemberChange("c", address_of("c"), voter=False))
        member.acknowledge("a")
        member.tick()
        member.consensus.announce(DISK_FULL)
        assert [(name, each["term"], each["loss"]["reason"]) for name, each in member.take("leader_notice")] == [
            (name, 3, "disk full") for name in "ac"
        ]
        assert member.losses[-1] == (3, DISK_FULL)


class TestMembership:
    ADD = MemberChange("d", address_of("d"), voter=False)

    def test_no_change_before_the_leader_has_committed_in_its_term(self, member):
        member.append(2, (4, 2), commit=4)
        member.tick()
        member.elect()
        with pytest.raises(MemberChangeRejected, match="committed nothing in its term"):
            change_member(member, self.ADD)

    def test_no_second_change_while_one_is_queued_or_uncommitted(self, member):
        member.lead()
        member.consensus.propose_change(self.ADD, lambda result, reason: None)
        with pytest.raises(MemberChangeRejected, match="another membership change is pending"):
            change_member(member, MemberChange("c", None))
        member.tick()
        with pytest.raises(MemberChangeRejected, match="not committed yet"):
            change_member(member, MemberChange("c", None))
        member.acknowledge("a")
        member.tick()
        reasons = change_member(member, MemberChange("c", None))
        member.acknowledge("a")
        member.tick()
        assert (reasons, member.consensus.membership.voters) == ([SUCCESS], {"a", "b"})

    def test_change_that_never_entered_the_log_does_not_block_the_next(self, member):
        member.lead()
        member.consensus.propose_change(self.ADD, lambda result, reason: None)
        member.receive("c", "higher_term", term=4)
        member.lead()
        change_member(member, self.ADD)
        assert "d" in member.consensus.membership.addresses

    def test_non_voter_gets_the_log_once_its_change_is_committed_and_never_counts(self, member):
        member.lead()
        change_member(member, self.ADD)
        member.connect("d")
        member.run_until_sent("append_entries")
        assert "d" not in dict(member.take("append_entries"))
        member.acknowledge("a")
        member.tick()
        assert member.consensus.match_indices()["d"] == 0
        assert dict(member.take("append_entries"))["d"]["prevLogIdx"] == 6
        results = propose(member)
        member.acknowledge("d")
        member.tick()
        assert results == []

    def test_promoted_member_keeps_its_position_and_raises_the_quorum(self, member):
        member.lead()
        change_member(member, self.ADD)
        member.connect("d")
        member.acknowledge("a")
        member.tick()
        member.acknowledge("d")
        reasons = change_member(member, MemberChange("d", address_of("d")))
        assert member.consensus.match_indices()["d"] == 6
        member.acknowledge("a")
        member.tick()
        assert reasons == []
        member.acknowledge("d")
        member.tick()
        assert reasons == [SUCCESS]

    def test_removed_member_does_not_count_toward_its_own_removal(self, member):
        member.lead()
        reasons = change_member(member, MemberChange("c", None))
        member.acknowledge("c")
        member.tick()
        assert reasons == []

    def test_moved_member_must_acknowledge_again(self, member):
        member.lead()
        member.consensus.set_configured_addresses({"a": "127.0.0.1:9"})
        assert member.consensus.match_indices()["a"] == 0


def test_queued_member_change_excludes_another_although_an_entry_is_appended_first(member):
    member.lead()
    member.consensus.propose_change(MemberChange("d", address_of("d"), voter=False), lambda *_: None)
    member.journal.add(*entry(member.journal.last_index + 1, member.library.term))
    with pytest.raises(MemberChangeRejected, match="pending"):
        member.consensus.propose_change(MemberChange("e", address_of("e"), voter=False), lambda *_: None)


@pytest.mark.parametrize(("commit", "had_applied_log"), [(3, False), (4, True)])
def test_new_leader_knows_whether_it_had_applied_its_whole_log(member, commit, had_applied_log):
    member.append(2, (4, 2), commit=commit)
    member.lead()
    assert member.consensus.had_applied_log is had_applied_log


def test_member_change_that_a_snapshot_has_replaced_does_not_block_the_next(member, tmp_path):
    change = MemberChange("d", address_of("d"), voter=False)
    member.lead()
    change_member(member, change)
    member.send_snapshot(4, snapshot_up_to(20, 4), commit=20)
    assert "d" not in member.consensus.membership.addresses
    member.lead()
    member.acknowledge("a")
    member.tick()
    change_member(member, change)
    assert "d" in member.consensus.membership.addresses
