"""A leader on a starved machine hands over at once only for a certain fault, or if it is starved alone."""

import msgspec
import pytest

from flashblocks.conductor import events
from flashblocks.conductor.actions import TransferLeadershipAction
from flashblocks.conductor.health import Readiness, UnhealthyReason
from flashblocks.conductor.patience import Patience
from tests.conductor.core_harness import OTHER, CoreHarness


class StarvedLeader(CoreHarness):
    stall_s = 0.0
    starved_alone = False

    def __init__(self):
        super().__init__()
        self.become_leader()
        self.stall_s = 0.2
        self.dispatch(events.PeerReportEvent(OTHER, self.report(Readiness.READY)))

    @property
    def raft_status(self):
        return msgspec.structs.replace(super().raft_status, stall_s=self.stall_s, starved_alone=self.starved_alone)

    def transfers_after(self, seconds, event=None):
        self.now += seconds
        self.dispatch(events.PeerReportEvent(OTHER, self.report(Readiness.READY)))
        self.dispatch(event or events.TickEvent())
        return TransferLeadershipAction in self.action_types()


def test_silent_leader_stays_for_a_multiple_of_its_stall():
    leader = StarvedLeader()
    assert not leader.transfers_after(5.9)
    assert not leader.core.control.health.healthy
    assert leader.transfers_after(0.2)


@pytest.mark.parametrize(
    ("event", "is_certain"),
    [
        (events.OpNodeConnectionEvent(False), True),
        (events.RollupBoostConnectionEvent(False), True),
        (events.RollupBoostHealthEvent(206, lost_client=True), True),
        (events.RollupBoostHealthEvent(503, lost_client=True), True),
        (events.RollupBoostHealthEvent(206), False),
        (events.RollupBoostHealthEvent(503), False),
    ],
)
def test_only_a_dead_process_costs_leadership_at_once(event, is_certain):
    assert StarvedLeader().transfers_after(0.1, event) == is_certain


def test_leader_that_is_starved_alone_hands_over():
    leader = StarvedLeader()
    leader.starved_alone = True
    assert leader.transfers_after(0.1)
    assert leader.core.control.health.unhealthy_reason is UnhealthyReason.STARVED


@pytest.mark.parametrize(("takeovers", "patience_s"), [(0, 25), (1, 50), (2, 100), (5, 100)])
def test_leader_that_commits_stays_longer_after_each_transfer_that_did_not_help(takeovers, patience_s):
    patience = Patience()
    patience.on_health(0.0, 0.25, is_healthy=True)
    for _ in range(takeovers):
        patience.on_claim(0.0)
    patience.on_commit(patience_s - 1)
    assert [patience.is_exhausted(patience_s - 0.1), patience.is_exhausted(patience_s)] == [False, True]
    patience.on_health(patience_s - 1, 0.0, is_healthy=False)
    assert patience.is_exhausted(patience_s - 1)
