"""A member's offset from the quorum's time, which fewer than half of the clocks can neither advance nor hold back."""

import time

import pytest

from flashblocks.raft.clocks import EXCHANGE_INTERVAL_S, OFFSET_S_MAX, ROUND_TRIP_S_MAX, ClockTimes, PeerClocks
from flashblocks.raft.node import RaftNode
from flashblocks.raft.replication import is_well_formed

TRUE_TIME_S = 1_700_000_000.0


class Members:
    """Members whose monotonic clocks differ, and whose wall clocks are off by `errors_s`."""

    def __init__(self, *errors_s: float) -> None:
        self.now = 0.0
        self.errors_s = dict(zip("abcde", errors_s, strict=False))
        self.slews_s = dict.fromkeys(self.errors_s, 0.0)
        self.clocks = {name: self._create(name) for name in self.errors_s}

    def _create(self, name: str) -> PeerClocks:
        def read() -> ClockTimes:
            wall = TRUE_TIME_S + self.now + self.errors_s[name]
            return ClockTimes(wall, wall + self.slews_s[name])

        return PeerClocks(read, lambda: self.now + 1000 * ord(name))

    def exchange(self, asking: str, others: str, there_s: float = 0.04, back_s: float = 0.04) -> None:
        for name in others:
            request = self.clocks[asking].request()
            self.now += there_s
            response = self.clocks[name].respond(request)
            self.now += back_s
            assert is_well_formed(request) and is_well_formed(response)
            self.clocks[asking].on_response(name, response)

    def offset_s(self, name: str, voters=None) -> float | None:
        offsets = self.clocks[name].offsets(name, voters or self.errors_s)
        return None if offsets is None else round(offsets.largest, 3)


@pytest.mark.parametrize(
    ("errors_s", "offsets_s"),
    [
        ((0,), (0,)),
        ((300, 0, 0), (300, 0, 0)),
        ((-300, 0, 0), (-300, 0, 0)),
        ((300, 300, 0, 0, 0), (300, 300, 0, 0, 0)),
        ((-300, 5, 0, 0, 0), (-300, 5, 0, 0, 0)),
        ((300, 300, 300), (0, 0, 0)),
        ((300, 0), (300, 0)),
        ((300, 300, 0, 0), (300, 300, 0, 0)),
    ],
)
def test_offset_is_from_the_time_that_a_majority_has_reached(errors_s, offsets_s):
    members = Members(*errors_s)
    for name in members.clocks:
        members.exchange(name, "".join(members.clocks).replace(name, ""))
    assert tuple(map(members.offset_s, members.clocks)) == offsets_s


def test_offset_is_unknown_until_a_quorum_of_voters_is_known():
    members = Members(7, 0, 0, 0, 0)
    members.exchange("a", "be")
    assert members.offset_s("a", voters="abcd") is None
    assert members.offset_s("a") == 7


def test_own_jump_shows_at_once_and_lost_members_still_count():
    members = Members(0, 0, 0)
    members.exchange("a", "bc")
    members.now += 86_400
    members.errors_s["a"] = -300
    assert members.offset_s("a") == -300


@pytest.mark.parametrize(("connected", "silent_s"), [("c", 0.0), ("bc", 2.0)], ids=["closed", "silent"])
def test_lost_members_wrong_clock_does_not_side_with_a_later_error(connected, silent_s):
    members = Members(0, 300, 0)
    members.exchange("a", "b")
    members.now += silent_s
    members.exchange("a", "c")
    members.clocks["a"].drop_wrong_readings("a", "abc", connected)
    members.errors_s["a"] = 300
    assert members.offset_s("a") == 300


def test_starved_member_keeps_a_reading_until_its_next_exchange_is_overdue():
    members = Members(0, 300, 0)
    clocks = members.clocks["a"]
    clocks.start_round_if_due(is_starved=True)
    members.exchange("a", "bc")
    members.now += 1.7
    clocks.drop_wrong_readings("a", "abc", "bc")
    assert round(clocks.spread_s("abc")) == 300


def test_lost_members_clock_counts_only_until_the_others_have_left_it():
    members = Members(300, 300, 300)
    members.exchange("a", "b")
    offsets_s = []
    for name, error_s in (("a", 0), ("c", 0), ("a", 300)):
        members.errors_s[name] = error_s
        members.exchange("a", "c")
        members.clocks["a"].drop_wrong_readings("a", "abc", "c")
        offsets_s.append(members.offset_s("a"))
    assert offsets_s == [-300, 0, 300]


@pytest.mark.parametrize(
    ("errors_s", "known", "expected_s"),
    [((0, -9), "b", 9), ((0, 9, 0), "bc", 0), ((0, 9, 0), "b", 9), ((9, 0, 0, 0), "bcd", 0), ((9, 9, 0, 0), "bcd", 9)],
)
def test_disagreement_is_what_no_majority_decides(errors_s, known, expected_s):
    members = Members(*errors_s)
    members.exchange("a", known)
    assert round(members.clocks["a"].disagreement_s("a", members.errors_s), 3) == expected_s


def test_schedule_that_has_yet_to_follow_a_corrected_clock_counts():
    members = Members(0, 0, 0)
    members.slews_s["a"] = -8
    members.exchange("a", "bc")
    assert members.offset_s("a") == -8
    members.slews_s = dict.fromkeys("abc", -8)
    members.exchange("a", "bc")
    assert members.offset_s("a") == 0


def test_slow_response_is_ignored():
    members = Members(0, 0, 0)
    members.exchange("a", "bc", there_s=0.0, back_s=ROUND_TRIP_S_MAX + 0.01)
    assert members.offset_s("a") is None
    members.exchange("a", "bc", there_s=0.0, back_s=ROUND_TRIP_S_MAX)
    assert members.offset_s("a") == ROUND_TRIP_S_MAX / 2


def test_peers_are_asked_periodically_and_after_a_jump():
    members = Members(0)
    is_due = members.clocks["a"].start_round_if_due
    assert [is_due(), is_due()] == [True, False]
    members.now += EXCHANGE_INTERVAL_S
    assert [is_due(), is_due()] == [True, False]
    members.errors_s["a"] -= OFFSET_S_MAX
    assert not is_due()
    members.errors_s["a"] -= 0.1
    assert [is_due(), is_due()] == [True, False]


async def test_members_follow_each_others_clocks_over_their_links(make_group, until):
    group = make_group(3)
    errors_s = dict.fromkeys(group.nodes, 0.0)
    for name in group.nodes:

        def clock(name=name):
            return time.time() + errors_s[name]

        group.nodes[name] = RaftNode(group.settings(name, wall_time=clock, schedule_time=clock))
    assert group.nodes["n0"].clock_offsets() is None
    await group.start()

    def has_offsets(*expected_s):
        found = [node.clock_offsets() for node in group.nodes.values()]
        return all(found) and [each.largest for each in found] == pytest.approx(expected_s, abs=ROUND_TRIP_S_MAX)

    await until(lambda: has_offsets(0, 0, 0))
    errors_s["n0"] = 300
    assert has_offsets(300, 0, 0)
    errors_s["n1"] = 300
    await until(lambda: has_offsets(0, 0, -300))
    assert [node.status()["malformed_messages"] for node in group.nodes.values()] == [0, 0, 0]


def test_member_drops_the_wrong_reading_of_a_peer_whose_link_has_closed(make_member):
    member = make_member(wall_time=lambda: TRUE_TIME_S, schedule_time=lambda: TRUE_TIME_S)
    member.store(1)
    member.start()
    for name, time_s in (("a", TRUE_TIME_S + 300), ("c", TRUE_TIME_S)):
        member.receive(name, "time", sent_at=member.now, wall=time_s, schedule=time_s)
    member.tick(0.0)
    assert member.consensus.clocks.spread_s("abc") == 300
    member.disconnect("a")
    member.tick(0.0)
    assert member.consensus.clocks.spread_s("abc") == 0


@pytest.mark.parametrize("known", ["c", "bc", "bcde"])
def test_every_lost_reading_is_dropped_unless_a_quorum_confirms_it(known):
    members = Members(0, 0, 300, 0, 300)
    members.exchange("a", known)
    clocks = members.clocks["a"]
    assert round(clocks.spread_s("abcde")) == 300
    clocks.drop_wrong_readings("a", "abcde", connected="")
    assert round(clocks.spread_s("abcde")) == 0
