"""What a member may do after it has lost its disk or its journal, message by message."""

import pytest

from flashblocks.raft.journal import REJOINING_FILE, quarantine_journal
from flashblocks.raft.membership import MemberChange, Membership, encode_change
from flashblocks.raft.rejoin import WAIT_LOG_INTERVAL_ROUNDS
from tests.raft.scripted_member import STEP_S, address_of, entry


@pytest.fixture
def wiped(make_member):
    member = make_member()
    member.start()
    return member


def tell(member, names, term=5, last=9, is_whole=True):
    for name in names:
        member.receive(name, "memory", term=term, last_log_index=last, whole=is_whole)


def votes(member, term, name="c"):
    """Return whether the member grants a pre-vote, and whether it grants a vote, to a candidate with any entry."""
    log = {"term": term, "last_log_index": 99, "last_log_term": term}
    member.disconnect("a")
    return bool(member.receive(name, "pre_vote", round=1, **log)), bool(member.receive(name, "request_vote", **log))


def is_rejoining(member):
    assert member.consensus.rejoin.is_active == (member.directory / REJOINING_FILE).exists()
    return member.consensus.rejoin.is_active


def test_asks_its_peers_and_says_that_it_is_not_whole(wiped):
    assert wiped.take("ask_memory") == [(name, {"type": "ask_memory"}) for name in "ac"]
    assert wiped.receive("a", "ask_memory") == [{"type": "memory", "term": 0, "last_log_index": 1, "whole": False}]
    delays_s = [wiped.run_until_sent("ask_memory") for _ in range(6)]
    assert delays_s == pytest.approx([0.08, 0.08, 0.08, 0.08, 0.16, 0.32], abs=STEP_S)


def test_logs_whom_it_waits_for(wiped, caplog):
    tell(wiped, "a")
    for _ in range(WAIT_LOG_INTERVAL_ROUNDS - 1):
        wiped.tick(1.0)
    assert "cannot vote yet" not in caplog.text
    wiped.tick(1.0)
    assert caplog.messages[-1] == "b has an empty or damaged disk and cannot vote yet; waiting for: c"


def test_whole_member_reports_its_term_and_log_and_ignores_such_reports(member):
    assert member.receive("a", "ask_memory") == [{"type": "memory", "term": 2, "last_log_index": 4, "whole": True}]
    tell(member, "ac", term=9, last=1)
    assert (member.library.term, member.take("ask_memory")) == (2, [])


@pytest.mark.parametrize("is_second_whole", [False, None])
def test_follows_no_leader_until_enough_whole_peers_have_told_their_terms(wiped, is_second_whole):
    tell(wiped, "a", term=1)
    if is_second_whole is not None:
        tell(wiped, "c", is_whole=is_second_whole)
    wiped.receive("a", "higher_term", term=1)
    assert (wiped.append(1, (1, 0), entry(2, 1)), wiped.log, wiped.journal.has_stored_vote) == ([], [], False)
    tell(wiped, "c", term=5)
    assert wiped.append(1, (1, 0), entry(2, 1)) == [{"type": "higher_term", "term": 5}]
    assert (wiped.journal.getCurrentTerm(), wiped.journal.getVotedForNodeId()) == (5, "b")


def test_neither_votes_nor_campaigns_also_after_a_power_loss(wiped):
    tell(wiped, "ac")
    wiped.append(5, (1, 0), entry(2, 4), commit=9)
    for _ in range(2):
        wiped.receive("a", "timeout_now", term=5)
        wiped.run_until_sent("nothing", 1.0)
        assert {message["type"] for _, message in wiped.outbox} == {"ask_memory"}
        assert votes(wiped, 6) == (False, False)
        wiped.restart_after_power_loss()


def test_votes_again_once_it_has_all_that_a_leader_has_committed_in_its_own_term(wiped):
    tell(wiped, "ac")
    wiped.append(5, (1, 0), entry(2, 4), commit=2)
    assert is_rejoining(wiped), "this leader does not know yet what earlier ones have committed"
    wiped.append(5, (2, 4), entry(3, 5), commit=4)
    assert is_rejoining(wiped), "it may have acknowledged entry 4"
    wiped.outbox.clear()
    wiped.append(5, (3, 5), entry(4, 5), commit=4)
    assert not is_rejoining(wiped)
    assert [(name, message["whole"]) for name, message in wiped.take("memory")] == [("a", True), ("c", True)]
    wiped.restart_after_power_loss()
    assert (is_rejoining(wiped), wiped.log) == (False, [4, 5, 5])
    assert (votes(wiped, 5)[1], votes(wiped, 6)[1]) == (False, True)


def test_forfeits_its_vote_in_the_term_of_the_leader_that_it_caught_up_with(wiped):
    tell(wiped, "ac", term=3)
    wiped.append(5, (1, 0), entry(2, 5), commit=2)
    wiped.restart_after_power_loss()
    assert (is_rejoining(wiped), votes(wiped, 5)[1]) == (False, False)


def test_quarantined_journal_keeps_its_term_but_must_catch_up(member):
    member.stop()
    quarantine_journal(member.directory)
    member.start()
    member.restart_after_power_loss()
    assert member.append(1, (1, 0)) == [{"type": "higher_term", "term": 2}]
    assert (is_rejoining(member), votes(member, 3)) == (True, (False, False))


def test_first_start_needs_an_empty_log_of_every_member_and_then_goes_by_name(wiped):
    tell(wiped, "a", term=0, last=1, is_whole=False)
    tell(wiped, "c", term=2, last=2, is_whole=False)
    assert is_rejoining(wiped)
    tell(wiped, "c", term=2, last=1, is_whole=False)
    assert (is_rejoining(wiped), wiped.journal.getCurrentTerm(), wiped.journal.getVotedForNodeId()) == (False, 2, "b")
    assert wiped.run_until_sent("pre_vote") == pytest.approx(wiped.settings.election_stagger_s, abs=STEP_S)


def test_partly_refilled_log_is_no_first_start(wiped):
    tell(wiped, "ac")
    wiped.append(5, (1, 0), entry(2, 4), commit=9)
    tell(wiped, "ac", last=1, is_whole=False)
    assert is_rejoining(wiped)


@pytest.mark.parametrize(("members", "peers"), [("abc", "ac"), ("ab", "a")])
def test_partly_refilled_log_in_which_it_is_the_only_voter_does_not_end_the_rejoin(make_member, members, peers):
    wiped = make_member(members)
    wiped.start()
    tell(wiped, peers)
    wiped.append(5, (1, 0), (Membership({"b": "127.0.0.1:98"}).initial_members_entry(), 2, 1), commit=9)
    wiped.run_until_sent("nothing", 1.0)
    assert (is_rejoining(wiped), wiped.roles) == (True, [])


@pytest.mark.parametrize("has_grown", [False, True])
def test_configured_single_member_leads_again_unless_its_log_names_another_voter(make_member, has_grown):
    member = make_member("b")
    member.store(1, 1)
    member.start()
    if has_grown:
        member.journal.add(encode_change(MemberChange("a", address_of("a"))), 4, 1)
    member.stop()
    (member.directory / REJOINING_FILE).touch()
    member.start()
    member.run_until_sent("nothing", 1.0)
    assert (is_rejoining(member), bool(member.roles)) == (has_grown, not has_grown)
