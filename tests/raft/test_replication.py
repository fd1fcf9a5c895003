"""Tests of the replication and voting corrections against the rules of the Raft paper."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.raft.replication import (
    TERM_STEP_MAX,
    PreVotes,
    RepairedAppend,
    election_rank,
    is_log_up_to_date,
    is_well_formed,
    repair_append,
    term_at,
)


def log(*terms: int, first: int = 1) -> list[tuple[bytes, int, int]]:
    """Build a log whose entry `first + k` has the k-th term."""
    return [(b"%d.%d" % (index, term), index, term) for index, term in enumerate(terms, first)]


def message(previous: int, previous_term: int, entries=(), *, term: int, commit: int = 1) -> dict:
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "prevLogIdx": previous,
        "prevLogTerm": previous_term,
        "entries": [list(entry) for entry in entries],
    }


def receive(follower: list, repair: RepairedAppend) -> tuple[list, int, int | None]:
    """Model PySyncObj's handling of an append; return (log, commit bound, reported position or None)."""
    received = repair.message
    if term_at(follower, received["prevLogIdx"]) != received["prevLogTerm"]:
        return follower, 0, None
    position = received["prevLogIdx"] - follower[0][1] + 1
    kept = follower if repair.keep_suffix else follower[:position]
    kept = kept + [tuple(entry) for entry in received["entries"]]
    reported = received["entries"][-1][1] if received["entries"] else received["prevLogIdx"]
    return kept, min(received["commit_index"], kept[-1][1]), reported


class TestAppend:
    def test_new_entries_at_the_end_pass_unchanged(self):
        given_ = message(2, 1, log(1, 1, 2)[2:], term=2)
        assert repair_append(given_, log(1, 1)) == RepairedAppend(given_, keep_suffix=False)

    def test_retransmitted_entries_truncate_nothing(self):
        follower = log(1, 1, 2, 2, 2)
        repair = repair_append(message(1, 1, follower[1:3], term=2), follower)
        assert receive(follower, repair)[0] == follower

    def test_heartbeat_with_older_position_truncates_nothing(self):
        follower = log(1, 1, 2, 2)
        after, _, reported = receive(follower, repair_append(message(2, 1, term=2), follower))
        assert (after, reported) == (follower, 4)

    def test_older_term_suffix_is_kept_but_not_committed(self):
        follower = log(1, 1, 1, 1)
        after, commit, reported = receive(follower, repair_append(message(2, 1, term=3, commit=9), follower))
        assert (after, commit, reported) == (follower, 2, 2)

    def test_conflict_truncates_log(self):
        follower = log(1, 1, 1, 1)
        leader = log(1, 1, 3)
        after, _, reported = receive(follower, repair_append(message(2, 1, leader[2:], term=3), follower))
        assert (after, reported) == (leader, 3)

    def test_conflict_after_known_entries_truncates_only_from_there(self):
        follower = log(1, 1, 2, 2)
        leader = log(1, 1, 2, 3, 3)
        after, _, reported = receive(follower, repair_append(message(1, 1, leader[1:], term=3), follower))
        assert (after, reported) == (leader, 5)

    def test_snapshot_chunk_commits_nothing(self):
        piece = {"type": "append_entries", "term": 2, "commit_index": 9, "serialized": [b"x", True, False]}
        assert repair_append(piece, log(1, 1)) == RepairedAppend({**piece, "commit_index": 0}, keep_suffix=False)

    @pytest.mark.parametrize(("previous", "term"), [(9, 1), (2, 7), (0, 1)])
    def test_unknown_previous_position_is_left_to_the_library(self, previous, term):
        given_ = message(previous, term, term=8)
        assert repair_append(given_, log(1, 1)) == RepairedAppend(given_, keep_suffix=False)

    @given(
        st.lists(st.integers(1, 4), min_size=1, max_size=8),
        st.lists(st.integers(1, 4), max_size=6),
        st.data(),
    )
    def test_follower_log_matches_leader_up_to_reported_position(self, shared, own, data):
        """Leader and follower share a prefix and then diverge; any slice of the leader's log may arrive."""
        shared = sorted(shared)
        leader_term = 5
        leader = log(*shared, *([leader_term] * data.draw(st.integers(0, 4))))
        follower = log(*shared, *sorted(max(term, shared[-1]) for term in own))
        if data.draw(st.booleans()):
            follower = leader[: data.draw(st.integers(1, len(leader)))]
        start = data.draw(st.integers(0, len(leader) - 1))
        end = data.draw(st.integers(start, len(leader) - 1))
        commit = data.draw(st.integers(1, len(leader)))
        _, previous, previous_term = leader[start]
        arrived = message(previous, previous_term, leader[start + 1 : end + 1], term=leader_term, commit=commit)
        after, committed, reported = receive(follower, repair_append(arrived, follower))
        if reported is None:
            assert after == follower
            return
        assert after[:reported] == leader[:reported], "the log matches the leader's up to the reported position"
        assert after[:committed] == leader[:committed], "only matching entries are committed"
        agreeing = next(
            (k for k, (mine, theirs) in enumerate(zip(follower, leader, strict=False)) if mine != theirs), 99
        )
        assert after[: min(agreeing, len(follower))] == follower[:agreeing], "no matching entry was truncated"


class TestVotes:
    @pytest.mark.parametrize(
        ("candidate", "good"), [((2, 1), True), ((1, 9), False), ((1, 3), False), ((2, 3), True), ((1, 4), False)]
    )
    def test_compares_last_term_then_log_length(self, candidate, good):
        assert is_log_up_to_date(*candidate, log(1, 1, 2, first=-1)) is good

    def test_equal_log_is_up_to_date(self):
        assert is_log_up_to_date(2, 3, log(1, 1, 2))
        assert not is_log_up_to_date(2, 2, log(1, 1, 2))

    def test_election_rank_follows_name_order(self):
        assert election_rank("b", "a", {"c", "d", "e"}) == 0
        assert election_rank("e", "a", {"b", "c", "d"}) == 3
        assert election_rank("e", "a", {"d"}) == 1
        assert election_rank("b", "c", {"a", "c"}) == 1


class TestPreVotes:
    def test_majority_wins_round_once(self):
        votes = PreVotes(5, hold_s=0.05)
        round_number = votes.start_round(10.0, "a")
        assert [votes.record_grant(name, round_number, leader_contact_at=0.0) for name in "bbcd"] == [
            False,
            False,
            True,
            False,
        ]
        assert (votes.consume_win(), votes.consume_win()) == (True, False)

    def test_grants_for_earlier_round_are_ignored(self):
        votes = PreVotes(3, hold_s=0.05)
        old = votes.start_round(10.0, "a")
        votes.start_round(11.0, "a")
        assert not votes.record_grant("b", old, leader_contact_at=0.0)
        assert not votes.consume_win()

    def test_leader_contact_invalidates_round(self):
        votes = PreVotes(3, hold_s=0.05)
        round_number = votes.start_round(10.0, "a")
        assert not votes.record_grant("b", round_number, leader_contact_at=10.1)
        assert not votes.consume_win()

    def test_abandon_discards_unused_win(self):
        votes = PreVotes(3, hold_s=0.05)
        assert votes.record_grant("b", votes.start_round(10.0, "a"), leader_contact_at=0.0)
        votes.abandon()
        assert not votes.consume_win()

    def test_grants_to_one_candidate_per_hold_period(self):
        votes = PreVotes(3, hold_s=0.05)
        assert votes.try_grant("b", 10.0)
        assert not votes.try_grant("c", 10.04)
        assert votes.try_grant("b", 10.04)
        assert votes.try_grant("c", 10.10)

    def test_of_two_concurrent_candidates_one_withdraws(self):
        first = PreVotes(3, hold_s=0.05)
        second = PreVotes(3, hold_s=0.05)
        round_number = first.start_round(10.0, "a")
        withdrawn_round = second.start_round(10.0, "b")
        assert not first.try_grant("b", 10.01)
        assert second.try_grant("a", 10.01)
        assert first.record_grant("b", round_number, leader_contact_at=0.0)
        assert not second.record_grant("c", withdrawn_round, leader_contact_at=0.0)

    def test_round_winner_does_not_withdraw(self):
        votes = PreVotes(3, hold_s=0.05)
        assert votes.record_grant("c", votes.start_round(10.0, "b"), leader_contact_at=0.0)
        assert not votes.try_grant("a", 10.01)
        assert votes.try_grant("a", 10.10)

    def test_new_round_discards_previous_win(self):
        votes = PreVotes(3, hold_s=0.05)
        assert votes.record_grant("b", votes.start_round(10.0, "a"), leader_contact_at=0.0)
        votes.start_round(11.0, "a")
        assert not votes.consume_win()

    def test_round_count_resets_when_leader_appears(self):
        votes = PreVotes(3, hold_s=0.05)
        for number in (1, 2, 3):
            votes.start_round(10.0 + number, "a")
            assert votes.rounds == number
        votes.abandon()
        assert votes.rounds == 0


class TestMessages:
    @pytest.mark.parametrize(
        "good",
        [
            message(1, 1, log(1), term=1),
            message(1, 1, term=1),
            {**message(1, 1, term=1), "prevLogIdx": None, "prevLogTerm": None},
            {"type": "append_entries", "term": 1, "commit_index": 1, "serialized": None},
            {"type": "append_entries", "term": 1, "commit_index": 1, "serialized": [b"", True, False]},
            {"type": "request_vote", "term": 1, "last_log_index": 1, "last_log_term": 1},
            {"type": "higher_term", "term": 3},
        ],
    )
    def test_accepts_well_formed_messages(self, good):
        assert is_well_formed(good)

    @pytest.mark.parametrize(
        "bad",
        [
            {},
            {"type": 5},
            {"type": "apply_command", "command": b"x"},
            {"type": "request_vote", "term": "1", "last_log_index": 1, "last_log_term": 1},
            {"type": "request_vote", "term": True, "last_log_index": 1, "last_log_term": 1},
            {"type": "response_vote"},
            {**message(1, 1, term=1), "entries": [[b"x", 1]]},
            {**message(1, 1, term=1), "entries": [["x", 1, 1]]},
            {**message(1, 1, term=1), "entries": None},
            {**message(1, 1, term=1), "prevLogIdx": "1"},
            {**message(1, 1, term=1), "transmission": "start"},
            {"type": "append_entries", "term": 1, "commit_index": 1, "serialized": [b"", 1, 0]},
            {"type": "higher_term", "term": 2**63},
            {**message(1, 1, term=1), "entries": [[b"x", 1, 2]]},
        ],
    )
    def test_rejects_malformed_messages(self, bad):
        assert not is_well_formed(bad)

    def test_limits_how_far_ahead_a_term_may_be(self):
        assert is_well_formed({"type": "higher_term", "term": 10 + TERM_STEP_MAX}, own_term=10)
        assert not is_well_formed({"type": "higher_term", "term": 11 + TERM_STEP_MAX}, own_term=10)
