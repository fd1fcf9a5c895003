"""How leadership moves, which faults move it, and when: docs/design/leadership.md at the default settings.

The figures are the document's, and are not imported, so that a changed constant fails a test.
"""

import asyncio

import pytest

from flashblocks.actors.conductor.op_node_client import PEERS_METHOD
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import to_bytes
from tests.chaos.simulation.scenario import DefaultScenario, among_upstreams_programs, require

OUTAGE_S_MAX = 2.0
MESSAGES_S_MAX = 0.1
FAULTS = {
    # The fault of the leader's group, the time within which another group leads, and what the former leader reports.
    "dead conductor": ((faults.CRASH, "conductor"), 0.1, None),
    "hung conductor": ((faults.HANG, "conductor"), 0.5, None),
    "lost quorum": ((faults.DEAF,), 0.8, ("healthy", "ready")),
    "unwritable log": ((faults.FAILED_SYNC, "conductor"), 0.3, None),
    "wrong_clock": ((faults.WRONG_CLOCK, "", 0.25), 0.5, ("wrong_clock", "unable")),
    "other_forks": ((faults.OUTDATED,), 0.25, ("other_forks", "unable")),
    "op_node_down": ((faults.CRASH, "op-node"), 0.0, ("connection_down", "unable")),
    "rollup_boost_down": ((faults.CRASH, "rollup-boost"), 0.0, ("rollup_boost_down", "unable")),
    "fallback_el_down": ((faults.CRASH, "fallback-el"), 0.0, ("rollup_boost_unhealthy", "unable")),
    "fallback_el_unhealthy": ((faults.FULL_DISK, "fallback-el"), 1.0, ("rollup_boost_unhealthy", "unable")),
    "builder_unhealthy": ((faults.WRONG_ROOTS, "builder"), 0.25, ("rollup_boost_partial", "without_builder")),
}


def report(s, group):
    status = s.status(group)
    return status["health"], status["readiness"]


def time_to_failover(s, seconds=OUTAGE_S_MAX):
    return s.time_until(s.has_new_leader(), seconds)


def about(seconds):
    return pytest.approx(seconds, abs=MESSAGES_S_MAX)


def assert_serves_users(s, since):
    sent = s.send()
    assert s.until(lambda: s.is_streamed(sent), since + OUTAGE_S_MAX - s.clock.now)


def answer(s, group, method, result):
    """Make an op-node answer a method without executing it."""
    s.slot(group, "op-node").component.server.methods[method] = lambda *_: asyncio.sleep(0, result)


# Faults


@pytest.mark.parametrize("name", FAULTS)
def test_leader_with_a_fault_is_replaced(name):
    (kind, *details), seconds, reported = FAULTS[name]
    with DefaultScenario() as s:
        leader, since, has_moved = s.leader, s.clock.now, s.has_new_leader()
        s.inject(kind, leader, *details)
        assert s.until(has_moved, seconds + MESSAGES_S_MAX)
        assert_serves_users(s, since)
        if reported:
            assert report(s, leader) == reported
            assert s.until(lambda: not s.status(leader)["active"], MESSAGES_S_MAX)


@pytest.mark.parametrize(
    ("component", "health"), [("op-node", "connection_down"), ("rollup-boost", "rollup_boost_down")]
)
def test_silence_is_a_fault_after_750_ms_and_is_reported_for_a_second_beyond_its_end(component, health):
    with DefaultScenario(2) as s:
        (group,) = s.followers
        observed = s.conductor(group).control.core.observed
        s.act("pause", group, component=component)
        assert s.until(lambda: report(s, group) == (health, "unable"), 1.0)
        assert s.clock.now - min(observed.op_node_responded_at, observed.rollup_boost_responded_at) == about(0.75)
        s.act("wake", group, component=component)
        assert 0.9 < s.time_until(lambda: report(s, group) == ("healthy", "ready"), 1.5) < 1.4


def test_disk_is_slow_above_80_ms():
    with DefaultScenario(2) as s:
        leader = s.leader
        s.slot(leader).disk.sync_s = 0.07
        assert not s.until(s.has_new_leader(), 1.0)
        s.slot(leader).disk.sync_s = 0.09
        assert time_to_failover(s) < 1.2
        assert report(s, leader) == ("disk_slow", "without_builder")


def test_conductor_that_alone_runs_late_for_three_seconds_is_starved():
    with DefaultScenario(2) as s:
        group = s.followers[0]
        for stalls, expected in (9, ("healthy", "ready")), (3, ("starved", "without_builder")):
            for _ in range(stalls):  # 0.4 s each, and the 3 s begin with the third
                s.stall(group)
            assert report(s, group) == expected


def test_later_of_two_clocks_stops_its_sequencer_even_without_a_successor():
    with DefaultScenario(2) as s:
        leader = s.leader
        s.call(*s.followers, "conductor_stop")
        s.wait(1.1)
        assert report(s, *s.followers) == ("healthy", "unable")
        s.cluster.skews[leader][0] += 300
        assert not s.until(s.has_new_leader(), 1.0)
        assert (*report(s, leader), s.status(leader)["active"]) == ("clocks_disagree", "unable", False)


def test_op_node_without_peers_costs_the_leadership():
    with DefaultScenario(2) as s:
        leader = s.leader
        answer(s, leader, PEERS_METHOD, {"connected": 0})
        assert time_to_failover(s) < 0.25 + MESSAGES_S_MAX
        assert report(s, leader) == ("few_peers", "behind")


def test_group_lags_if_its_op_node_rejects_blocks_and_is_starting_until_that_has_reported():
    with DefaultScenario(2) as s:
        (group,) = s.followers
        s.refuse("admin_postUnsafePayload", group)
        s.refuse("flashblocks_postPayloads", group)
        require(s.until(lambda: s.head(group), 2.0), "a block is sealed")
        assert 2.9 < s.time_until(lambda: report(s, group) == ("lagging", "behind"), 4.0) < 3.4
        s.act("kill", group, component="op-node")
        s.act("kill", group)
        s.act("start", group)
        s.wait(0.3)
        assert report(s, group) == ("starting", "unknown")


def test_leader_whose_op_node_refuses_to_start_does_not_wait_for_its_deadline():
    with DefaultScenario(2) as s:
        (group,) = s.followers
        s.refuse("admin_startSequencer", group)
        s.call(s.leader, "conductor_transferLeader")
        assert time_to_failover(s) == about(0.0)
        assert time_to_failover(s) < 0.6
        assert report(s, group) == ("healthy", "behind")


@pytest.mark.extended
def test_new_senders_are_served_in_time_after_the_builder_hangs():
    with DefaultScenario() as s:
        s.inject(faults.HANG, s.leader, "builder")
        s.wait(1.1)
        sent = [s.send(account) for account in TEST_ACCOUNTS[:6]]  # the ingress asks the six clients in turn
        s.wait(OUTAGE_S_MAX - 1.1)
        late = [each for each in sent if not s.is_streamed(each)]
        require(s.until(lambda: all(map(s.is_streamed, sent)), 4.0), "the transactions are valid")
        assert late == []


# Deadlines


@pytest.mark.parametrize(("late_s", "deadline_s"), [(0.0, 0.6), (0.45, 1.4)], ids=["steady", "after a late commit"])
def test_deadline_for_a_commit(late_s, deadline_s):
    with DefaultScenario(2) as s:
        leader = s.leader
        s.wait(0.9)  # into the next block, which outlasts the deadline
        s.next_flashblock()
        s.act("pause", leader, component="fallback-el")
        s.wait(late_s)
        s.act("wake", leader, component="fallback-el")
        s.next_flashblock()
        s.act("pause", leader, component="fallback-el")
        assert time_to_failover(s) == about(deadline_s)
        assert report(s, leader) == ("no_progress", "behind")


def test_new_leader_gets_half_a_second_more():
    with DefaultScenario(2) as s:
        answer(s, *s.followers, "admin_startSequencer", None)
        s.call(s.leader, "conductor_transferLeader")
        assert time_to_failover(s) == about(0.0)
        assert time_to_failover(s) == about(0.6 + 0.5)


def test_leader_without_a_builder_gets_a_block_time_more():
    with DefaultScenario(1) as s:
        s.act("kill", s.leader, component="builder")
        s.next_flashblock()
        s.slot(s.leader, "rollup-boost").component.engine_server.methods.clear()
        require(s.until(lambda: s.status(s.leader)["health"] == "no_progress", 4.0), "the deadline has passed")
        assert s.longest_silence(0) == about(0.6 + 2.0)


def test_long_transaction_postpones_the_deadline_until_the_chain_is_stalled():
    with DefaultScenario(2) as s:
        leader = s.leader
        builder, run_in_executor = s.slot(leader, "builder"), s.clock.run_in_executor

        def hang_in_the_builder(*call):
            return s.clock.create_future() if s.clock.current_process is builder.process else run_in_executor(*call)

        require(s.until(lambda: s.head(leader), 1.0), "a block has just been sealed")
        # Execution takes no virtual time, so declare the transaction long, and never finish its thread.
        builder.component.client.live.pool._overruns[to_bytes(s.send())] = True
        s.clock.run_in_executor = hang_in_the_builder
        assert 4.9 < time_to_failover(s, 6.0) < 5.6
        assert report(s, leader) == ("chain_stalled", "behind")


def test_reset_of_upstreams_op_node_postpones_the_deadline():
    with among_upstreams_programs(2, reset_s=0.6) as s:  # long enough for a health check to see it
        since = s.clock.now
        with s.clock.as_running_loop():
            s.operator.start(s.operator.reset_op_node(s.leader), lambda: None)
        assert not s.until(s.has_new_leader(), 5.0)
        require(s.longest_silence(since) > 0.7, "the reset has outlasted the usual deadline")


# The choice of a successor


@pytest.mark.parametrize(
    ("fault", "component", "seconds"),
    [(faults.CRASH, "builder", 0.0), (faults.CRASH, "conductor", 0.1), (faults.BLOCKED_LOOP, "", 1.1)],
    ids=["transfer", "election", "blocked loop"],
)
def test_successor_is_the_group_that_is_ready(fault, component, seconds):
    with DefaultScenario() as s:
        unable, ready = sorted(s.followers, reverse=fault == faults.BLOCKED_LOOP)  # the first one would win a tie
        s.act("pause", unable, component="op-node")
        s.wait(0.75 + 1.0)  # the leader polls once a second
        s.next_flashblock()
        since, has_moved, term = s.clock.now, s.has_new_leader(), s.conductor(ready).raft.term
        s.inject(fault, s.leader, component)
        assert s.time_until(has_moved, OUTAGE_S_MAX) == about(seconds)
        assert_serves_users(s, since)
        assert (s.status(ready)["role"], s.conductor(ready).raft.term) == ("leader", term + 1)


def test_blocked_leader_asks_the_next_voter_if_one_declines():
    with DefaultScenario() as s:
        leader, (ready, blocked) = s.leader, s.followers
        s.act("pause", ready, component="op-node")  # so that it is not asked first
        s.inject(faults.BLOCKED_LOOP, blocked)
        s.wait(0.3)
        s.inject(faults.BLOCKED_LOOP, leader)
        assert time_to_failover(s) < OUTAGE_S_MAX
        assert s.conductor(ready).raft.is_leader


def test_leader_stays_while_an_operator_has_paused_it():
    with DefaultScenario(2) as s:
        s.call(s.leader, "conductor_pause")
        s.wait(MESSAGES_S_MAX)
        s.act("kill", s.leader, component="builder")
        assert not s.until(s.has_new_leader(), 0.5)
        assert s.status(s.leader)["stays_because"] == "an operator has paused or overridden it"


def test_leader_transfers_before_it_shuts_down():
    with DefaultScenario() as s:
        slot, since = s.slot(s.leader), s.clock.now
        with s.clock.as_running_loop():
            slot.process.spawn(slot.component.close())
        assert time_to_failover(s) == about(0.0)
        with s.clock.as_running_loop():
            slot.kill()
        assert_serves_users(s, since)
        assert s.until(lambda: s.status(s.leader)["last_failover"], 1.0)["reason"] == "conductor shutting down"


def test_leader_transfers_to_a_peer_that_has_led_alone():
    with DefaultScenario() as s:
        alone = s.followers[0]
        s.next_flashblock()
        s.wait(0.1)
        s.isolate(alone)
        s.append_entries(1)  # its log is now too short to win an election
        s.wait(0.05)
        s.isolate(*s.groups)
        s.wait(1.0)
        s.call(alone, "conductor_overrideLeader", True)
        s.wait(2.0)
        head = s.conductor(alone).state_selector.replicated_state.head
        require(head[0] > s.head(alone), "it has built a block")
        s.reconnect()
        assert s.until(lambda: s.conductor(alone).raft.replicated_state.is_canonical(*head), 3.0)
        assert s.status(alone)["role"] == "leader"


# A shared stall


def test_shared_stall_delays_no_certain_fault_and_saves_messages():
    with DefaultScenario(2) as s:
        leader, (follower,) = s.leader, s.followers
        sent = s.record_calls(s.conductor(leader).raft, "on_sent")
        s.wait(1.0)
        usual_per_s = len(sent)
        for _ in range(5):
            s.stall(*s.groups)
        sent.clear()
        checks = s.record_calls(s.conductor(follower).op_node, "status")
        s.wait(3.0)
        assert len(sent) / 3 < 0.8 * usual_per_s
        assert len(checks) <= 6  # two health checks instead of twelve, and two queries for each block
        s.act("kill", leader, component="builder")
        assert time_to_failover(s) == about(0.0)
        assert report(s, leader) == ("rollup_boost_partial", "without_builder")
