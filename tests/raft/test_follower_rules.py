"""What a follower stores, commits and answers, message by message. The `member` fixture describes its log."""

import pytest

from flashblocks.raft.consensus import FOLLOWER_WAIT_S, REPORT_INTERVAL_S
from flashblocks.raft.journal import SNAPSHOT_FILE, JournalDamaged
from flashblocks.raft.leader_loss import DISK_FULL
from flashblocks.raft.membership import MemberChange, MemberChangeRejected, MembershipOverlay, encode_change
from flashblocks.raft.syncobj import NOT_LEADER, REQUEST_DENIED
from tests.raft.scripted_member import address_of, entry, snapshot_up_to


def report(next_index, term=2, *, success=True, reset=False, head=None):
    fields = {"next_node_idx": next_index, "reset": reset, "success": success, "term": term, "head": head}
    return {"type": "next_node_idx", **fields}


def request_vote(member, name, term, last=(4, 2)):
    return member.receive(name, "request_vote", term=term, last_log_index=last[0], last_log_term=last[1])


class TestEntries:
    def test_acknowledged_entries_and_term_survive_a_power_loss(self, member):
        member.consensus.group_head = (7, b"hash")
        assert member.append(3, (4, 2), entry(5, 3), entry(6, 3)) == [report(7, term=3, head=[7, b"hash"])]
        member.restart_after_power_loss()
        assert (member.log, member.library.term) == ([1, 1, 2, 3, 3], 3)

    def test_truncation_survives_a_power_loss(self, member):
        assert member.append(3, (3, 1), entry(4, 3)) == [report(5, term=3)]
        member.restart_after_power_loss()
        assert member.log == [1, 1, 3]

    def test_leader_of_an_earlier_term_is_told_the_term_and_changes_nothing(self, member):
        assert member.append(1, (3, 1), entry(4, 1), commit=4) == [{"type": "higher_term", "term": 2}]
        member.tick()
        assert (member.log, member.changes, member.consensus.elections.leader_name()) == ([1, 1, 2], [], None)

    def test_unproven_entries_are_kept_but_neither_committed_nor_acknowledged(self, member):
        assert member.append(3, (3, 1), commit=4) == [report(4, term=3)]
        member.tick()
        assert (member.log, member.library.last_applied) == ([1, 1, 2], 3)
        member.append(3, (3, 1), entry(4, 3))
        assert member.log == [1, 1, 3], "a conflict still truncates"

    def test_entries_that_do_not_follow_the_log_commit_nothing(self, member):
        assert member.append(3, (4, 3), entry(5, 3), commit=5) == [report(4, term=3, success=False, reset=True)]
        member.tick()
        assert (member.log, member.library.last_applied) == ([1, 1, 2], 1)

    def test_unchanged_position_is_reported_at_intervals_and_to_a_new_link(self, member):
        assert [member.append(2, (4, 2)) for _ in range(2)] == [[report(5)], []]
        member.now += REPORT_INTERVAL_S / 2
        assert member.append(2, (4, 2)) == []
        member.now += REPORT_INTERVAL_S
        assert member.append(2, (4, 2)) == [report(5)]
        member.connect("a")
        assert member.append(2, (4, 2)) == [report(5)]
        assert member.append(3, (4, 2)) == [report(5, term=3)]

    def test_bytes_from_the_leader_postpone_an_election_and_are_reported_at_intervals(self, member):
        member.append(2, (4, 2))
        member.outbox.clear()
        for _ in range(20):
            member.transport.on_partial_message(member.node("a"))
            member.tick(REPORT_INTERVAL_S * 0.6)
        assert member.outbox == [("a", {**report(5, success=False), "partial": True})] * 10
        for _ in range(10):
            member.transport.on_partial_message(member.node("c"))
            member.tick(REPORT_INTERVAL_S * 0.6)
        assert member.take("pre_vote"), "only the leader's bytes count"

    def test_every_mismatch_is_reported(self, member):
        assert [member.append(2, (9, 2)) for _ in range(2)] == [[report(5, success=False, reset=True)]] * 2

    def test_changes_are_replayed_if_they_were_committed_before_they_arrived(self, member):
        member.append(2, (4, 2), entry(5, 2), entry(6, 2), entry(7, 2), commit=5)
        member.append(2, (7, 2), entry(8, 2), commit=7)
        member.append(2, (8, 2), commit=8)
        member.tick()
        assert member.changes == [(3, True), (4, True), (5, True), (6, False), (7, False), (8, False)]
        member.append(2, (8, 2), entry(9, 2), entry(10, 2), entry(11, 2), commit=20)
        member.append(2, (11, 2), entry(12, 2), commit=11)
        member.append(2, (12, 2), commit=12)
        member.tick()
        assert member.changes[6:] == [(9, True), (10, True), (11, True), (12, False)]

    def test_entry_that_replaces_a_stored_one_is_live(self, member):
        member.append(3, (3, 1), entry(4, 3))
        member.append(3, (4, 3), commit=4)
        member.tick()
        assert member.changes == [(3, True), (4, False)]

    def test_is_caught_up_once_it_has_applied_what_a_connected_leader_has_committed(self, member):
        assert not member.consensus.is_caught_up()
        member.append(2, (4, 2), commit=5)
        member.tick()
        assert not member.consensus.is_caught_up()
        member.append(2, (4, 2), entry(5, 2), commit=5)
        member.tick()
        assert member.consensus.is_caught_up() and member.transport.leader == "a"
        member.disconnect("a")
        assert not member.consensus.is_caught_up()

    def test_waits_longer_for_messages_while_it_has_a_leader(self, member):
        member.tick()
        member.append(2, (4, 2))
        member.tick()
        assert member.waits_s == [member.settings.tick_period_s, FOLLOWER_WAIT_S]

    def test_large_log_is_compacted_and_the_member_restarts_from_its_snapshot(self, make_member):
        member = make_member(compaction_bytes=150, trailing_bytes_max=100, trailing_entries=2)
        member.store(1)
        member.start()
        for last in (4, 24):
            entries = (entry(index, 1) for index in range(member.journal.last_index + 1, last + 1))
            member.append(1, (member.journal.last_index, 1), *entries, commit=last)
            member.tick()
            member.consensus._restorer.snapshots.wait_for_write()
            member.tick()
            assert member.journal[0][1] == (1 if last == 4 else 21)
        member.restart_after_power_loss()
        assert (member.changes[-1], member.library.last_applied) == ((24, True), 24)
        assert member.consensus.membership.is_stored


class TestVotes:
    def test_votes_once_in_a_term_also_across_a_power_loss(self, member):
        assert request_vote(member, "a", 3) == [{"type": "response_vote", "term": 3}]
        member.restart_after_power_loss()
        assert request_vote(member, "c", 3) == []
        member.receive("c", "higher_term", term=3)
        assert request_vote(member, "c", 3) == []
        assert request_vote(member, "c", 4) == [{"type": "response_vote", "term": 4}]

    @pytest.mark.parametrize(("term", "last"), [(1, (4, 2)), (3, (3, 2)), (3, (9, 1))])
    def test_refuses_an_earlier_term_and_an_incomplete_log(self, member, term, last):
        assert request_vote(member, "a", term, last) == []


class TestOtherMessages:
    def test_non_member_may_lead_campaign_and_rejoin_but_nothing_else(self, member):
        member.connect("x")
        member.receive("x", "higher_term", term=9)
        assert member.library.term == 2
        assert [(each["type"], each["term"]) for each in member.receive("x", "ask_memory")] == [("memory", 2)]
        assert not any(node.id == "x" for node in member.library.connected)
        member.receive("x", "time", sent_at=member.now, wall=0.0, schedule=0.0)  # lifts the vote fence
        assert request_vote(member, "x", 3) == [{"type": "response_vote", "term": 3}]
        assert member.append(3, (4, 2), leader="x") == [report(5, term=3)]

    def test_malformed_messages_are_counted_and_change_nothing(self, member):
        member.receive("a", "apply_command", command=b"")
        member.receive("a", "higher_term", term=2**40)
        member.receive("a", "leader_notice", term=2, loss=5)
        member.receive("a", "leader_notice", term=2, loss=5)
        assert (member.consensus.stats()["malformed_messages"], member.library.term) == (4, 2)

    def test_leaders_notice_is_passed_on(self, member):
        member.append(2, (4, 2))
        member.receive("a", "leader_notice", term=2, loss=DISK_FULL)
        assert member.losses == [(2, None), (2, DISK_FULL)]

    def test_does_nothing_that_only_a_leader_may(self, member):
        member.append(2, (4, 2))
        member.outbox.clear()
        results = []
        member.consensus.submit(b"command", lambda result, reason: results.append(reason))
        member.consensus.transfer_leadership("x", lambda result, reason: results.append(reason))
        member.consensus.announce(DISK_FULL)
        member.tick()
        with pytest.raises(MemberChangeRejected, match="not the leader"):
            member.consensus.propose_change(MemberChange("c", None), print)
        assert (results, member.outbox, member.log) == ([REQUEST_DENIED, NOT_LEADER], [], [1, 1, 2])
        assert (member.consensus.match_indices(), member.consensus.caught_up_members()) == (None, set())

    def test_asks_a_member_for_the_time_when_it_connects_and_all_at_intervals(self, member):
        member.time_requests.clear()
        member.connect("c")
        assert member.time_requests == [("c", {"type": "ask_time", "sent_at": member.now})]
        member.tick()
        assert sorted(name for name, _ in member.time_requests[1:]) == ["a", "c"]

    def test_membership_follows_the_log_through_a_truncation(self, member):
        member.append(2, (4, 2), (encode_change(MemberChange("c", None)), 5, 2))
        assert (set(member.transport.peers), member.transport.membership) == ({"a"}, (["a", "b"], 2))
        assert {node.id for node in member.library.other_voters | member.library.connected} == {"a"}
        member.append(3, (4, 2), entry(5, 3))
        assert (set(member.transport.peers), member.transport.membership) == ({"a", "c"}, (["a", "b", "c"], 1))
        assert {node.id for node in member.library.other_voters} == {"a", "c"}

    def test_member_follows_its_configured_address(self, member):
        member.consensus.set_configured_addresses({"a": "127.0.0.1:9", "b": "127.0.0.1:8"})
        addresses = {name: node.address for name, node in member.transport.peers.items()}
        assert addresses == {"a": "127.0.0.1:9", "c": address_of("c")}


class TestSnapshots:
    def test_chunk_commits_nothing_and_acknowledges_no_entry(self, member):
        responses = member.receive("a", "append_entries", term=3, commit_index=9, serialized=(b"part", True, False))
        member.tick()
        assert (responses, member.changes) == ([report(5, term=3, success=False)], [])

    @pytest.mark.parametrize("index", [4, 9], ids=["conflicting log", "shorter log"])
    def test_snapshot_replaces_another_log_durably(self, member, tmp_path, index):
        members = MembershipOverlay({"c": None}, 1)
        assert member.send_snapshot(3, snapshot_up_to(index, 3, members)) == report(index + 1, term=3)
        for _ in range(2):
            assert member.journal[:] == [entry(index - 1, 3), entry(index, 3)]
            assert (member.library.commit_index, member.library.last_applied) == (index, index)
            assert (member.changes[-1], member.consensus.membership.voters) == ((index, True), {"a", "b"})
            member.restart_after_power_loss()

    @pytest.mark.parametrize(("commit", "applied"), [(1, 5), (5, 5), (6, 6)])
    def test_late_snapshot_keeps_the_entries_that_the_leader_has_counted(self, member, tmp_path, commit, applied):
        assert member.append(2, (4, 2), entry(5, 2), entry(6, 2), entry(7, 2), commit=commit) == [report(8)]
        member.tick()
        assert member.send_snapshot(2, snapshot_up_to(5, 2)) == report(applied + 1)
        assert (member.log, member.consensus.state_machine.epoch) == ([1, 1, 2, 2, 2, 2], applied)
        assert [epoch for epoch, _ in member.changes].count(5) == 1
        assert member.append(2, (7, 2)) == [report(8)]
        member.restart_after_power_loss()
        assert member.log == [1, 1, 2, 2, 2, 2]

    def test_entries_after_a_snapshot_are_live_although_a_longer_log_was_replaced(self, make_member, tmp_path):
        member = make_member()
        member.store(*[1] * 8)
        member.start()
        member.send_snapshot(2, snapshot_up_to(4, 2))
        member.append(2, (4, 2), entry(5, 2))
        member.append(2, (5, 2), commit=5)
        member.tick()
        assert member.changes == [(4, True), (5, False)]

    @pytest.mark.parametrize("restarts", [False, True])
    def test_earlier_snapshot_does_not_replace_a_later_one(self, member, tmp_path, restarts):
        member.send_snapshot(2, snapshot_up_to(20, 2))
        if restarts:
            member.restart_after_power_loss()
        member.now += 1
        assert member.send_snapshot(2, snapshot_up_to(9, 2)) == report(21)
        member.restart_after_power_loss()
        assert member.library.last_applied == 20

    def test_own_snapshot_in_progress_does_not_replace_a_received_one(self, member, tmp_path, monkeypatch):
        class LateWriter:
            def submit(self, target, *args):
                self._work = [lambda: target(*args)]
                return self

            def result(self):
                while self._work:
                    self._work.pop()()

            shutdown = result

        received = snapshot_up_to(20, 2)
        monkeypatch.setattr(member.consensus._restorer.snapshots, "_writer", LateWriter())
        member.append(2, (4, 2), commit=4)
        member.tick()
        member.consensus._restorer.snapshots.serialize()
        member.send_snapshot(2, received)
        member.restart_after_power_loss()
        assert member.library.last_applied == 20

    def test_power_loss_before_the_log_is_replaced_keeps_the_snapshot(self, member, tmp_path):
        member.stop()
        (member.directory / SNAPSHOT_FILE).write_bytes(snapshot_up_to(9, 5))
        member.start()
        assert (member.journal[:], member.library.term) == ([entry(8, 5), entry(9, 5)], 5)

    @pytest.mark.parametrize(("index", "is_damage"), [(7, True), (8, False)])
    def test_journal_must_reach_back_to_the_snapshot(self, member, tmp_path, index, is_damage):
        member.send_snapshot(2, snapshot_up_to(9, 2))
        member.stop()
        (member.directory / SNAPSHOT_FILE).write_bytes(snapshot_up_to(index, 2))
        if is_damage:  # starting would drop the acknowledged entries 8 and 9
            with pytest.raises(JournalDamaged, match="ends at entry 7, the journal begins at 8"):
                member.start()
        else:
            member.start()
            assert member.journal.last_index == 9


def test_snapshot_is_installed_by_its_index_whatever_its_term(member, tmp_path):
    member.append(2, (4, 2), commit=4)
    member.tick()
    member.send_snapshot(2, snapshot_up_to(20, 2))
    assert member.consensus.state_machine.epoch == 20


def test_heartbeat_commits_the_only_entry_that_its_leader_has_sent(member):
    assert member.append(2, (3, 1), commit=4) == [report(5)]
    assert (member.log, member.library.commit_index) == ([1, 1, 2], 4)


def test_log_size_follows_a_truncation_and_a_snapshot(member, tmp_path):
    for change in (
        lambda: member.append(3, (3, 1), entry(4, 3)),
        lambda: member.send_snapshot(3, snapshot_up_to(20, 3)),
    ):
        change()
        assert member.consensus.stats()["log_bytes"] == sum(len(command) for command, _, _ in member.journal[:])


def test_leader_of_an_earlier_term_is_neither_followed_nor_believed(member):
    member.append(1, (4, 2), commit=4)
    assert member.consensus._leader_commit_index is None
    assert member.receive("c", "pre_vote", term=2, last_log_index=4, last_log_term=2, round=1)
    assert member.losses == []


def test_restarted_member_counts_the_voters_of_its_log(member):
    member.append(2, (4, 2), (encode_change(MemberChange("d", address_of("d"))), 5, 2))
    member.restart_after_power_loss()
    assert {node.id for node in member.library.other_voters} == set(member.transport.peers) == set("acd")
