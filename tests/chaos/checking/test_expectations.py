"""Each value of `expect` passes a run that behaves as it says, and fails one that does not."""

import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.history import (
    ConnectionChanged,
    FaultInjected,
    FaultLifted,
    InstancesDown,
    ProcessReplaced,
    SendFailed,
    TransactionAcknowledged,
    TransactionSent,
    WindowClosed,
    WindowOpened,
)
from tests.chaos.histories import chain, drill_started, failover, stream

BLOCKS = range(1, 16)
REFUSED = SendFailed(103.2, "t2.7", "RpcNoResponse: connection refused")
SLOW = TransactionSent(102.0, "t4.1")


def violations(expect, *events, silent=(0.0, 0.0)):
    """Return the violations of a `checked` block from 101 s to 129 s, on three groups."""
    timed = [
        *(ConnectionChanged(99.0, f"sequencer-{number}/conductor", True) for number in range(3)),
        *stream(100.0, BLOCKS, 1, "sequencer-0/conductor", silent=silent),
        WindowOpened(101.0),
        WindowClosed(129.0),
        *events,
    ]
    header = drill_started(count=0, tps=0, expect=StreamExpectation(expect))
    return evaluate([header, *sorted(timed, key=lambda each: each.at), *chain(BLOCKS)]).violations


def held(run, kind, groups, since, until, peers=()):
    victims = (FaultInjected(since, run, kind, "conductor", f"sequencer-{number}", 0, peers) for number in groups)
    return [*victims, FaultLifted(until, run)]


@pytest.mark.parametrize(("expect", "rule"), [("serves", "not served"), ("unnoticed", "noticed")])
@pytest.mark.parametrize(
    ("event", "text"),
    [
        (REFUSED, "1 sends failed, the first with RpcNoResponse: connection refused"),
        (SLOW, "1 transactions waited more than 3000 ms for a preconfirmation, the slowest 4201 ms"),
    ],
    ids=["a failed send", "a long wait"],
)
def test_users_must_be_served_although_the_stream_goes_on(expect, rule, event, text):
    assert violations(expect, event) == [f"{rule}: {text}"]
    assert violations("goes on", event) == []


@pytest.mark.parametrize("expect", ["serves", "unnoticed"])
def test_short_wait_and_a_failure_before_the_block_are_no_violation(expect):
    events = SendFailed(100.5, "t1.5", "busy"), TransactionSent(105.5, "t4.1"), TransactionAcknowledged(105.6, "t4.1")
    assert violations(expect, *events) == []


def test_one_long_pause_does_not_hide_below_the_p99():
    assert violations("serves", silent=(103.1, 115.0)) == ["not served: no flashblock for 12000 ms"]


@pytest.mark.parametrize(("drill", "verdict"), [("kill-follower-group", "fail"), ("rollout", "pass")])
def test_only_a_drill_that_restarts_the_rpc_node_may_fail_a_send(drill, verdict):
    assert evaluate([*failover(drill_started(drill, expect=StreamExpectation.UNAFFECTED)), REFUSED]).verdict == verdict


@pytest.mark.parametrize(
    "faults",
    [
        held(1, "hang", [1, 2], 103.0, 113.0),
        held(1, "partition", [1], 102.0, 113.0) + held(2, "hang", [2], 103.0, 120),
        held(1, "partition", [0], 102.0, 113.0) + held(2, "mute", [1], 103.0, 120),
    ],
    ids=["hang", "partition and hang", "two partitions"],
)
def test_stream_must_stay_halted_until_the_quorum_returns(faults):
    assert violations("halts", *faults, silent=(103.1, 113.5)) == []
    (text,) = violations("halts", *faults, silent=(103.1, 107.0))
    assert text.startswith("did not halt: ") and "were published without a quorum" in text


@pytest.mark.parametrize(
    ("events", "is_quorum_back"),
    [
        (held(2, "kill", [1], 106.0, 106.0), True),
        ([ProcessReplaced(106.9, "sequencer-1/conductor", 7)], True),
        (held(2, "kill", [0], 106.0, 106.0), False),
        ([ProcessReplaced(106.9, "sequencer-1/builder", 7)], False),
    ],
    ids=["kill", "ray.kill", "another group", "another component"],
)
def test_restart_of_a_hung_conductor_brings_the_quorum_back(events, is_quorum_back):
    texts = violations("halts", *held(1, "hang", [1, 2], 103.0, 113.0), *events, silent=(103.1, 107.0))
    assert (not texts) == is_quorum_back, texts


@pytest.mark.parametrize("peer", ["edge", "sequencer-0"])
def test_partition_from_some_peers_leaves_the_other_links_a_quorum(peer):
    faults = held(1, "partition", [1], 102.0, 113.0, (peer,)) + held(2, "hang", [0], 103.0, 120)
    assert violations("halts", *faults, silent=(103.1, 107.0)) == []


@pytest.mark.parametrize("has_returned", [False, True])
def test_groups_that_are_down_throughout_are_no_part_of_a_quorum(has_returned):
    down = [InstancesDown(100.0, {"sequencer-3": "", "sequencer-4": ""})]
    down += [ConnectionChanged(128.0, f"sequencer-{number}/conductor", has_returned) for number in (3, 4)]
    texts = violations("halts", *down, *held(1, "hang", [2], 103.0, 113.0), silent=(103.1, 107.0))
    assert ["published without a quorum" in text for text in texts] == [True] * (not has_returned)


def test_short_loss_of_the_quorum_needs_only_a_pause_of_its_own_length():
    faults = held(1, "hang", [1, 2], 103.0, 104.5)
    assert violations("halts", *faults, silent=(103.1, 104.6)) == []
    assert violations("halts", *faults) == ["did not halt: the longest time without a flashblock was 200 ms"]
    assert violations("halts", *held(1, "hang", [0], 103.0, 104.5), silent=(103.1, 104.6)) != []
