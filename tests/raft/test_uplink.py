"""When a leader blames its link for a late commit."""

import pytest

from flashblocks.raft.uplink import Uplink, Wait
from tests.raft.narrow_links import narrow_chain

MEGABYTE = 1_000_000  # 0.4 s on the slowest supported link


def status_at(uplink, now, commit_index=0, *, wait=Wait.BYTES, round_trip_s=0.0):
    uplink.update(now, commit_index, round_trip_s, wait)
    return uplink.status


def sending(*sizes, is_new=True):
    uplink = Uplink()
    for index, size in enumerate(sizes, 1):
        uplink.on_appended(0.0, index, size, is_new=is_new)
    return uplink


def test_entry_gets_the_time_of_those_before_it():
    uplink = sending(MEGABYTE, 100)
    assert status_at(uplink, 0.39, commit_index=1).is_on_time
    assert not status_at(uplink, 0.59, commit_index=1).is_slow
    assert status_at(uplink, 0.61, commit_index=1).is_slow


def test_distant_followers_get_three_round_trips():
    uplink = sending(MEGABYTE)
    assert [status_at(uplink, now, round_trip_s=0.1).is_slow for now in (0.89, 0.91)] == [False, True]


def test_late_commit_is_not_blamed_on_the_link_unless_bytes_keep_arriving():
    uplink = sending(100)
    assert not status_at(uplink, 5.0, wait=Wait.UNKNOWN).is_slow
    for now in 0.1, 0.2:
        uplink.on_partial_report(now, "b", 0)
    assert uplink.receivers(since=0.0) == set()
    uplink.on_partial_report(0.3, "b", 0)
    assert (uplink.receivers(since=0.0), uplink.receivers(since=0.4)) == ({"b"}, set())
    status_at(uplink, 5.1, commit_index=1)
    assert uplink.receivers(since=0.0) == set()


def test_follower_that_reads_each_message_in_two_parts_is_slow_itself():
    uplink = sending(100)
    for index in range(5):
        uplink.on_partial_report(1.0, "b", index)
    assert uplink.receivers(since=0.0) == set()


def test_entries_that_have_waited_for_a_catch_up_are_not_blamed_on_the_link():
    uplink = sending(100, 100)
    assert not status_at(uplink, 1.0, wait=Wait.OLDER_ENTRIES).is_on_time
    assert not status_at(uplink, 2.0, commit_index=1).is_slow
    status_at(uplink, 2.1, commit_index=2)
    uplink.on_appended(2.1, 3, 100, is_new=True)
    assert status_at(uplink, 3.0, commit_index=2).is_slow


def test_link_stays_slow_for_a_moment_unless_it_proves_fast():
    uplink = sending(100)
    assert status_at(uplink, 1.0).is_slow
    assert status_at(uplink, 1.1, commit_index=1).is_slow
    uplink.on_appended(1.1, 2, MEGABYTE, is_new=True)
    assert not status_at(uplink, 1.2, commit_index=2).is_slow


@pytest.mark.parametrize(
    ("size", "is_new", "committed_at", "late_size", "was_fast"),
    [
        (MEGABYTE, True, 0.4, 8 * MEGABYTE, True),
        (MEGABYTE, True, 0.5, MEGABYTE, False),
        (MEGABYTE, False, 0.0, MEGABYTE, False),
        (1000, True, 0.0, 1500, True),
        (1000, True, 0.0, 2500, False),
    ],
)
def test_only_a_timely_new_entry_of_a_similar_size_shows_that_the_link_was_fast(
    size, is_new, committed_at, late_size, was_fast
):
    uplink = sending(size, is_new=is_new)
    status_at(uplink, committed_at, commit_index=1)
    uplink.on_appended(1.0, 2, late_size, is_new=True)
    status = status_at(uplink, 10.0, commit_index=1)
    assert (status.is_slow, status.was_fast) == (True, was_fast)


def test_link_is_not_slow_while_the_quorum_waits_for_a_follower_that_catches_up(tmp_path):
    with narrow_chain(tmp_path, 16_000, 2) as chain:
        leader, (behind, lost) = chain.leader, chain.followers
        chain.isolate(8, behind)
        chain.wait(0.5)
        chain.kill(lost)
        commits = len(chain.commits)
        chain.time_until(lambda: chain.raft(leader).uplink.is_slow or len(chain.commits) > commits + 5, 10)
        assert chain.commits[commits + 1] - chain.commits[commits - 1] > 1
        assert (chain.leader, chain.raft(leader).uplink.is_slow) == (leader, False)
