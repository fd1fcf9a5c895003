"""A follower catches up over any link that is well above the chain's rate, and causes no election."""

from itertools import pairwise

import pytest

from flashblocks.chaos.simulation.bandwidth import BYTES_PER_MBIT
from flashblocks.replicated_state.commands import ENTRY_SIZE_BYTES_MAX
from tests.raft.narrow_links import INTERVAL_S, chain_mbit, narrow_chain

BUSY = 16_000
SWAPS = 75_000
FULL = 200_000
"""The bytes of a flashblock at 5.6, 27 and 70 Mgas/s."""
RECONNECT_S = 0.5

extended, release = pytest.mark.extended, pytest.mark.release


def assert_catches_up(chain, names, missed_s, mbit):
    """Allow twice the time for what each has missed, or for the retained blocks if they are less."""
    leader, term, commits = chain.leader, chain.raft(chain.leader).term, len(chain.commits)
    rate = chain.flashblock_bytes / INTERVAL_S
    ideal_s = min(missed_s * rate, chain.retained_bytes) / (mbit * BYTES_PER_MBIT - rate)
    took_s = chain.time_until(lambda: chain.is_in_sync(*names), 2 * ideal_s + RECONNECT_S)
    print(f"in sync after {took_s:.1f} s, {took_s / ideal_s:.2f} times the ideal")
    assert took_s <= 2 * ideal_s + RECONNECT_S
    assert (chain.leader, {chain.raft(name).term for name in chain.names}) == (leader, {term})
    chain.wait(1.0)
    assert max(later - earlier for earlier, later in pairwise(chain.commits[commits:])) < 2.5 * INTERVAL_S


@pytest.mark.parametrize(
    ("size", "missed_s", "round_trip_ms"),
    [
        (SWAPS, 5, 0),
        pytest.param(BUSY, 25, 80, marks=extended),
        pytest.param(SWAPS, 20, 80, marks=extended),
        pytest.param(FULL, 20, 80, marks=extended),
        pytest.param(BUSY, 300, 0, marks=extended),
        pytest.param(SWAPS, 300, 80, marks=release),
        pytest.param(FULL, 600, 80, marks=release),
    ],
)
def test_follower_catches_up_over_three_times_the_chains_rate(tmp_path, size, missed_s, round_trip_ms):
    mbit = 3 * chain_mbit(size)
    with narrow_chain(tmp_path, size, mbit, round_trip_ms=round_trip_ms) as chain:
        follower = chain.followers[0]
        chain.isolate(missed_s, follower)
        assert_catches_up(chain, [follower], missed_s, mbit)


@release
@pytest.mark.parametrize("missed_s", [30, 100, 175, 250, 420])
@pytest.mark.parametrize("since_s", [250, 330, 410])
def test_follower_catches_up_whenever_the_log_is_compacted(tmp_path, since_s, missed_s):
    mbit = 3 * chain_mbit(BUSY)
    with narrow_chain(tmp_path, BUSY, mbit) as chain:
        chain.wait(since_s)
        follower = chain.followers[0]
        chain.isolate(missed_s, follower)
        assert_catches_up(chain, [follower], missed_s, mbit)


@pytest.mark.parametrize(("size", "mbit", "missed_s"), [(SWAPS, 10, 5), pytest.param(SWAPS, 100, 20, marks=extended)])
def test_two_of_three_members_commit_although_one_lagged(tmp_path, size, mbit, missed_s):
    with narrow_chain(tmp_path, size, mbit) as chain:
        chain.isolate(missed_s, chain.followers[0])
        chain.wait(0.5)
        chain.kill(chain.leader)
        commits = len(chain.commits)
        lacking_s = missed_s * chain_mbit(size) / mbit
        assert chain.time_until(lambda: len(chain.commits) > commits, 10) < lacking_s + 1.0


@extended
def test_member_with_a_lost_disk_gets_a_snapshot(tmp_path):
    mbit = 3 * chain_mbit(BUSY)
    with narrow_chain(tmp_path, BUSY, mbit, round_trip_ms=80) as chain:
        chain.wait(100)
        follower = chain.followers[0]
        chain.replace_disk(follower)
        assert_catches_up(chain, [follower], chain.clock.now, mbit)
        assert chain.sent_bytes[follower, "snapshot"] and not chain.raft(follower).status()["rejoining"]


@release
def test_snapshot_outlasts_compactions_and_is_sent_once(tmp_path):
    """The transfer takes longer than the log's usual tail covers."""
    with narrow_chain(tmp_path, BUSY, 100) as chain:
        chain.wait(400)
        follower = chain.followers[0]
        chain.network.limit_rate(chain.leader, [follower], 1.3 * chain_mbit(BUSY))
        chain.replace_disk(follower)
        assert chain.time_until(lambda: chain.is_in_sync(follower), 1200) < 1200
        assert chain.sent_bytes[follower, "snapshot"] == pytest.approx(chain.retained_bytes, rel=0.1)


@extended
@pytest.mark.parametrize(("members", "lagging"), [(3, 1), (5, 2)])
def test_followers_share_the_leaders_uplink(tmp_path, members, lagging):
    """The uplink has three times the chain's rate for each that lags, and the chain's rate for each other one."""
    mbit = 3 * chain_mbit(SWAPS)
    with narrow_chain(tmp_path, SWAPS, 1000, members, round_trip_ms=80) as chain:
        behind = chain.followers[:lagging]
        chain.network.limit_rate(
            chain.leader, chain.followers, lagging * mbit + (members - 1 - lagging) * chain_mbit(SWAPS)
        )
        chain.isolate(20, *behind)
        assert_catches_up(chain, behind, 20, mbit)


@pytest.mark.parametrize("size", [1_000_000, pytest.param(ENTRY_SIZE_BYTES_MAX - 1000, marks=extended)])
def test_entry_that_takes_longer_than_every_timeout_is_committed_and_sent_once(tmp_path, size):
    with narrow_chain(tmp_path, 1000, 8) as chain:
        leader, term = chain.leader, chain.raft(chain.leader).term
        chain.next_sizes.append(size)
        chain.wait(size / (8 * BYTES_PER_MBIT) + 2.5)
        assert (chain.leader, chain.raft(leader).term) == (leader, term)
        assert size < chain.retained_bytes and chain.is_in_sync(*chain.names)
        assert all(chain.sent_bytes[name, "entries"] < 1.1 * size for name in chain.followers)


def test_leader_that_hangs_within_a_large_entry_is_replaced(tmp_path):
    with narrow_chain(tmp_path, 1000, 8) as chain:
        leader, followers = chain.leader, chain.followers
        chain.next_sizes.append(2_000_000)
        chain.wait(1.0)
        for follower in followers:
            chain.network.cut_path(leader, follower)
        assert chain.time_until(lambda: any(chain.raft(name).is_leader for name in followers), 5) < 0.7
