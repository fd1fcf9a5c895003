"""What a member may do after it has lost its disk or its journal, message by message."""

import shutil

import pytest

from flashblocks.raft.journal import REJOINING_FILE, JournalDamaged, quarantine_journal, read_sector_if_intact
from flashblocks.raft.membership import Configuration, MemberChange, Membership, encode_change
from flashblocks.raft.rejoin import MEMBERS_FILE, WAIT_LOG_INTERVAL_ROUNDS
from tests.raft.scripted_member import STEP_S, address_of, entry, snapshot_up_to


@pytest.fixture
def wiped(make_member):
    member = make_member()
    member.start()
    return member


def tell(member, names, term=5, last=9, is_whole=True):
    for name in names:
        member.receive(name, "memory", **status("".join(member.settings.peers), (term, last), is_whole=is_whole))


def status(voters, end=(5, 9), *, non_voters="", version=1, is_whole=True):
    configuration = [version, sorted(voters), sorted(voters + non_voters)]
    log = {"last_term": end[0], "last_log_index": end[1], "configuration": configuration}
    return {"term": end[0], "whole": is_whole, **log}


def votes_for(member, end, name="a"):
    """Return whether the member votes for a candidate of the next term whose log has this term and index at its end."""
    term = max(member.library.term, end[0]) + 1
    return bool(member.receive(name, "request_vote", term=term, last_log_term=end[0], last_log_index=end[1]))


def restart_damaged(member, *patterns, connected=None):
    """Flip a bit in each file, and start the member as a conductor does."""
    member.stop()
    for pattern in patterns:
        path = min(member.directory.glob(pattern))
        content = path.read_bytes()
        path.write_bytes(content[:40] + bytes([content[40] ^ 1]) + content[41:])
    for _ in patterns:
        with pytest.raises(JournalDamaged) as raised:
            member.start()
        quarantine_journal(member.directory, raised.value.log_end)
    member.start(connected)


def started(make_member, members):
    member = make_member(members)
    member.store(1, 1, 2)
    member.start()
    return member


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
    assert wiped.receive("a", "ask_memory") == [{"type": "memory", **status("abc", (0, 1), is_whole=False)}]
    delays_s = [wiped.run_until_sent("ask_memory") for _ in range(6)]
    assert delays_s == pytest.approx([0.08, 0.08, 0.08, 0.08, 0.16, 0.32], abs=STEP_S)


def test_repeats_its_query_to_every_peer(wiped):
    wiped.run_until_sent("ask_memory")
    assert [name for name, _ in wiped.take("ask_memory")] == ["a", "c"]


def test_logs_whom_it_waits_for(wiped, caplog):
    tell(wiped, "a")
    for _ in range(WAIT_LOG_INTERVAL_ROUNDS - 1):
        wiped.tick(1.0)
    assert "cannot vote yet" not in caplog.text
    wiped.tick(1.0)
    assert caplog.messages[-1] == "b has an empty or damaged disk and cannot vote yet; waiting for: c"


def test_whole_member_reports_its_term_and_log_and_ignores_such_reports(member):
    assert member.receive("a", "ask_memory") == [{"type": "memory", **status("abc", (2, 4))}]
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


def test_neither_votes_nor_campaigns_also_after_a_power_loss(make_member):
    wiped = make_member("abcde")  # too many for a vote before it has caught up
    wiped.start()
    tell(wiped, "acde")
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


def test_tells_the_leader_that_it_is_rejoining_until_it_has_caught_up(wiped):
    tell(wiped, "ac", term=3)
    (behind,) = wiped.append(5, (1, 0), entry(2, 5), commit=3)
    wiped.append(5, (2, 5), entry(3, 5), commit=3)
    (caught_up,) = wiped.append(5, (3, 5), entry(4, 5), commit=3)
    assert (behind.get("rejoining"), caught_up.get("rejoining")) == (True, None)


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


def test_malformed_configuration_is_counted_and_ignored(wiped):
    for name in "ac":
        wiped.receive(name, "memory", **{**status("abc"), "configuration": "abc"})
    assert (wiped.consensus.malformed_messages, wiped.journal.has_stored_vote) == (2, False)


class TestVoteFence:
    @pytest.fixture
    def ping(self, member):
        """The ping to `a` that follows a report to `c`."""
        member.time_requests.clear()
        member.receive("c", "ask_memory")
        return dict(member.time_requests)["a"]

    def pong(self, member, sent_at):
        member.receive("a", "time", sent_at=sent_at, wall=0.0, schedule=0.0)

    def test_request_counts_only_after_the_response_to_a_ping_that_followed_the_report(self, member, ping):
        self.pong(member, ping["sent_at"] - STEP_S)
        assert not votes_for(member, (2, 4))
        self.pong(member, ping["sent_at"])
        assert votes_for(member, (2, 4))

    @pytest.mark.parametrize("has_restarted", [False, True])
    def test_only_the_first_query_on_a_link_holds_up_an_election(self, member, ping, has_restarted):
        self.pong(member, ping["sent_at"])
        member.now += STEP_S
        if has_restarted:
            member.connect("c")
        member.receive("c", "ask_memory")
        assert votes_for(member, (2, 4)) != has_restarted

    def test_candidate_that_this_log_does_not_know_is_pinged_too(self, member, ping):
        member.connect("x")
        assert not votes_for(member, (2, 4), "x")
        member.receive("x", "time", sent_at=dict(member.time_requests)["x"]["sent_at"], wall=0.0, schedule=0.0)
        assert votes_for(member, (2, 4), "x")


class TestOutdatedPeers:
    @pytest.mark.parametrize("files", [["log-*"], ["vote"], ["vote", "log-*"]], ids="+".join)
    @pytest.mark.parametrize("has_grown", [False, True])
    def test_damaged_founder_leads_alone_only_if_it_was_the_only_voter(self, make_member, files, has_grown):
        member = started(make_member, "b")
        if has_grown:
            member.journal.add(encode_change(MemberChange("a", address_of("a"))), 5, 2)
        restart_damaged(member, *files, connected="")
        member.restart_after_power_loss()
        member.run_until_sent("nothing", 1.0)
        assert (is_rejoining(member), bool(member.roles)) == (has_grown, not has_grown)

    def test_quarantine_without_stored_voters_is_no_first_start(self, make_member, caplog):
        member = started(make_member, "b")
        (member.directory / MEMBERS_FILE).unlink()
        restart_damaged(member, "log-*")
        member.run_until_sent("nothing", 1.0)
        assert not member.roles and caplog.messages[-1].endswith(f"remove {member.directory / 'damaged-1'}")
        shutil.rmtree(member.directory / "damaged-1")
        member.run_until_sent("nothing", 1.0)
        assert member.roles

    def test_refilled_log_replaces_the_stored_voters_only_with_later_ones(self, make_member):
        member = started(make_member, "b")
        member.journal.add(encode_change(MemberChange("a", address_of("a"))), 5, 2)
        restart_damaged(member, "log-*")
        member.append(2, (1, 0), (Membership(member.settings.peers).initial_members_entry(), 2, 1), commit=9)
        member.restart_after_power_loss()
        member.run_until_sent("nothing", 1.0)
        assert (is_rejoining(member), member.roles) == (True, [])

    def test_wiped_founder_joins_the_members_that_dial_it(self, make_member):
        member = make_member("b")
        member.start()
        member.run_until_sent("nothing", 0.3)
        member.connect("a")
        assert member.take("ask_memory")
        member.receive("a", "memory", **status("abc"))
        member.run_until_sent("nothing", 1.0)
        assert (member.roles, member.journal.has_stored_vote) == ([], False)
        member.receive("c", "memory", **status("abc", (6, 9)))
        assert member.journal.getCurrentTerm() == 6

    @pytest.mark.parametrize(
        ("voters", "non_voters", "needed"),
        [("ab", "", "a"), ("ab", "c", "ac"), ("abcd", "", "acd"), ("abcde", "", "acd"), ("acd", "b", "ac")],
    )
    def test_term_needs_a_majority_of_the_reported_voters_or_all_members(self, make_member, voters, non_voters, needed):
        member = make_member("ab")
        member.start()
        for name in needed:
            assert not member.journal.has_stored_vote
            member.receive(name, "memory", **status(voters, non_voters=non_voters))
        assert member.journal.getCurrentTerm() == 5


class TestVoteWhileRejoining:
    def test_one_of_two_votes_for_the_reported_log_but_no_shorter_one(self, make_member):
        member = make_member("ab")
        member.start()
        assert not votes_for(member, (5, 9))
        member.receive("a", "memory", **status("ab"))
        assert [votes_for(member, end) for end in ((5, 8), (4, 10), (5, 9))] == [False, False, True]
        member.append(6, (1, 0), entry(2, 6), commit=2)
        assert (is_rejoining(member), member.journal.getVotedForNodeId()) == (False, "a")

    def test_two_of_four_vote_for_the_newer_of_the_intact_logs(self, make_member):
        member = make_member("abcd")
        member.start()
        member.receive("a", "memory", **status("abcd", (5, 8)))
        member.receive("c", "memory", **status("abcd", (5, 9)))
        assert not votes_for(member, (5, 9), "c"), "d may have removed a voter, and committed more with b alone"
        member.receive("d", "memory", **status("abcd", (0, 1), is_whole=False))
        assert (votes_for(member, (5, 8)), votes_for(member, (5, 9), "c")) == (False, True)

    @pytest.mark.parametrize(
        ("voters", "intact", "version", "may_vote"),
        [("abcd", "ac", 1, True), ("abcd", "ac", 3, False), ("abc", "a", 1, False), ("abcde", "acd", 1, False)],
    )
    def test_beside_a_silent_member(self, make_member, voters, intact, version, may_vote):
        member = started(make_member, voters)
        restart_damaged(member, "log-*")
        for name in intact:
            member.receive(name, "memory", **status(voters, version=version))
        assert votes_for(member, (5, 9)) == may_vote


class TestIntactLog:
    def test_survives_a_damaged_vote_and_is_whole_once_all_members_have_reported(self, member):
        restart_damaged(member, "vote")
        member.restart_after_power_loss()
        assert member.receive("c", "ask_memory")[0]["term"] == 2
        member.receive("a", "time", sent_at=member.now, wall=0.0, schedule=0.0)  # lifts the vote fence
        member.receive("a", "memory", **status("abc", (1, 3)))
        assert is_rejoining(member) and not votes_for(member, (5, 9))
        member.receive("c", "memory", **status("abc", (1, 3), is_whole=False))
        assert (is_rejoining(member), member.log) == (False, [1, 1, 2])
        assert (member.journal.getCurrentTerm(), member.journal.getVotedForNodeId()) == (2, "b")

    def test_its_end_survives_a_damaged_snapshot(self, member, tmp_path):
        member.send_snapshot(2, snapshot_up_to(8, 2))
        member.append(2, (8, 2), entry(9, 2))
        restart_damaged(member, "snapshot")
        member.restart_after_power_loss()
        assert (votes_for(member, (2, 8)), votes_for(member, (2, 9))) == (False, True)

    def test_end_of_a_partly_refilled_log_says_nothing(self, wiped, tmp_path):
        tell(wiped, "ac")
        wiped.send_snapshot(5, snapshot_up_to(8, 2), commit=20)
        restart_damaged(wiped, "snapshot")
        assert not votes_for(wiped, (5, 20))


class TestStoredVoters:
    def stored(self, member):
        return "".join(sorted(read_sector_if_intact(member.directory / MEMBERS_FILE, Configuration).voters))

    def test_are_written_when_the_rejoin_ends(self, wiped):
        tell(wiped, "ac", term=0, last=1, is_whole=False)
        assert self.stored(wiped) == "abc"

    def test_follow_a_later_change_during_a_rejoin(self, member):
        restart_damaged(member, "log-*")
        initial = Membership(member.settings.peers).initial_members_entry()
        member.append(2, (1, 0), (initial, 2, 1), (encode_change(MemberChange("d", address_of("d"))), 3, 2), commit=9)
        assert (is_rejoining(member), self.stored(member)) == (True, "abcd")

    def test_follow_a_change_and_its_truncation(self, member):
        member.restart_after_power_loss()
        assert self.stored(member) == "abc"
        member.append(2, (4, 2), (encode_change(MemberChange("d", address_of("d"))), 5, 2))
        assert self.stored(member) == "abcd"
        member.append(3, (4, 2), entry(5, 3))
        assert self.stored(member) == "abc"


def test_partly_refilled_log_does_not_count_as_whole_after_the_vote_is_lost_too(wiped):
    tell(wiped, "ac")
    wiped.append(5, (1, 0), entry(2, 4), commit=9)
    restart_damaged(wiped, "vote")
    tell(wiped, "ac")
    assert is_rejoining(wiped) and not votes_for(wiped, (4, 2))


def test_member_that_has_kept_only_its_vote_does_not_vote(member):
    member.stop()
    for path in member.directory.iterdir():
        if path.name != "vote":
            path.unlink()
    member.start()
    assert is_rejoining(member) and not votes_for(member, (1, 2))


def test_term_of_the_lost_log_is_reported_after_the_snapshot_and_the_vote_are_damaged(member, tmp_path):
    member.send_snapshot(3, snapshot_up_to(8, 3))
    restart_damaged(member, "snapshot", "vote")
    assert member.receive("c", "ask_memory")[0]["term"] == 3


def test_compacted_log_without_its_snapshot_is_damage(member, tmp_path):
    member.send_snapshot(2, snapshot_up_to(8, 2))
    member.stop()
    (member.directory / "snapshot").unlink()
    with pytest.raises(JournalDamaged, match="there is no snapshot"):
        member.start()


def test_rejoin_after_a_damaged_snapshot_ends_exactly_at_the_former_end_of_the_log(member, tmp_path):
    snapshot = snapshot_up_to(8, 2)
    member.send_snapshot(2, snapshot)
    member.append(2, (8, 2), entry(9, 2))
    restart_damaged(member, "snapshot")
    member.send_snapshot(2, snapshot, commit=20)
    assert is_rejoining(member)
    member.append(2, (8, 2), entry(9, 2), commit=20)
    assert not is_rejoining(member)


def test_empty_logs_are_no_first_start_if_the_cluster_has_grown(member):
    member.journal.add(encode_change(MemberChange("d", address_of("d"))), 5, 2)
    restart_damaged(member, "log-*")
    tell(member, "acd", term=0, last=1, is_whole=False)
    assert is_rejoining(member)


def test_intact_peers_must_intersect_the_quorums_of_the_reported_voters_too(make_member):
    member = make_member("ab")
    member.start()
    member.receive("a", "memory", **status("abc"))
    member.receive("c", "memory", **status("abc", (0, 1), is_whole=False))
    assert not member.journal.has_stored_vote


def test_entry_that_was_acknowledged_just_before_the_rejoin_could_end_is_remembered(member, tmp_path):
    snapshot = snapshot_up_to(8, 2)
    member.send_snapshot(2, snapshot)
    restart_damaged(member, "snapshot")
    member.consensus.rejoin.finish_if_caught_up = lambda message: None  # the process dies before this step
    member.send_snapshot(2, snapshot)
    member.append(2, (8, 2), entry(9, 2))
    restart_damaged(member, "snapshot")
    assert (votes_for(member, (2, 8)), votes_for(member, (2, 9))) == (False, True)


def test_configured_peers_do_not_replace_the_stored_voters_of_a_damaged_log(member):
    member.restart_after_power_loss()
    for name in "ac":
        del member.settings.peers[name]
    restart_damaged(member, "log-*")
    member.consensus.rejoin.store_configuration()
    member.run_until_sent("nothing", 1.0)
    assert (is_rejoining(member), member.roles) == (True, [])


def test_competing_change_of_the_same_version_replaces_the_stored_voters_during_a_rejoin(member):
    member.append(2, (4, 2), (encode_change(MemberChange("d", address_of("d"))), 5, 2))
    restart_damaged(member, "log-*")
    initial = Membership(member.settings.peers).initial_members_entry()
    change = encode_change(MemberChange("e", address_of("e")))
    member.append(3, (1, 0), (initial, 2, 1), entry(3, 1), entry(4, 2), (change, 5, 3), commit=9)
    assert read_sector_if_intact(member.directory / MEMBERS_FILE, Configuration).voters == tuple("abce")


def test_first_start_forfeits_the_vote_in_a_higher_term_that_the_last_member_reports(make_member):
    member = make_member("abcde")
    member.start()
    for names, term in (("acd", 3), ("e", 5)):
        tell(member, names, term=term, last=1)
        assert (member.journal.getCurrentTerm(), member.journal.getVotedForNodeId()) == (term, "b")
