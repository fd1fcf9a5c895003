"""A leader gets the time that large entries and blocks need, and gives way if only its own link is too slow."""

import asyncio
from itertools import count

import pytest

from flashblocks.chaos.simulation.schedule import BLOCKED_LOOP, CRASH
from flashblocks.conductor import core
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.chaos.simulation.scenario import DefaultScenario, Scenario, among_upstreams_programs, require

extended, release = pytest.mark.extended, pytest.mark.release
FAST_MBIT = 10_000
BUSY_BYTES = 75_000  # in each flashblock, which makes 3 Mbit/s


class Chain(DefaultScenario):
    def __enter__(self):
        self.sent, self.next_send_at = [], 0.0
        return super().__enter__()

    @property
    def newest_state(self):
        states = (self.conductor(group).raft.replicated_state for group in self.groups if self.conductor(group))
        return max(states, key=lambda state: state.epoch)

    def log(self, size, times=1):
        """Send a transaction that logs `size` bytes that many times."""
        code = bytes.fromhex(f"62{size:06x}5fa0" * times + "00")
        self.sent.append(self.send(to=None, data=code, gas_limit=200_000 + times * (8 * size + 1000)))
        return self.sent[-1]

    def load_until(self, condition, seconds, size=BUSY_BYTES):
        """Keep the chain busy, and return how long it took until the condition held."""

        def send_and_check():
            if self.clock.now >= self.next_send_at:
                self.next_send_at = self.clock.now + 0.195
                self.log(size)
            return condition()

        return self.time_until(send_and_check, seconds)

    def load(self, seconds, size=BUSY_BYTES):
        self.load_until(lambda: False, seconds, size)

    def limit(self, mbit, *groups):
        for group in groups:
            self.network.limit_rate(group, self.groups, mbit)

    def time_to_give_way(self, mbit, *slow, size=BUSY_BYTES):
        self.limit(mbit, *slow)
        return self.load_until(lambda: self.newest_state.owner not in slow, 8.0, size)

    def has_streamed_all(self):
        return all(map(self.is_streamed, self.sent))


@pytest.mark.parametrize(
    ("groups", "mbit", "size", "phase_s"),
    [
        (3, 1, BUSY_BYTES, 0.0),
        pytest.param(5, 8, BUSY_BYTES, 0.0, marks=extended),
        pytest.param(5, 0.3, BUSY_BYTES, 0.0, marks=extended),
        pytest.param(2, 1, BUSY_BYTES, 0.0, marks=extended, id="the quorum needs the leader"),
        pytest.param(5, 0.05, 100, 0.0, marks=release, id="nearly empty blocks"),
        *(pytest.param(5, mbit, BUSY_BYTES, step / 5, marks=release) for mbit in (8, 4, 1) for step in range(1, 10)),
    ],
)
def test_leader_behind_a_slow_link_gives_way_within_two_seconds(groups, mbit, size, phase_s):
    with Chain(groups) as s:
        s.wait(phase_s)
        since = s.clock.now
        assert s.time_to_give_way(mbit, s.leader, size=size) < 2
        assert s.until(s.has_streamed_all, 2.0)
        assert s.longest_silence(since) < 2


@pytest.mark.parametrize(
    "seed", [pytest.param(0, marks=extended), *(pytest.param(n, marks=release) for n in range(1, 8))]
)
def test_leader_that_steps_down_breaks_no_guarantee(seed):
    with Scenario(3 + seed % 2 * 2, seed) as s:
        has_new_leader = s.has_new_leader()
        s.network.limit_rate(leader := s.leader, s.groups, 0.04)
        assert s.until(has_new_leader, 2.0)
        s.wait(1.0)
        s.network.limit_rate(leader, s.groups, FAST_MBIT)
        assert s.finish() == {}


@extended
def test_failover_names_the_slow_link():
    with Chain(3) as s:
        s.time_to_give_way(1, s.leader)
        s.wait(0.5)
        summary = s.conductor(s.leader).trace.failover.last_summary
        assert (summary["cause"], summary["failed_component"], summary["reason"]) == (
            "unhealthy",
            "conductor",
            "slow link",
        )


@release
def test_leader_gives_way_after_the_large_entry_in_flight_however_many_follow():
    with Chain(3) as s:
        s.limit(8, leader := s.leader)
        first, *_ = [s.log(40_000, 49) for _ in range(3)]
        entry_s = 2 * 2e6 * 8 / 8e6
        assert s.load_until(lambda: s.newest_state.owner != leader, 15.0) < entry_s + 1
        assert s.is_streamed(first)
        assert s.until(s.has_streamed_all, 6.0)


@release
def test_leader_does_not_wait_minutes_for_a_large_entry():
    with Chain(3) as s:
        s.limit(0.2, leader := s.leader)  # the entry would take 160 s
        large = s.log(40_000, 49)
        assert s.until(lambda: s.newest_state.owner != leader and s.is_streamed(large), 20.0)


@pytest.mark.parametrize(
    ("groups", "mbit", "logs", "transactions"),
    [
        pytest.param(3, 30, 49, 1, marks=extended),
        pytest.param(5, 100, 49, 3, marks=release),
        pytest.param(5, 30, 49, 6, marks=release),
        pytest.param(5, 30, 205, 1, marks=release, id="the largest result"),
    ],
)
def test_valid_transaction_is_included_and_moves_no_leadership(groups, mbit, logs, transactions):
    with Chain(groups) as s:
        s.limit(mbit, *s.groups)
        epoch = s.newest_state.epoch
        for _ in range(transactions):
            s.log(40_000, logs)
        assert s.until(s.has_streamed_all, 30.0)
        head = s.head(s.leader)
        assert s.until(lambda: s.head(s.leader) > head + 1, 6.0)
        assert s.newest_state.epoch == epoch


@release
@pytest.mark.parametrize(("groups", "mbit"), [(3, 4), (5, 8), (5, 4), (5, 1)])
def test_leadership_does_not_circle_if_all_links_are_slow(groups, mbit):
    with Chain(groups) as s:
        s.limit(mbit, *s.groups)
        epoch = s.newest_state.epoch
        s.load(8.0)
        last_epoch = s.newest_state.epoch
        assert last_epoch - epoch <= 3
        s.load(8.0)
        assert s.load_until(lambda: s.status(s.leader)["health"] == "link_slow", 6.0) < 6.0
        s.limit(FAST_MBIT, *s.groups)
        assert s.until(s.has_streamed_all, 15.0)
        assert s.newest_state.epoch == last_epoch


@release
def test_leader_that_stayed_tries_again_once_the_slow_links_are_forgotten(monkeypatch):
    monkeypatch.setattr(core, "SLOW_LINK_REMEMBERED_S", 10.0)
    with Chain(3) as s:
        s.limit(4, *s.groups)
        s.load(8.0)
        s.limit(FAST_MBIT, *s.followers)
        leader = s.leader
        assert s.load_until(lambda: s.newest_state.owner != leader, 10.0) < 10.0


@release
def test_leadership_passes_a_second_slow_group():
    with Chain(5) as s:
        s.limit(1, first := s.leader)
        s.load_until(lambda: s.newest_state.owner != first, 2.0)
        assert s.time_to_give_way(1, first, s.newest_state.owner) < 2


@release
@pytest.mark.parametrize(("mbit", "size"), [(1, BUSY_BYTES), (0.05, 3000)])
def test_each_leader_gives_way_when_its_link_becomes_slow_although_earlier_ones_did(mbit, size):
    with Chain(3) as s:
        for _ in range(4):
            s.load(3.0, size)
            assert s.time_to_give_way(mbit, s.leader, size=size) < 2
            s.limit(FAST_MBIT, *s.groups)


def lose_leadership_to_a_slow_link(s):
    """Return the group that has done so, once the new leader has its report. Its link stays slow."""
    slow = s.leader
    require(s.time_to_give_way(1, slow) < 2, "the slow group gives way")
    s.wait(1.5)
    return slow


def transfer(s, target):
    s.call(s.leader, "conductor_transferLeaderToServer", target, "")
    require(s.until(lambda: s.newest_state.owner == target, 2.0), f"{target} leads")


ENDS_OF_LEADERSHIP = {
    "builder dies": lambda s: s.inject(CRASH, s.leader, "builder"),
    "op-node dies": lambda s: s.inject(CRASH, s.leader, "op-node"),
    "conductor dies": lambda s: s.inject(CRASH, s.leader, "conductor"),
    "blocked loop": lambda s: s.inject(BLOCKED_LOOP, s.leader),
    "operator's transfer": lambda s: s.call(s.leader, "conductor_transferLeader"),
    "conductor stops": lambda s: s.call(s.leader, "conductor_stop"),
}


@pytest.mark.parametrize(
    "end", [pytest.param(end, marks=() if end == "builder dies" else extended) for end in ENDS_OF_LEADERSHIP]
)
def test_group_whose_link_was_slow_is_not_the_successor(end):
    with Chain(3) as s:
        if s.leader != (first := s.groups[-1 if end == "blocked loop" else 0]):  # which would win a tie
            transfer(s, first)
        slow = lose_leadership_to_a_slow_link(s)
        assert [group for group in s.groups if s.status(group)["link_was_slow"]] == [slow]
        s.limit(FAST_MBIT, slow)  # so that its reports and votes are as early as the other follower's
        s.wait(5.0)  # until it is no longer a failed peer
        s.next_flashblock()
        epoch = s.newest_state.epoch
        (healthy,) = set(s.followers) - {slow}
        ENDS_OF_LEADERSHIP[end](s)
        assert s.until(lambda: s.newest_state.epoch > epoch, 2.0)
        assert s.newest_state.owner == healthy


@extended
def test_leader_with_a_slow_disk_gives_way_to_a_group_whose_link_has_recovered():
    with Chain(2) as s:
        recovered = lose_leadership_to_a_slow_link(s)
        s.limit(FAST_MBIT, recovered)
        s.wait(5.0)
        s.slot(s.leader).disk.sync_s = 0.15
        assert s.until(lambda: s.newest_state.owner == recovered, 4.0)


@extended
def test_group_whose_link_was_slow_replaces_a_leader_without_an_op_node_but_not_one_without_a_builder():
    with Chain(2) as s:
        slow = lose_leadership_to_a_slow_link(s)
        s.wait(5.0)
        s.act("kill", leader := s.leader, component="builder")
        sent = s.log(100)
        s.wait(3.0)
        assert s.leader == leader
        assert s.is_streamed(sent)
        s.act("kill", leader, component="op-node")
        assert s.until(lambda: s.newest_state.owner == slow, 0.5)


@pytest.mark.parametrize("groups", [pytest.param(3, marks=extended), pytest.param(5, marks=release)])
def test_slow_group_gives_way_however_often_it_regains_leadership(groups):
    with Chain(groups) as s:
        slow = lose_leadership_to_a_slow_link(s)
        for _ in range(3):
            transfer(s, slow)
            assert s.time_to_give_way(1, slow) < 2
            assert s.until(s.has_streamed_all, 3.0)
            s.wait(1.5)


@release
def test_slow_group_that_wins_an_election_gives_way_again():
    with Chain(3) as s:
        slow = lose_leadership_to_a_slow_link(s)
        for _ in range(3):
            leader, (other,) = s.leader, set(s.followers) - {slow}
            s.network.cut_path(leader, other)  # so that only the slow group has the whole log
            s.next_flashblock()
            s.act("kill", leader)
            s.reconnect()
            require(s.until(lambda: s.newest_state.owner == slow, 3.0), "the slow group wins")
            s.act("start", leader)
            assert s.time_to_give_way(1, slow) < 3
            assert s.until(s.has_streamed_all, 3.0)
            s.wait(3.0)


def slow_down_the_only_follower(s):
    """Kill one follower of three, and return that follower and the other one."""
    slow, lost = s.followers
    s.act("kill", lost)
    s.load(1.0)
    s.network.limit_rate(s.leader, [slow], 2.5)
    s.limit(0.5, slow)
    s.load(6.0)
    return slow, lost


@release
@pytest.mark.xfail(strict=True, reason="with one follower, a leader cannot tell which end of the link is slow")
def test_leader_does_not_give_way_to_its_only_follower_if_that_has_the_slow_link():
    with Chain(3) as s:
        slow, _ = slow_down_the_only_follower(s)
        assert s.leader != slow


@release
def test_slow_follower_that_has_taken_over_gives_way_once_the_third_group_returns():
    with Chain(3) as s:
        slow, lost = slow_down_the_only_follower(s)
        s.act("start", lost)
        assert s.load_until(lambda: s.newest_state.owner != slow, 30.0) < 30.0
        assert s.until(s.has_streamed_all, 10.0)


@extended
def test_followers_slow_link_moves_no_leadership():
    with Chain(3) as s:
        epoch = s.newest_state.epoch
        s.network.limit_rate(s.leader, s.followers[:1], 0.5)
        s.load(3.0)
        assert s.newest_state.epoch == epoch


@release
def test_leader_stays_while_its_quorum_waits_for_a_follower_that_catches_up():
    with Chain(3) as s:
        behind, lost = s.followers
        epoch = s.newest_state.epoch
        s.act("kill", behind)
        s.load(6.0)
        s.network.limit_rate(s.leader, [behind], 9)  # three times the chain's rate
        s.act("start", behind)
        s.load(1.0)
        s.act("kill", lost)
        s.load(8.0)
        assert s.until(s.has_streamed_all, 10.0)
        assert s.newest_state.epoch == epoch


@extended
def test_hung_leader_costs_no_more_time_on_a_busy_chain_with_the_slowest_supported_links():
    def outage_s(mbit):
        with Chain(3) as s:
            s.limit(mbit, *s.groups)
            s.load(1.0)
            s.act("pause", leader := s.leader, component="op-node")
            s.act("pause", leader, component="rollup-boost")
            return s.load_until(lambda: s.newest_state.owner != leader, 3.0)

    assert outage_s(30) < outage_s(FAST_MBIT) + 0.1 < 1.0


# Upstream's programs


def take_time_for_each_megabyte(s, seconds):
    """Make every op-node that slow to get a payload, and to insert one, as the real programs are on two cores."""
    for group in s.groups:
        engine = s.slot(group, "op-node").component._engine

        async def pause(envelope):
            await asyncio.sleep(seconds * sum(map(len, envelope.payload.transactions)) / 1e6)
            return envelope

        async def get_payload(*arguments, call=engine.get_payload, **options):
            return await pause(await call(*arguments, **options))

        async def new_payload(envelope, call=engine.new_payload):
            return await call(await pause(envelope))

        engine.get_payload, engine.new_payload = get_payload, new_payload


def send_burst(s, megabytes):
    """Send transactions of 128 KB just as a block begins."""
    head = s.head(s.leader)
    require(s.until(lambda: s.head(s.leader) > head, 3.0), "a block begins")
    senders = (TEST_ACCOUNTS[each % 4] for each in count())
    return [s.send(next(senders), data=bytes(128_000), gas_limit=1_310_000) for _ in range(8 * megabytes)]


@pytest.mark.parametrize("megabytes", [pytest.param(2, marks=extended), pytest.param(4, marks=release)])
def test_leader_stays_while_upstreams_op_node_seals_a_large_block(megabytes):
    with among_upstreams_programs(2) as s:
        take_time_for_each_megabyte(s, 0.9)
        leader = s.leader
        epoch, head = s.conductor(leader).raft.replicated_state.epoch, s.head(leader)
        burst = send_burst(s, megabytes)
        assert s.until(lambda: all(map(s.is_streamed, burst)) and s.head(leader) > head + 4, 25.0)
        assert s.conductor(leader).raft.replicated_state.epoch == epoch


@release
@pytest.mark.parametrize(("action", "seconds"), [("kill", 0.5), ("pause", 0.75 + 2 * 2.1 + 0.5)])
def test_op_node_that_fails_in_a_large_block_is_still_replaced(action, seconds):
    with among_upstreams_programs(2) as s:
        burst = send_burst(s, 2)
        require(s.until(lambda: all(map(s.is_streamed, burst)), 2.0), "the block is large")
        has_new_leader = s.has_new_leader()
        s.act(action, s.leader, component="op-node")
        assert s.until(has_new_leader, seconds)
