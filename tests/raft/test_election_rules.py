"""When a member campaigns and whom it supports, message by message. The `member` fixture describes its log."""

import pytest

from flashblocks.raft.elections import LOW_PRIORITY_DELAY_S, PREVOTE_HOLD_S, UNANIMOUS_ELECTION_S_MAX
from flashblocks.raft.leader_loss import CONNECTION_CLOSED, NO_HEARTBEAT
from flashblocks.raft.membership import MemberChange, encode_change
from flashblocks.raft.syncobj import CANDIDATE, FOLLOWER, LEADER
from tests.raft.scripted_member import GRANTED, RETRY_S, STEP_S, address_of, ask_pre_vote, grant, soon_after


class TestCampaigning:
    def test_term_rises_only_after_a_majority_of_pre_votes(self, make_member):
        member = make_member("abcde")
        member.store(1, 1, 2)
        member.start()
        assert member.run_until_sent("pre_vote") == soon_after(RETRY_S)
        request = {"type": "pre_vote", "term": 2, "last_log_index": 4, "last_log_term": 2, "round": 1}
        assert member.take("pre_vote") == [(name, request) for name in "acde"]
        grant(member, "aa")
        assert (member.consensus.role(), member.library.term) == (FOLLOWER, 2)
        grant(member, "c")
        assert (member.consensus.role(), member.library.term) == (CANDIDATE, 3)
        member.receive("a", "response_vote", term=3)
        member.receive("c", "response_vote", term=2)
        assert member.roles == []
        member.receive("d", "response_vote", term=3)
        assert (member.roles, member.consensus.elections.leader_name()) == ([(True, 3)], "b")

    def test_unanswered_pre_votes_are_repeated_ever_later_and_never_raise_the_term(self, member):
        delays_s = [member.run_until_sent("pre_vote") for _ in range(9)]
        assert delays_s == [soon_after(RETRY_S * factor) for factor in (1, 1, 1, 1, 2, 4, 8, 8, 8)]
        assert member.library.term == 2

    def test_failed_election_needs_new_pre_votes(self, member):
        member.run_until_sent("pre_vote")
        grant(member, "a")
        assert member.run_until_sent("request_vote") is None

    def test_does_not_campaign_without_a_connected_quorum_and_does_so_soon_after(self, make_member):
        member = make_member("abcde")
        member.store(1)
        member.start(connected="a")
        assert member.run_until_sent("pre_vote", 1.0) is None
        member.connect("c")
        assert member.run_until_sent("pre_vote") <= RETRY_S + STEP_S

    def test_waits_for_the_election_timeout_after_a_heartbeat(self, member):
        member.append(2, (4, 2))
        assert 0.3 <= member.run_until_sent("pre_vote") <= 0.4 + STEP_S
        assert member.losses == [(2, None), (2, NO_HEARTBEAT)]

    def test_sleeps_no_longer_than_until_its_deadline(self, member):
        for _ in range(10):
            member.tick()
        assert member.waits_s[-1] == pytest.approx(RETRY_S - 10 * STEP_S)

    @pytest.mark.parametrize("granted_first", [False, True])
    def test_leaders_heartbeat_cancels_the_pre_votes(self, member, granted_first):
        member.run_until_sent("pre_vote")
        member.now += STEP_S
        for step in (0, 1) if granted_first else (1, 0):
            member.append(2, (4, 2)) if step else member.receive("c", "pre_vote_granted", round=1)
        assert member.run_until_sent("request_vote") is None

    @pytest.mark.parametrize(("leader", "delay_s"), [("a", 0.0), ("c", 0.03)])
    def test_survivors_campaign_in_the_order_of_their_names(self, member, leader, delay_s):
        member.append(2, (4, 2), leader=leader)
        member.tick()
        member.disconnect(leader, has_died=True)
        assert member.run_until_sent("pre_vote") == soon_after(delay_s)
        assert member.losses[-1] == (2, CONNECTION_CLOSED)

    def test_death_of_another_follower_starts_no_election(self, member):
        member.append(2, (4, 2))
        member.tick()
        member.disconnect("c", has_died=True)
        assert member.run_until_sent("pre_vote", 0.25) is None

    def test_low_priority_member_defers_once_for_each_lost_leader(self, member):
        member.consensus.elections.low_priority = True
        for _ in range(2):
            member.connect("a")
            member.append(2, (4, 2))
            member.tick()
            member.disconnect("a", has_died=True)
            assert member.run_until_sent("pre_vote") == soon_after(STEP_S + LOW_PRIORITY_DELAY_S)
            assert member.run_until_sent("pre_vote") == soon_after(RETRY_S)

    def test_transfer_skips_the_pre_vote_and_is_no_failure(self, member):
        member.append(2, (4, 2))
        member.receive("c", "timeout_now", term=2)
        assert member.run_until_sent("request_vote", 0.1) is None
        member.receive("a", "timeout_now", term=2)
        assert (member.run_until_sent("request_vote"), member.losses) == (STEP_S, [(2, None)])

    def test_non_voter_never_campaigns_even_when_asked_to(self, member):
        member.append(2, (4, 2), (encode_change(MemberChange("b", address_of("b"), voter=False)), 5, 2))
        member.receive("a", "timeout_now", term=2)
        member.run_until_sent("nothing", 1.0)
        assert (member.outbox, member.library.term, min(member.waits_s[1:]) >= 0) == ([], 2, True)

    def test_pre_vote_that_arrives_after_the_election_changes_nothing(self, member):
        member.lead()
        deadline = member.library.election_deadline
        grant(member, "ac")
        assert (member.consensus.role(), member.library.election_deadline) == (LEADER, deadline)

    @pytest.mark.parametrize("reason", ["all granted", "waited long", "heard a leader", "empty log"])
    def test_log_without_stored_members_needs_all_pre_votes_at_first(self, make_member, reason):
        member = make_member()
        member.store(*[1] * (reason != "empty log"), has_members=False)
        member.start()
        member.run_until_sent("pre_vote")
        grant(member, "a")
        if reason == "all granted":
            assert member.consensus.role() == FOLLOWER
            grant(member, "c")
        elif reason != "empty log":
            assert member.consensus.role() == FOLLOWER
            member.append(1, (2, 1)) if reason == "heard a leader" else member.tick(UNANIMOUS_ELECTION_S_MAX)
            member.run_until_sent("pre_vote")
            grant(member, "a", member.take("pre_vote")[0][1]["round"])
        assert member.consensus.role() == CANDIDATE


class TestSupporting:
    def test_pre_vote_changes_no_term(self, member):
        assert (ask_pre_vote(member, term=5), member.library.term) == (GRANTED, 2)

    def test_candidate_of_an_earlier_term_is_told_the_term(self, member):
        assert ask_pre_vote(member, term=1) == [{"type": "higher_term", "term": 2}]

    @pytest.mark.parametrize("last", [(3, 2), (9, 1)])
    def test_refuses_an_incomplete_log(self, member, last):
        assert ask_pre_vote(member, last=last) == []

    def test_supports_one_candidate_at_a_time(self, member):
        assert [ask_pre_vote(member, name) for name in "cac"] == [GRANTED, [], GRANTED]
        member.now += PREVOTE_HOLD_S + STEP_S
        assert ask_pre_vote(member, "a") == GRANTED

    @pytest.mark.parametrize("end", ["silence", "disconnection"])
    def test_refuses_while_it_has_a_live_leader(self, member, end):
        member.append(2, (4, 2))
        member.now += member.settings.raft_min_timeout_s - STEP_S
        assert ask_pre_vote(member) == []
        if end == "silence":
            member.now += 2 * STEP_S
        else:
            member.disconnect("a")
        assert ask_pre_vote(member) == GRANTED

    def test_leader_refuses(self, member):
        member.lead()
        member.now += 1
        assert ask_pre_vote(member, term=3, last=(9, 3)) == []


@pytest.mark.parametrize("state", ["follower", "rejoining", "non-voter", "low priority", "alone"])
def test_no_stall_lets_the_library_campaign_without_a_pre_vote(make_member, monkeypatch, state):
    member = make_member()
    if state != "rejoining":
        member.store(1, 1, 2)
    member.start(connected="" if state == "alone" else "ac")
    member.consensus.elections.low_priority = state == "low priority"
    if state == "non-voter":
        member.append(2, (4, 2), (encode_change(MemberChange("b", address_of("b"), voter=False)), 5, 2))
    term, tick = member.library.term, member.library.tick

    def tick_after_a_stall(wait_s):
        member.now += 10
        tick(wait_s)

    monkeypatch.setattr(member.library, "tick", tick_after_a_stall)
    for _ in range(3):
        member.tick()
    assert (member.consensus.role(), member.library.term) == (FOLLOWER, term)


def test_added_voter_raises_the_number_of_pre_votes_that_are_needed(member):
    member.append(2, (4, 2), (encode_change(MemberChange("d", address_of("d"))), 5, 2))
    member.connect("d")
    member.run_until_sent("pre_vote")
    grant(member, "c")
    assert member.consensus.role() == FOLLOWER
    grant(member, "d")
    assert member.consensus.role() == CANDIDATE


def test_candidate_that_withdraws_ignores_the_grants_of_all_its_earlier_rounds(make_member):
    member = make_member("abcde")
    member.store(1, 1, 2)
    member.start()
    member.run_until_sent("pre_vote")
    assert ask_pre_vote(member, "a") == GRANTED
    grant(member, "cde")
    assert member.consensus.role() == FOLLOWER
    member.run_until_sent("pre_vote")
    assert member.take("pre_vote")[0][1]["round"] > 2
