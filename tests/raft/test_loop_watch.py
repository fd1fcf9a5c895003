"""What the Raft thread does while the event loop is blocked."""

import pytest

from flashblocks.raft.elections import LOW_PRIORITY_DELAY_S
from flashblocks.raft.leader_loss import LOOP_BLOCKED
from flashblocks.raft.loop_watch import LoopWatch

HEADS = {"a": (7, bytes(32)), "c": None}


def asked_in(member, seconds, step_s=0.05):
    """Return the members that this leader asks to take over, while its followers respond."""
    asked = ""
    for _ in range(round(seconds / step_s)):
        for name, head in HEADS.items():
            member.acknowledge(name, head=head)
        member.tick(step_s)
        asked += "".join(name for name, _ in member.take("timeout_now"))
    return asked


def test_leader_asks_its_peers_in_turn_until_the_loop_runs_again(member):
    member.lead()
    assert asked_in(member, 2.0) == "", "the loop is not watched yet"
    member.consensus.loop_watch.keep_alive(1.0)
    assert asked_in(member, 1.0) == ""
    assert asked_in(member, 0.85) == "aca"
    assert member.losses[-1] == (3, LOOP_BLOCKED)
    member.consensus.loop_watch.keep_alive(1.0)
    assert asked_in(member, 1.0) == ""
    assert member.losses[-1] == (3, None)


def test_last_resort_is_asked_after_the_other_peers(member):
    member.lead()
    member.consensus.loop_watch.keep_alive(1.0, {"a"})
    assert asked_in(member, 1.85) == "cac"


def test_time_in_which_the_whole_process_stood_still_does_not_count(member):
    member.lead()
    member.consensus.loop_watch.keep_alive(1.0)
    assert asked_in(member, 10.0, step_s=5.0) == ""
    assert asked_in(member, 1.0) == "a"


@pytest.fixture
def blocked(member):
    member.consensus.group_head = HEADS["a"]
    member.consensus.loop_watch.keep_alive(0.01)
    for _ in range(2):
        member.append(2, (4, 2))
        member.tick(0.1)
    return member


def test_follower_reports_no_head_and_declines_a_transfer(blocked):
    assert blocked.append(2, (4, 2))[0]["head"] is None
    blocked.receive("a", "timeout_now", term=2)
    assert blocked.run_until_sent("request_vote", 0.2) is None


def test_follower_campaigns_late_because_it_may_have_the_only_complete_log(blocked):
    blocked.disconnect("a", has_died=True)
    assert blocked.run_until_sent("pre_vote") >= LOW_PRIORITY_DELAY_S


def test_blockage_is_announced_only_with_a_successor_and_withdrawn_only_once():
    calls = []
    watch = LoopWatch(calls.append, calls.append)
    for successors in ([], ["a"]):
        watch.hand_over(0.0, successors, 1.0)
    for _ in range(2):
        watch.keep_alive(1.0)
        watch.observe(0.1)
    assert calls == [LOOP_BLOCKED, "a", None]
