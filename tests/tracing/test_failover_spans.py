"""Tests for the failover trace: its stages, and which of several events it takes for the cause."""

from itertools import pairwise

import pytest

from flashblocks.tracing import names
from flashblocks.tracing.context import failover_root
from flashblocks.tracing.failover_spans import Detection, FailoverTrace
from flashblocks.tracing.reader import outline, root_span, select_trace, uncovered_s
from tests.tracing.tracer_harness import TracerHarness, hex_id, record_failover

NODE = "sequencer-1"
KILLED = Detection("leader lost", "conductor", "connection closed", 10.1)
PLANNED = Detection("transfer", "", "requested by an operator", 10.1)
PAUSED = Detection("transfer", "", "conductor paused", 10.2)


@pytest.fixture
def harness():
    harness = TracerHarness()
    yield harness
    harness.tracer.close()


@pytest.fixture
def failover(harness):
    """A follower that last saw sequencer-0 commit, in term 3 at 10.0."""
    failover = FailoverTrace(harness.stages, 901, NODE)
    failover.on_leader_status(3, None)
    failover.on_committed("sequencer-0", 3, 7, 3, 10.0)
    return failover


def take_over(failover, term=9):
    failover.on_leader_status(term, None)
    failover.on_leadership_changed(True, 10.3)
    failover.on_local_claim(4, 10.35)
    failover.on_committed(NODE, 4, 7, 4, 10.5)
    summary = failover.last_summary
    return summary["cause"], summary["from"], summary["took_ms"]


def test_failover_trace_has_six_contiguous_steps(harness):
    summaries = []
    failover = FailoverTrace(harness.stages, 901, NODE, unix_offset=lambda: 1000.0, on_finished=summaries.append)
    record_failover(failover, 4, 10.0)
    failover.on_committed(NODE, 4, 22, 5, 10.7)
    spans = select_trace(harness.spans(), hex_id(failover_root(901, 4)))
    assert "leader lost: conductor: connection closed" in [span.name for span in spans]
    top, *steps = outline(spans)
    assert (top.start, top.end) == (1010.0, 1010.5)
    assert (
        top.attributes.items()
        >= {
            names.CAUSE: "leader lost",
            names.FAILED_COMPONENT: "conductor",
            names.REASON: "connection closed",
            names.PREVIOUS_LEADER: "sequencer-0",
            names.NEW_LEADER: NODE,
        }.items()
    )
    assert [step.name for step in steps[:2]] == ["failover detect sequencer-0", "failover elect sequencer-1"]
    assert [step.error for step in steps] == ["conductor: connection closed", *[None] * 5]
    assert all(earlier.end == later.start for earlier, later in pairwise(steps))
    assert uncovered_s(spans) < 1e-6
    assert summaries == [
        {
            "epoch": 4,
            "cause": "leader lost",
            "failed_component": "conductor",
            "reason": "connection closed",
            "from": "sequencer-0",
            "to": NODE,
            "block": 22,
            "index": 4,
            "took_ms": 500.0,
            "steps_ms": {
                "detect": 200.0,
                "elect": 100.0,
                "claim": 50.0,
                "catch-up": 10.0,
                "resume": 40.0,
                "first flashblock": 100.0,
            },
            "trace_id": hex_id(failover_root(901, 4)),
        }
    ]


def test_planned_transfer_has_a_hand_over_and_no_error(harness, failover):
    failover.on_leader_status(3, PLANNED)
    assert take_over(failover) == ("transfer", "sequencer-0", 500.0)
    spans = harness.spans()
    assert {(span.name, span.start, span.end) for span in spans} >= {
        ("failover detect sequencer-0", 10.0, 10.1),
        ("failover hand-over sequencer-0", 10.1, 10.3),
    }
    assert not any(span.error or names.FAILED_COMPONENT in span.attributes for span in spans)


@pytest.mark.parametrize(
    ("faults", "still_leading", "detect"),
    [
        ([10.07], 70.0, 30.0),
        ([2.0, 9.5, 10.04, 10.08], 40.0, 60.0),
        ([9.99], 0.0, 100.0),  # the last commit was under way
        ([10.11], 100.0, 0.0),  # this host learned of the fault after its effect
        ([2.0, 10.4], None, 100.0),
        ([], None, 100.0),
    ],
)
def test_the_time_before_a_known_fault_is_not_detection(harness, faults, still_leading, detect):
    failover = FailoverTrace(harness.stages, 901, NODE, fault_times={"sequencer-0": faults}.__getitem__)
    failover.on_leader_status(3, None)
    failover.on_committed("sequencer-0", 3, 7, 3, 10.0)
    failover.on_leader_status(3, KILLED)
    assert take_over(failover) == ("leader lost", "sequencer-0", 500.0)
    steps = failover.last_summary["steps_ms"]
    assert (steps.get("still leading"), steps["detect"], sum(steps.values())) == (still_leading, detect, 500.0)


@pytest.mark.parametrize("fault_at", [9.99, 10.05, 10.11])  # the first and the last leave another stage empty
def test_starts_in_whole_microseconds_give_the_true_order_as_jaeger_needs(harness, fault_at):
    failover = FailoverTrace(harness.stages, 901, NODE, lambda: 1_800_000_000.0, lambda _: [fault_at])
    failover.on_committed("sequencer-0", 3, 7, 3, 10.0)
    failover.on_leader_status(3, KILLED)
    take_over(failover)
    rows = sorted(
        (int(span.start * 1e6), span.name) for span in harness.spans() if span.parent_id and span.service == "test"
    )
    assert [name for _, name in rows] == [
        *("failover still leading sequencer-0", "failover detect sequencer-0"),
        "leader lost: conductor: connection closed",
        *(f"failover {stage} {NODE}" for stage in ("elect", "claim", "catch-up", "resume", "first flashblock")),
    ]
    assert len(dict(rows)) == len(rows)


def test_first_election_is_a_start(harness):
    assert take_over(FailoverTrace(harness.stages, 901, NODE)) == ("start", "", 200.0)


def test_leader_that_commits_nothing_does_not_hide_the_first_cause(failover):
    failover.on_leader_status(3, KILLED)
    failover.on_leader_status(4, None)
    failover.on_leader_status(4, PAUSED)
    assert take_over(failover) == ("leader lost", "sequencer-0", 500.0)


def test_commits_that_arrive_after_the_loss_do_not_hide_it(failover):
    failover.on_leader_status(3, KILLED)
    failover.on_committed("sequencer-0", 3, 7, 3, 10.25)
    assert take_over(failover) == ("leader lost", "sequencer-0", 250.0)


def test_earlier_failover_is_forgotten_once_its_leader_commits(failover):
    failover.on_leader_status(3, KILLED)
    failover.on_leader_status(4, None)
    failover.on_committed("sequencer-2", 4, 7, 3, 10.15)
    failover.on_leader_status(4, PAUSED)
    assert take_over(failover) == ("transfer", "sequencer-2", 350.0)


def test_conductor_that_started_during_the_gap_takes_the_cause_from_a_peer(harness, failover):
    failover.on_leader_status(3, KILLED)
    restarted = FailoverTrace(harness.stages, 901, NODE)
    restarted.on_peer_gap(failover.gap)
    assert take_over(restarted) == ("leader lost", "sequencer-0", 500.0)


def test_override_does_not_join_the_trace_of_the_epoch_that_it_continues(harness, failover):
    failover.on_leader_status(3, KILLED)
    failover.on_leadership_changed(True, 10.3, overrides=True)
    failover.on_local_claim(3, 10.3)
    failover.on_committed(NODE, 3, 7, 4, 10.5)
    top = root_span(harness.spans())
    assert (top.attributes[names.CAUSE], top.attributes[names.OUTCOME]) == ("leader lost", "override")
    assert top.trace_id != hex_id(failover_root(901, 3))


def test_leadership_lost_before_the_first_flashblock_is_no_failover(harness, failover):
    failover.on_leadership_changed(True, 10.3)
    failover.on_local_claim(4, 10.35)
    failover.on_leadership_changed(False, 10.4)
    failover.on_committed("sequencer-2", 5, 7, 4, 10.5)
    assert harness.spans() == []


@pytest.mark.parametrize(
    ("cut_off_s", "faults", "pause_ms"),
    [
        (0.0, [9.1], 500.0),
        (0.8, [], 1300.0),
        (0.8, [2.0, 9.1], 1500.0),  # the fault's time is more exact than the leader's estimate
        (20.0, [], 20_400.0),  # longer ago than the commits that are kept
        (100.0, [], 30_500.0),  # the time before its first commit belongs to the previous failover
    ],
)
def test_commits_that_reached_no_proxy_belong_to_the_pause(harness, cut_off_s, faults, pause_ms):
    failover = FailoverTrace(harness.stages, 901, NODE, fault_times=lambda _: faults)
    failover.on_committed("sequencer-2", 2, 1, 0, -95.0)
    for slot in range(-100, 51):
        failover.on_committed("sequencer-0", 3, 7, 3, slot / 5)
    failover.on_leader_status(3, Detection("unhealthy", "conductor", "unreachable from the edge", 10.1, cut_off_s))
    assert take_over(failover) == ("unhealthy", "sequencer-0", pause_ms)
