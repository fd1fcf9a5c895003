"""Override the leader of a simulated cluster."""

from tests.chaos.simulation.scenario import require


def state_of(s, group):
    return s.conductor(group).state_selector.replicated_state


def lead_alone(s, group, seconds=2.5):
    s.call(group, "conductor_overrideLeader", True)
    s.wait(seconds)
    require(s.conductor(group).state_selector.override_active, "the override is active")
    require(state_of(s, group).head != s.conductor(group).raft.replicated_state.head, "it has built a block")


def call_all(s, groups, method):
    for group in groups:
        s.call(group, method)


def assert_chain_continues(s, group, seconds=6.0):
    number = s.head(group)
    assert s.until(lambda: s.head(group) > number + 1, seconds)


def override_the_leader_of_dead_peers(s):
    leader, others = s.leader, s.followers
    s.act("kill", *others)
    s.wait(0.5)
    lead_alone(s, leader)
    return leader, others
