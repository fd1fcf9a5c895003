"""A member's timeouts follow the round trip and its own stall, and an election wastes no round trip."""

import asyncio
import time

import pytest

from flashblocks.raft import delays
from flashblocks.raft.delays import ROUND_TRIP_SAMPLES, STALL_S_MAX, STALL_WINDOW_S, STARVED_FOR_S, StallMeter
from flashblocks.raft.syncobj import CANDIDATE
from tests.raft.scripted_member import GRANTED, RETRY_S, STEP_S, ask_pre_vote, grant, soon_after

ROUND_TRIP_S = 0.125


def exchange(member, name, round_trip_s=ROUND_TRIP_S, **more):
    member.receive(name, "time", sent_at=member.now - round_trip_s, wall=0.0, schedule=0.0, **more)
    member.tick(0)


def timeouts_ms(member):
    stats = member.consensus.stats()
    assert member.library.syncobj.conf.raftMinTimeout == stats["election_timeout_ms"] / 1000
    return stats["round_trip_ms"], stats["election_timeout_ms"]


def meter_with(*stalls_s):
    meter = StallMeter()
    for stall_s in stalls_s:
        meter.record(0.0, stall_s)
    return meter


class TestRoundTrips:
    def test_the_most_distant_voter_counts_with_its_fastest_recent_exchange(self, member):
        for name, round_trip_s in ("a", 0.5), ("a", 0.125), ("a", 0.25), ("c", 0.0625):
            exchange(member, name, round_trip_s)
        assert timeouts_ms(member) == (125, 550)
        for _ in range(ROUND_TRIP_SAMPLES):
            exchange(member, "a", 0.25)
        assert timeouts_ms(member) == (250, 800)

    def test_measurement_raises_the_timeouts_only_up_to_a_bound(self, member):
        exchange(member, "a", 0.75)
        assert timeouts_ms(member) == (750, 900)

    def test_override_replaces_the_measurement(self, make_member):
        member = make_member(round_trip_ms=50)
        member.start()
        exchange(member, "a")
        assert (*timeouts_ms(member), member.consensus.stats()["round_trip_override_ms"]) == (125, 400, 50)

    def test_malformed_stall_is_counted_and_ignored(self, member):
        exchange(member, "a", stall_s="long")
        assert (timeouts_ms(member), member.consensus.malformed_messages) == ((0, 300), 1)


class TestDistantElection:
    @pytest.fixture(autouse=True)
    def distant(self, member):
        exchange(member, "a")

    def test_pre_vote_waits_for_its_responses(self, member):
        member.run_until_sent("pre_vote")
        assert member.run_until_sent("pre_vote", ROUND_TRIP_S + RETRY_S - 2 * STEP_S) is None
        grant(member, "a")
        assert member.consensus.role() == CANDIDATE

    def test_late_grant_does_not_restart_the_election(self, member):
        member.run_until_sent("pre_vote")
        grant(member, "a")
        grant(member, "c")
        assert (member.consensus.role(), member.library.term) == (CANDIDATE, 3)

    def test_second_survivor_leaves_the_first_two_round_trips(self, member):
        member.append(2, (4, 2), leader="c")
        member.tick()
        member.disconnect("c", has_died=True)
        assert member.run_until_sent("pre_vote") == soon_after(0.03 + 2 * ROUND_TRIP_S)

    def test_member_that_has_granted_a_pre_vote_does_not_campaign_meanwhile(self, member):
        assert ask_pre_vote(member) == GRANTED
        assert member.run_until_sent("pre_vote") == soon_after(0.05 + 2 * ROUND_TRIP_S)

    @pytest.mark.parametrize(("lead_s", "grants"), [(0.04, 1), (0.31, 0)])
    def test_request_that_overtakes_the_leaders_death_is_granted_then(self, member, lead_s, grants):
        member.append(2, (4, 2))
        assert ask_pre_vote(member) == []
        member.now += lead_s
        member.disconnect("a", has_died=True)
        assert len(member.take("pre_vote_granted")) == grants

    @pytest.mark.parametrize(("last", "response"), [((4, 2), []), ((5, 2), GRANTED)])
    def test_candidate_gives_way_to_a_later_name_only_for_a_longer_log(self, member, last, response):
        member.run_until_sent("pre_vote")
        assert ask_pre_vote(member, last=last) == response


class TestOffers:
    def offer(self, member, name="c", term=2, last=(4, 2)):
        member.receive(name, "pre_vote_granted", round=-1, term=term, last_log_index=last[0], last_log_term=last[1])

    @pytest.fixture(autouse=True)
    def following(self, member):
        member.append(2, (4, 2))
        member.tick()

    def test_later_survivor_offers_its_pre_vote_to_the_first(self, member):
        member.append(2, (4, 2), leader="c")
        member.disconnect("c", has_died=True)
        offer = {"type": "pre_vote_granted", "term": 2, "last_log_index": 4, "last_log_term": 2, "round": -1}
        assert member.take("pre_vote_granted") == [("a", offer)]

    @pytest.mark.parametrize("comes_first", [False, True])
    def test_offer_counts_once_this_member_has_lost_the_leader_too(self, member, comes_first):
        if comes_first:
            self.offer(member)
            assert member.run_until_sent("request_vote", 2 * STEP_S) is None
        member.disconnect("a", has_died=True)
        if not comes_first:
            member.run_until_sent("pre_vote")
            self.offer(member)
        assert member.run_until_sent("request_vote", 3 * STEP_S) is not None

    @pytest.mark.parametrize(("fields", "age_s"), [({"last": (5, 2)}, 0), ({"term": 1}, 0), ({}, 0.06)])
    def test_offer_that_a_request_would_not_get_does_not_count(self, member, fields, age_s):
        self.offer(member, **fields)
        member.now += age_s
        member.disconnect("a", has_died=True)
        assert member.run_until_sent("request_vote") is None

    def test_offer_without_a_position_is_malformed(self, member):
        member.receive("c", "pre_vote_granted", round=-1)
        assert member.consensus.malformed_messages == 1


class TestStalls:
    @pytest.mark.parametrize(
        ("stalls_s", "stall_s"),
        [((0.04,) * 9, 0), ((12, 5), 0), ((12, 0.2, 0.4, 0.1), 0.2), ((3, 3, 3), STALL_S_MAX)],
    )
    def test_only_a_recurring_delay_counts(self, stalls_s, stall_s):
        assert meter_with(*stalls_s).stall_s == stall_s

    def test_stall_is_forgotten(self):
        meter = meter_with(0.2, 0.2, 0.2)
        meter.record(STALL_WINDOW_S + 0.1, 0.0)
        assert meter.stall_s == 0

    @pytest.mark.parametrize(("peers_s", "is_alone"), [((0.3, 0.0), True), ((0.3, 0.1), False), ((), False)])
    def test_member_is_starved_alone_once_a_peer_has_kept_up_for_a_while(self, peers_s, is_alone):
        meter = meter_with(0.4, 0.4)
        meter.peer_stalls_s = peers_s
        meter.record(0.0, 0.4)
        assert not meter.is_starved_alone
        meter.record(STARVED_FOR_S, 0.4)
        assert meter.is_starved_alone == is_alone

    @pytest.mark.parametrize(("peers_s", "shared_s"), [((0.3, 0.0), 0), ((0.3, 0.1), 0.1), ((0.9,), 0.4), ((), 0)])
    def test_stall_is_shared_only_as_far_as_most_peers_have_it(self, peers_s, shared_s):
        meter = meter_with(0.4, 0.4, 0.4)
        meter.peer_stalls_s = peers_s
        assert meter.shared_stall_s == shared_s

    @pytest.mark.parametrize(
        ("count", "calm_s", "onset_s"), [(1, 0, 0), (2, 0.4, 0.1), (6, 0.5, 0), (13, 0, 0.1), (14, 0, 0)]
    )
    def test_stalls_count_as_an_onset_while_they_are_new_and_continue(self, count, calm_s, onset_s):
        meter = StallMeter()
        for number in range(1, count + 1):
            meter.record(0.25 * number, 0.1)
        meter.record(0.25 * count + calm_s, 0.0)
        assert meter.onset_stall_s == onset_s

    def test_own_stall_extends_the_timeouts_and_a_peers_does_not(self, member):
        exchange(member, "a", 0.0, stall_s=0.5)
        assert (timeouts_ms(member), member.consensus.stalls.peer_stalls_s) == ((0, 300), [0.5])
        member.consensus.stalls.stall_s = 0.25
        member.tick()
        assert timeouts_ms(member) == (0, 1300)
        assert member.receive("a", "ask_time", sent_at=0.0)[0]["stall_s"] == 0.25

    @pytest.mark.parametrize(("peer_stall_s", "period_s", "exchanges"), [(0.0, 0.05, 4), (0.05, 0.11, 2)])
    def test_only_a_shared_stall_makes_messages_rarer(self, member, peer_stall_s, period_s, exchanges):
        member.consensus.stalls.stall_s = 0.05
        exchange(member, "a", 0.0, stall_s=peer_stall_s)
        member.time_requests.clear()
        for _ in range(32):
            member.tick(1 / 16)
        assert [name for name, _ in member.time_requests].count("a") == exchanges
        assert member.library.syncobj.conf.appendEntriesPeriod == pytest.approx(period_s)

    def test_writes_that_a_stall_explains_are_no_slow_disk(self, member):
        member.journal._write_times_s = (0.3, 0.2, 0.4)
        assert (member.journal.is_slow(), member.journal.is_slow(0.05)) == (True, False)

    async def test_blocked_event_loop_is_measured(self, monkeypatch):
        monkeypatch.setattr(delays, "STALL_PROBE_INTERVAL_S", 0.001)
        meter = StallMeter()
        meter.start()
        for _ in range(4):
            time.sleep(0.06)  # noqa: ASYNC251
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        meter.stop()
        assert meter.stall_s >= 0.05
