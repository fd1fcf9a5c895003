"""A fault of the leader passes only if a preconfirmed transaction was at stake."""

import msgspec
import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.checking.leader_faults import NOTHING_AT_STAKE, STAKE_DISCARDED
from flashblocks.chaos.history import (
    ConnectionChanged,
    FailoverTraced,
    FaultInjected,
    ObservationEnded,
    ProcessReplaced,
    RewindAnnounced,
    SealAnnounced,
    TransactionAcknowledged,
)
from flashblocks.chaos.reports.summary import format_result
from tests.chaos.histories import chain, drill_started, seen, stream

LEADER = "sequencer-0/conductor"
OPEN_AT = 101.85
SEALED_AT = 101.95
TRANSFERRED = FailoverTraced(102.1, 0, "transfer", "", "", 50.0, 50.0, epoch=2)


def fault(at, kind="kill", actor="conductor", group=0):
    return FaultInjected(at, 1, kind, actor, f"sequencer-{group}", 7)


def result_of(*events, fails_over=True, **header):
    """Evaluate a history in which the first leader seals block 1, and its successor begins block 2."""
    successor = (2, "sequencer-1/conductor") if fails_over else (1, LEADER)
    timed = [
        *(ConnectionChanged(99.0, f"sequencer-{number}/conductor", True) for number in range(3)),
        TransactionAcknowledged(100.0, "t1.1"),
        *stream(100.0, range(1, 2), 1, LEADER),
        SealAnnounced(101.9, LEADER, 1, 1),
        *stream(102.0, range(2, 3), *successor),
        *events,
        ObservationEnded(103.0, 1),
    ]
    started = drill_started(**{"drill": "checked", "count": 0} | header)
    return evaluate([started, *sorted(timed, key=lambda each: each.at), *chain(range(1, 3))])


@pytest.mark.parametrize(
    ("events", "options"),
    [
        ([fault(SEALED_AT)], {}),
        ([fault(SEALED_AT)], {"drill": "kill-conductor", "count": 1}),
        ([fault(OPEN_AT)], {}),
        ([fault(SEALED_AT, "transfer")], {}),
        ([fault(SEALED_AT, "hang")], {"fails_over": False}),
        ([fault(SEALED_AT, "partition", group=1), fault(SEALED_AT, "partition", group=2)], {}),
        ([ProcessReplaced(103.0, LEADER, 7)], {}),
    ],
    ids=["kill", "a drill", "the seal was on its way", "transfer", "no failover", "the other side", "ray.kill"],
)
def test_fault_of_the_leader_with_nothing_at_stake_is_inconclusive(events, options):
    result = result_of(*events, **options)
    assert (result.verdict, result.doubts, result.at_stake) == ("inconclusive", [NOTHING_AT_STAKE], 0)
    assert "call `wait_for_stake()`" in format_result(result)


@pytest.mark.parametrize(
    ("event", "fails_over"),
    [
        (fault(OPEN_AT, "transfer"), True),
        (fault(OPEN_AT, actor="builder"), True),
        (fault(OPEN_AT, "hang"), False),
        (FaultInjected(OPEN_AT, 1, "partition", "", "sequencer-0", 0, ("edge",)), True),
        (fault(OPEN_AT, "slow link (+40 ms)", actor=""), True),
    ],
    ids=["transfer", "builder", "short hang", "cut off from the edge", "slow link"],
)
def test_leader_that_outlives_its_fault_had_the_open_block_at_stake(event, fails_over):
    result = result_of(event, fails_over=fails_over)
    assert (result.verdict, result.at_stake) == ("pass", 9)
    assert "at stake: 9 preconfirmed transactions were unsealed when the leader was faulted" in format_result(result)


@pytest.mark.parametrize(
    ("events", "header"),
    [
        ([fault(SEALED_AT, group=2)], {}),
        ([FaultInjected(SEALED_AT, 1, "partition", "", f"sequencer-{n}", 0, ("edge",)) for n in (1, 2)], {}),
        ([ProcessReplaced(103.0, "sequencer-2/conductor", 7)], {}),
        ([TRANSFERRED, ProcessReplaced(103.0, LEADER, 7)], {}),
        ([fault(SEALED_AT)], {"tps": 0}),
        ([fault(SEALED_AT)], {"drill": "kill-at-first-flashblock", "count": 1}),
        ([fault(SEALED_AT, "during-seal")], {"drill": "dies-during-seal", "count": 1}),
    ],
    ids=[
        "a follower",
        "the followers from the edge",
        "ray.kill of a follower",
        "a rollout",
        "no load",
        "a drill's own moment",
        "a fault point",
    ],
)
def test_other_runs_need_no_stake(events, header):
    result = result_of(*events, **header)
    assert (result.verdict, result.at_stake) == ("pass", 0), result


def test_revert_is_no_failover_but_may_discard_the_stake_of_one():
    assert result_of(fault(OPEN_AT, "hang"), RewindAnnounced(101.99, LEADER, 2, 1)).at_stake == 9
    assert STAKE_DISCARDED in result_of(fault(OPEN_AT), RewindAnnounced(104.0, "proxy-0 frames", 3, 0)).doubts


def test_chain_whose_blocks_are_sealed_before_they_are_published_needs_no_stake():
    history = [drill_started(count=0), TransactionAcknowledged(100.0, "t1.0")]
    for number, block in enumerate(chain(range(1, 3)), 1):
        for source, edge in ((LEADER, False), ("proxy", True)):
            event = seen(100.0 + number, number, 0, source, number, edge=edge)
            history += [msgspec.structs.replace(event, deposits=0), SealAnnounced(event.at, source, number, number)]
        history += [fault(101.5)] * (number == 1)
        history.append(msgspec.structs.replace(block, transactions=event.transactions))
    assert evaluate(history).doubts == []
