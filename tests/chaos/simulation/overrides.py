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


def cut_all_links(s, paused=()):
    s.isolate(*s.groups)
    s.wait(1.0)
    call_all(s, paused, "conductor_pause")


def restore(s, paths):
    with s.clock.as_running_loop():
        for path in paths:
            s.network.restore_path(*path)


def propose(s, group, command):
    with s.clock.as_running_loop():
        s.operator.start(s.conductor(group).raft.propose(command, 1.0), lambda: None)
