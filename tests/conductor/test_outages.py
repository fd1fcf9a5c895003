"""Tests of what counts as an outage, and of the claim that follows one."""

import pytest

from flashblocks.conductor import events
from flashblocks.conductor.actions import ProposeAction, TransferLeadershipAction
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.epoch_claim import (
    CLAIM_RETRY_S,
    OUTAGE_REPORTS_WAIT_S_MAX,
    STANDALONE_PRIORITY_S_MAX,
    EpochClaimer,
)
from flashblocks.conductor.events import (
    ConductorPausedEvent,
    ConductorStoppedEvent,
    LeadershipChangedEvent,
    RaftStatus,
    TickEvent,
)
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.outages import OutageDetector
from flashblocks.conductor.successors import PeerReport, PeerReports, Voter
from tests.conductor.chain_builder import NODE, ChainBuilder
from tests.conductor.core_harness import OTHER, CoreHarness, rewind


@pytest.mark.parametrize(
    ("ticks", "is_recovering"),
    [
        ("cc", True),
        ("cccccc--l", False),
        ("ccccccllllllll", False),
        ("cccccc-----l", True),
        ("cccccc     l", True),
        ("cccccc-----cllllllll", True),
        ("cccccc-----cccccc", False),
    ],
)
def test_outage_lasts_until_the_chain_runs_normally(ticks, is_recovering):
    """Each character is 0.25 s with a commit (c), with only a leader (l), without a leader (-) or without a tick."""
    detector = OutageDetector()
    for position, tick in enumerate(ticks):
        if tick != " ":
            detector.observe(position / 4, has_leader=tick != "-")
        if tick == "c":
            detector.on_commit(position / 4)
    assert detector.is_recovering == is_recovering


def test_only_a_paused_leader_suspects_an_override_after_a_brief_timeout():
    detector = OutageDetector()
    detector.on_commit(0.0)
    detector.on_leader_silent(1.0)
    detector.on_commit(1.5)
    assert detector.suspects_override(is_paused=True) and not detector.suspects_override(is_paused=False)
    detector.on_commit(2.5)
    assert not detector.suspects_override(is_paused=True)


class NewLeader:
    """A leader that is elected at time 0, in epoch 3. Its one peer did not respond to the last query."""

    def __init__(self, *, after_outage=True, is_connected=False):
        state, voters = ChainBuilder(epoch=3).state_machine.state, (Voter(node="peer", connected=is_connected),)
        self.peers = PeerReports(["peer"])
        status = RaftStatus(replicated_state=state, is_raft_leader=True, epoch_min=4, voters=voters)
        self._context = StepContext(NODE, self.peers, status)
        self._claimer = EpochClaimer(self._context)
        self.peers.on_report("peer", None, -1.0)
        self.peers.on_elected(0.0, after_outage=after_outage)
        self._claimer.on_leadership(True, after_outage=after_outage)

    def action_at(self, now, *, is_paused=False):
        self._context.start_step(self._context.raft_status, now, lambda: 0.0)
        self._claimer.advance(is_paused=is_paused)
        return next(iter(self._context.actions), None)


@pytest.mark.parametrize("is_paused", [False, True])
def test_ordinary_failover_awaits_no_report(is_paused):
    assert NewLeader(after_outage=False, is_connected=True).action_at(0.0, is_paused=is_paused).command.epoch == 4


def test_claim_after_an_outage_awaits_a_new_query_and_skips_the_epoch_of_a_silent_peer():
    leader = NewLeader()
    assert leader.action_at(0.0) is None
    leader.peers.on_report("peer", None, 0.1)
    assert leader.action_at(0.1).command.epoch == 5


def test_silent_peer_that_raft_reaches_is_awaited_until_the_deadline():
    leader = NewLeader(is_connected=True)
    leader.peers.on_report("peer", None, 0.1)
    assert leader.action_at(OUTAGE_REPORTS_WAIT_S_MAX - 0.1) is None
    assert isinstance(leader.action_at(OUTAGE_REPORTS_WAIT_S_MAX), ProposeAction)


@pytest.mark.parametrize(("standalone", "kind"), [(False, ProposeAction), (True, TransferLeadershipAction)])
def test_paused_leader_awaits_a_silent_peer_without_a_deadline(standalone, kind):
    leader = NewLeader()
    leader.peers.on_report("peer", None, 0.1)
    assert leader.action_at(100.0, is_paused=True) is None
    health = {"readiness": Readiness.READY, "head_number": 0, "paused": False}
    leader.peers.on_report("peer", PeerReport(node="peer", received_at=100.0, standalone=standalone, **health), 100.0)
    assert isinstance(leader.action_at(100.1, is_paused=True), kind)


def test_leadership_is_not_returned_to_a_peer_that_has_rejoined_since_its_last_report():
    leader = NewLeader(after_outage=False)
    fields = {"node": "peer", "readiness": Readiness.READY, "head_number": 0, "paused": False}
    leader.peers.on_report("peer", PeerReport(received_at=-0.5, standalone=True, **fields), -0.5)
    leader.peers.on_elected(0.0)
    assert leader.action_at(0.0) is None
    leader.peers.on_report("peer", PeerReport(received_at=0.01, **fields), 0.01)
    assert isinstance(leader.action_at(0.01), ProposeAction)


def elect_after_outage(harness, report):
    harness.elected = True
    harness.dispatch(events.LeadershipChangedEvent(True, True))
    assert ProposeAction not in harness.action_types()
    harness.dispatch(events.PeerReportEvent(OTHER, report))


@pytest.mark.parametrize("event", [events.ConductorPausedEvent(), events.ConductorStoppedEvent()])
def test_claim_that_could_fence_a_silent_peer_waits_until_the_operator_resumes(event):
    harness = CoreHarness()
    harness.dispatch(event)
    elect_after_outage(harness, None)
    harness.now += OUTAGE_REPORTS_WAIT_S_MAX
    harness.dispatch(events.TickEvent())
    assert ProposeAction not in harness.action_types() and harness.core.may_rewind
    harness.now += OUTAGE_REPORTS_WAIT_S_MAX
    harness.dispatch(events.ConductorResumedEvent(False))
    assert harness.last_action(ProposeAction).command.epoch == 5


def test_failed_transfer_to_a_standalone_peer_is_repeated_until_the_deadline():
    harness = CoreHarness()
    elect_after_outage(harness, harness.report(Readiness.READY, standalone=True))
    for wait_s in (CLAIM_RETRY_S, STANDALONE_PRIORITY_S_MAX):
        harness.dispatch(events.TransferResultEvent(harness.last_action(TransferLeadershipAction), False))
        harness.now += wait_s
        harness.dispatch(events.PeerReportEvent(OTHER, harness.report(Readiness.READY, standalone=True)))
        harness.dispatch(events.TickEvent())
    assert harness.last_action(ProposeAction).command.epoch == 4


@pytest.mark.parametrize("switch", [TickEvent, ConductorPausedEvent, ConductorStoppedEvent])
@pytest.mark.parametrize("activity", ["none", "sequencing", "rewind"])
def test_only_an_idle_leader_that_is_switched_off_withholds_its_claim_for_a_silent_peer(switch, activity):
    harness = CoreHarness()
    harness.dispatch(switch())
    harness.peer_readiness[OTHER] = None
    harness.op_node_active = activity == "sequencing"
    harness.poll_op_node(active=harness.op_node_active)
    harness.elected = True
    harness.dispatch(LeadershipChangedEvent(True, True))
    harness.run(0.5)
    if activity == "rewind":
        rewind(harness, 0)
    assert harness.core.withholds_claim is (switch is not TickEvent and activity == "none")
