"""Each rule against flapping has a scenario that fails without it. docs/design/leadership.md lists the rules."""

import math
from functools import partial

import pytest

from flashblocks.conductor import faults as fault_table
from flashblocks.conductor import history, transfers, watchdog
from flashblocks.conductor.faults import FAULT_TABLE, Fault
from flashblocks.conductor.history import LeadershipHistory
from flashblocks.conductor.successors import PeerReports
from flashblocks.raft.syncobj import SUCCESS
from tests.chaos.simulation.scenario import DefaultScenario


def elections_in(s, seconds, step=None):
    """Return the number of elections while `step` is repeated."""

    def term():
        return max(s.conductor(group).raft.term for group in s.groups)

    before, end = term(), s.clock.now + seconds
    while s.clock.now < end:
        step() if step else s.wait(seconds)
    return term() - before


def all_builders_die():
    with DefaultScenario(5) as s:
        s.act("kill", *s.groups, component="builder")
        return elections_in(s, 2.0)


def builders_crash_in_turn():
    with DefaultScenario(2) as s:

        def crash():
            for group in s.groups:
                s.act("kill", group, component="builder")
                s.wait(0.1)
                s.act("start", group, component="builder")
                s.wait(0.35)

        return elections_in(s, 5.0, crash)


def only_peer_with_a_builder_cannot_start():
    with DefaultScenario(2) as s:
        s.refuse("admin_startSequencer", *s.followers)
        s.act("kill", s.leader, component="builder")
        return elections_in(s, 4.9)


def leader_recovers_while_its_transfers_fail():
    with DefaultScenario(2) as s:
        s.conductor(s.leader).raft._consensus.library.transfer_leadership = lambda _, done: done(None, SUCCESS)
        since = s.clock.now
        s.act("pause", s.leader, component="rollup-boost")
        s.wait(1.0)
        s.act("wake", s.leader, component="rollup-boost")
        s.wait(4.0)
        return s.longest_silence(since)


def no_peer_reports_its_fault():
    with DefaultScenario() as s:
        for group in s.groups:
            del s.conductor(group).server.methods["flashblocks_readiness"]
        s.wait(1.1)
        s.act("kill", *s.groups, component="op-node")
        return elections_in(s, 2.0)


def no_group_can_start():
    with DefaultScenario() as s:
        s.refuse("admin_startSequencer", *s.groups)
        s.call(s.leader, "conductor_transferLeader")
        s.wait(5.0)
        return elections_in(s, 8.0)


def all_hosts_are_starved():
    with DefaultScenario() as s:
        stall = partial(s.stall, *s.groups)

        def late_response():
            leader = s.leader
            s.act("pause", leader, component="op-node")
            elections_in(s, 1.0, stall)
            s.act("wake", leader, component="op-node")
            stall()

        elections_in(s, 2.5, stall)
        return elections_in(s, 4.0, late_response)


def chain_resumes_after_an_outage():
    with DefaultScenario(2) as s:
        s.isolate(*s.groups)
        s.wait(6.0)
        s.reconnect()
        return elections_in(s, 4.0)


def all_links_are_slow():
    with DefaultScenario() as s:
        for group in s.groups:
            s.network.limit_rate(group, s.groups, 0.4)

        def send():
            s.send(data=bytes(8000), gas_limit=120_000)
            s.wait(0.2)

        return elections_in(s, 8.0, send)


def is_as_good(readiness, fault):
    return readiness.value >= FAULT_TABLE[fault].readiness.value


RULES = {
    # The scenario, the limit on its result, and what switches the rule off.
    "better peer": (all_builders_die, 1, (transfers, "_is_better", is_as_good)),
    "fresh report": (all_builders_die, 1, (PeerReports, "is_outdated", lambda *_: False)),
    "recovery": (builders_crash_in_turn, 1, (fault_table, "WITHOUT_RECOVERY", set(Fault))),
    "failed peer: suspicion": (
        only_peer_with_a_builder_cannot_start,
        2,
        (LeadershipHistory, "suspected_until", lambda *_: -math.inf),
    ),
    "failed peer: pause": (leader_recovers_while_its_transfers_fail, 2, (transfers, "TRANSFER_RETRY_S", 0.0)),
    "failed peer: no report": (no_peer_reports_its_fault, 4, (transfers, "TRIAL_S", 0.0)),
    "backoff: deadlines": (no_group_can_start, 2, (history, "BACKOFF_MAX", 1)),
    "backoff: failed starts": (no_group_can_start, 2, (LeadershipHistory, "is_halted", False)),
    "shared stall": (all_hosts_are_starved, 0, (transfers, "STALLS_MAX", 0)),
    "slow peers": (all_links_are_slow, 3, (transfers, "_no_faster_peers", lambda *_, **__: ())),
    "trial": (chain_resumes_after_an_outage, 1, (watchdog, "TRIAL_S", 0.0)),
}
LIMITS = {scenario: limit for scenario, limit, _ in RULES.values()}


@pytest.mark.parametrize("scenario", LIMITS)
def test_leadership_does_not_flap(scenario):
    assert scenario() <= LIMITS[scenario]


@pytest.mark.extended
@pytest.mark.parametrize("rule", RULES)
def test_scenario_fails_without_its_rule(rule, monkeypatch):
    scenario, limit, switch = RULES[rule]
    monkeypatch.setattr(*switch)
    assert scenario() > limit
