"""Seeded simulation of five real Raft nodes on a virtual clock and a hostile in-memory network.

Only sockets and time are simulated; PySyncObj with its corrections, the journal, snapshots and the state machine are
production code. The network delays, stalls and breaks each direction of a connection separately. Nodes crash, restart,
hang, lose power and unsynced writes (singly or all at once), and occasionally lose their journal or disk. Members are
removed, demoted, re-added and promoted. Every step checks one leader per term, one entry per log index, that a node
has synced what it acknowledges, and that a voter has every committed entry that it ever had. At the end,
all nodes must agree and have everything that was acknowledged.

PySyncObj iterates over sets of names, so a seed replays exactly only with the same PYTHONHASHSEED. The make targets
set it to TEST_SEED.
"""

import shutil
from collections import Counter

import pytest

from flashblocks.chaos.faults.file_damage import zero_middle_block
from flashblocks.raft import consensus as consensus_module
from flashblocks.raft import rejoin
from flashblocks.raft.consensus import REPORT_INTERVAL_S
from flashblocks.raft.journal import Journal, JournalDamaged, quarantine_journal
from flashblocks.raft.replication import RepairedAppend
from flashblocks.raft.syncobj import LEADER
from flashblocks.replicated_state.state_machine import Accepted, Claim, encode_command
from tests.raft.member import next_append
from tests.raft.simulated_members import (
    CALM_S,
    NAMES,
    SimulatedNode,
    SimulatedTransport,
    World,
    change_members,
    create_world,
    has_converged,
    run,
    simulate,
)
from tests.raft.simulation_steps import is_ready_leader, partition, submit, wait_for_claimed_leader, wait_for_leader
from tests.support.seeds import seeds


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in range(1, 12))])
def test_acknowledged_flashblocks_survive_random_faults(seed, tmp_path, monkeypatch):
    world = simulate(tmp_path, seed, monkeypatch)
    assert len(world.acknowledged) > 20, "the fault schedule must allow progress"
    assert len(world.leaders) > 1, "the fault schedule must change the leader at least once"


def claim(world: World, leader: SimulatedNode) -> None:
    assert submit(world, leader, Claim(leader.consensus.stats()["term"], leader.name)) == [Accepted()]


def test_idle_followers_respond_at_bounded_rate(tmp_path, monkeypatch):
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        leader = wait_for_claimed_leader(world)
        results = Counter()
        send = SimulatedTransport.send

        def counted(transport, node, message):
            results[transport.name] += message["type"] == "next_node_idx"
            return send(transport, node, message)

        monkeypatch.setattr(SimulatedTransport, "send", counted)
        run(world, 5.0, with_faults=False)
        assert is_ready_leader(leader)
        assert all(25 <= results[name] <= 5 / REPORT_INTERVAL_S for name in NAMES if name != leader.name), results


def test_leader_sleeps_until_a_heartbeat_or_a_response_is_overdue(tmp_path, monkeypatch):
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        consensus = wait_for_claimed_leader(world).consensus
        responded_at = consensus.library.responded_at
        consensus._settings = consensus._configured  # without the round trip that it has measured
        now = consensus._appended_at
        responded_at.update(dict.fromkeys(responded_at, now))
        waits_s = [consensus._leader_wait_s(now + after_s) for after_s in (0.0, 0.04, 0.06, 0.29, 0.31)]
        assert waits_s == pytest.approx([0.07, 0.03, 0.07, 0.01, 0.07])


def test_claim_is_reported_as_live_after_longer_log_was_truncated(tmp_path, monkeypatch):
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        cut_off = wait_for_claimed_leader(world)
        world.cut_links = {(name, cut_off.name) for name in NAMES} | {(cut_off.name, name) for name in NAMES}
        state = cut_off.consensus.state_machine.state
        for _ in range(12):  # these entries stay in its log but are never replicated
            cut_off.consensus.submit(
                encode_command(next_append(state, state.epoch, cut_off.name, 50)), lambda result, reason: None
            )
        run(world, 0.1, with_faults=False)
        longer = cut_off.consensus.stats()["last_index"]
        cut_off.crash()
        successor = wait_for_claimed_leader(world)
        world.cut_links.clear()
        cut_off.start()
        run(world, 2.0, with_faults=False)
        assert cut_off.consensus.stats()["last_index"] < longer - 3
        successor.consensus.transfer_leadership(cut_off.name, lambda result, reason: None)
        run(world, CALM_S, False, until=lambda: is_ready_leader(cut_off))
        assert is_ready_leader(cut_off)
        claim(world, cut_off)  # `on_change_applied` asserts that the claim is not marked as replayed


def lose_disk(node: SimulatedNode) -> None:
    """Crash the node and restart it with an empty disk."""
    node.crash()
    shutil.rmtree(node.settings.data_dir)
    node.start()


def commit_on_three_nodes(world: World, at_once: bool) -> list[SimulatedNode]:
    """Commit the first entries on the leader and two followers while the other two nodes are partitioned.

    With `at_once`, the partitioned nodes have not received any entry yet.
    """
    world.proposes = False
    run(world, CALM_S, False, until=lambda: any(node.consensus.role() == LEADER for node in world.nodes.values()))
    if not at_once:
        run(world, 2.0, with_faults=False)
    leader = next(node for node in world.nodes.values() if node.consensus.role() == LEADER)
    nodes = sorted(world.nodes.values(), key=lambda node: node.consensus.stats()["last_index"], reverse=True)
    nodes = [leader, *(node for node in nodes if node is not leader)]
    partition(world, nodes[:3], nodes[3:])
    claim(world, leader)
    for _ in range(3):
        state = leader.consensus.state_machine.state
        assert submit(world, leader, next_append(state, state.epoch, leader.name, 100)) == [Accepted()]
    assert {node.consensus.stats()["last_index"] for node in nodes[3:]} == {1 if at_once else 3}
    return nodes


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_power_cut_loses_no_committed_entry(role, tmp_path, monkeypatch):
    with create_world(tmp_path, 6, monkeypatch) as world:
        leader, follower, hung, *behind = commit_on_three_nodes(world, at_once=False)
        cut, gone = (leader, follower) if role == "leader" else (follower, leader)
        cut.lose_power()
        gone.crash()
        hung.paused = True
        cut.start()
        world.cut_links.clear()
        elected = wait_for_leader(world)
        assert elected in (cut, *behind)
        block = elected.consensus.state_machine.state.open_block
        assert block is not None, "the power-cycled node must have kept the acknowledged entries"
        assert block.last_index == 2
        gone.start()
        hung.paused = False
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {2}


def test_member_with_a_zeroed_block_does_not_elect_leader_missing_committed_entries(tmp_path, monkeypatch):
    with create_world(tmp_path, 1, monkeypatch) as world:
        leader, damaged, hung, *behind = commit_on_three_nodes(world, at_once=False)
        leader.paused = hung.paused = True
        damaged.crash()
        zero_middle_block(damaged.settings.data_dir)
        with pytest.raises(JournalDamaged):
            damaged.start()
        quarantine_journal(damaged.settings.data_dir)
        damaged.start()
        world.cut_links.clear()
        run(world, 3.0, with_faults=False)
        assert not any(is_ready_leader(node) for node in (damaged, *behind))
        leader.paused = hung.paused = False
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {2}


def test_wiped_member_votes_only_once_it_has_the_whole_log_again(tmp_path, monkeypatch):
    with create_world(tmp_path, 2, monkeypatch) as world:
        world.proposes = False
        leader = wait_for_leader(world)
        claim(world, leader)
        for _ in range(4):  # too large to be sent in one message
            state = leader.consensus.state_machine.state
            assert submit(world, leader, next_append(state, state.epoch, leader.name, 100_000)) == [Accepted()]
        run(world, 1.0, with_faults=False)
        lose_disk(next(node for node in world.nodes.values() if node is not leader))
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {3}


def last_indices(world: World) -> set[int]:
    states = [node.consensus.state_machine.state for node in world.nodes.values() if node.consensus is not None]
    return {state.open_block.last_index if state.open_block is not None else -1 for state in states}


@pytest.mark.extended
@pytest.mark.parametrize("at_once", [True, False])
def test_wiped_member_does_not_elect_leader_missing_committed_entries(at_once, tmp_path, monkeypatch):
    with create_world(tmp_path, 1, monkeypatch) as world:
        leader, wiped, hung, *behind = commit_on_three_nodes(world, at_once)
        leader.crash()
        lose_disk(wiped)
        hung.paused = True
        world.cut_links.clear()
        run(world, 10.0, with_faults=False)
        assert not any(is_ready_leader(node) for node in (wiped, *behind)), (
            "two of the three never had the acknowledged entries"
        )
        wiped.crash()  # a second restart changes nothing
        wiped.start()
        run(world, 5.0, with_faults=False)
        assert not any(is_ready_leader(node) for node in (wiped, *behind))
        assert wiped.consensus.rejoin.is_active
        hung.paused = False
        if at_once:  # the two may never have voted, in which case they need the other intact node
            leader.start()
        run(world, CALM_S, False, until=lambda: not wiped.consensus.rejoin.is_active)
        assert not wiped.consensus.rejoin.is_active
        if not at_once:
            leader.start()
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {2}


def test_wiped_member_is_not_counted_by_leader_of_earlier_term(tmp_path, monkeypatch):
    with create_world(tmp_path, 2, monkeypatch) as world:
        world.proposes = False
        old = wait_for_claimed_leader(world)
        others = [node for node in world.nodes.values() if node is not old]
        # The leader and one follower hang; the other three elect a new leader and commit.
        asleep = others[0]
        rest = others[1:]
        old.paused = asleep.paused = True
        new = wait_for_claimed_leader(world)
        state = new.consensus.state_machine.state
        assert submit(world, new, next_append(state, state.epoch, new.name, 100)) == [Accepted()]
        # One of the three loses its disk, the other two are partitioned, and the hung nodes resume.
        wiped = next(node for node in rest if node is not new)
        partition(world, [old, asleep, wiped], [node for node in rest if node is not wiped])
        lose_disk(wiped)
        old.paused = asleep.paused = False
        for _ in range(20):
            state = old.consensus.state_machine.state
            command = encode_command(next_append(state, state.epoch, old.name, 50))
            old.consensus.submit(command, lambda result, reason: None)
            run(world, 0.1, with_faults=False)  # `CheckedConsensus` would detect a second entry at the same index
        world.cut_links.clear()
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert has_converged(world)


def test_first_start_needs_all_members_then_only_a_majority(tmp_path, monkeypatch):
    with create_world(tmp_path, 3, monkeypatch) as world:
        world.proposes = False
        last = world.nodes[NAMES[-1]]
        last.crash()
        run(world, 5.0, with_faults=False)
        assert all(node.consensus.rejoin.is_active for node in world.nodes.values() if node is not last)
        last.start()
        wait_for_claimed_leader(world)
        run(world, CALM_S, False, until=lambda: has_converged(world))
        world.nodes[NAMES[0]].crash()
        last.crash()
        wait_for_claimed_leader(world)


def test_two_wiped_members_rejoin_once_other_three_are_up(tmp_path, monkeypatch):
    with create_world(tmp_path, 4, monkeypatch) as world:
        leader, *others = commit_on_three_nodes(world, at_once=False)
        world.cut_links.clear()
        run(world, CALM_S, False, until=lambda: has_converged(world))
        leader.crash()
        for node in others[:2]:
            lose_disk(node)
        run(world, 5.0, with_faults=False)
        assert not any(is_ready_leader(node) for node in others), "two intact nodes are not a quorum"
        leader.start()
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {2}


def test_full_restart_with_one_wiped_disk_loses_nothing(tmp_path, monkeypatch):
    with create_world(tmp_path, 5, monkeypatch) as world:
        leader = commit_on_three_nodes(world, at_once=False)[0]
        for node in world.nodes.values():
            node.crash()
        world.cut_links.clear()
        shutil.rmtree(leader.settings.data_dir)
        for node in world.nodes.values():
            node.start()
        run(world, CALM_S, False, until=lambda: has_converged(world))
        assert last_indices(world) == {2}


def test_member_follows_a_leader_that_joined_while_it_was_down(tmp_path, monkeypatch):
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        leader = wait_for_claimed_leader(world)
        joining, absent, *_ = (node for node in world.nodes.values() if node is not leader)
        world.non_voters.add(joining.name)
        change_members(leader.consensus, joining.name)
        run(world, 1.0, with_faults=False)
        assert joining.name not in absent.consensus.membership.addresses
        absent.crash()
        world.non_voters.clear()
        run(world, 2.0, with_faults=False)
        leader.consensus.transfer_leadership(joining.name, lambda result, reason: None)
        run(world, CALM_S, False, until=lambda: is_ready_leader(joining))
        assert is_ready_leader(joining)
        absent.start()
        run(world, 3.0, False, until=lambda: has_converged(world))
        assert has_converged(world), "the member has not caught up"


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("block", range(20))
def test_hundreds_of_schedules(block, tmp_path, monkeypatch):
    for seed in seeds(1000 + block * 20, 20):
        (tmp_path / str(seed)).mkdir()
        with monkeypatch.context() as context:
            simulate(tmp_path / str(seed), seed, context)


def forget_votes(context) -> None:
    """Mutant: term and vote do not survive a restart, as in PySyncObj 0.3.14."""
    context.setattr(Journal, "getCurrentTerm", lambda self: 0)
    context.setattr(Journal, "getVotedForNodeId", lambda self: None)


def trust_snapshot_chunks(context) -> None:
    """Mutant: any append message may advance the commit index over any log, as in unmodified PySyncObj 0.3.17."""
    context.setattr(consensus_module, "repair_append", lambda message, log: RepairedAppend(message, keep_suffix=False))


def vote_after_losing_journal(context) -> None:
    """Mutant: a node that lost its journal votes immediately, as if it had never acknowledged anything."""
    context.setattr(consensus_module, "needs_rejoin", lambda directory, journal: False)
    context.setattr(Journal, "has_stored_vote", True)


def vote_with_an_empty_disk(context) -> None:
    """Mutant: only a quarantined journal triggers a rejoin; an empty disk is treated as a new member's."""
    context.setattr(consensus_module, "needs_rejoin", lambda directory, journal: (directory / "rejoining").exists())
    context.setattr(Journal, "has_stored_vote", True)


def follow_any_leader(context) -> None:
    """Mutant: a node that does not know its last term follows any leader and counts toward its quorum."""
    context.setattr(Journal, "has_stored_vote", True)


def bootstrap_with_a_majority(context) -> None:
    """Mutant: an empty disk is treated as a new member's if most peers are empty too."""

    def most_empty(statuses, others) -> bool:
        empty = [status.last_index <= 1 for name, status in statuses._statuses.items() if name in others]
        return sum(empty) >= (len(others) + 1) // 2

    context.setattr(rejoin.PeerLogStatuses, "all_empty", most_empty)


def ignore_non_members(context) -> None:
    """Mutant: a node that missed a membership change ignores unknown nodes, so elections can get stuck."""
    context.setattr(consensus_module, "NON_MEMBER_MESSAGE_TYPES", ())


def never_sync(context) -> None:
    """Mutant: entries and votes are acknowledged without fsync."""
    context.setattr(Journal, "sync", lambda self: None)


MUTANTS = (never_sync, forget_votes, trust_snapshot_chunks, vote_after_losing_journal, vote_with_an_empty_disk)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("mutate", MUTANTS)
def test_simulation_detects_mutated_consensus(mutate, tmp_path, monkeypatch):
    for seed in range(300):
        (tmp_path / str(seed)).mkdir()
        with monkeypatch.context() as context:
            mutate(context)
            try:
                simulate(tmp_path / str(seed), seed, context)
            except AssertionError, JournalDamaged:
                return
    pytest.fail("300 fault schedules did not detect the mutant")


@pytest.mark.parametrize("mutate", [vote_with_an_empty_disk, bootstrap_with_a_majority])
def test_wiped_member_test_fails_without_vote_guard(mutate, tmp_path, monkeypatch):
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        test_wiped_member_does_not_elect_leader_missing_committed_entries(True, tmp_path, monkeypatch)


def test_rule_catches_a_member_that_votes_at_its_first_contact(tmp_path, monkeypatch):
    monkeypatch.setattr(rejoin.Rejoin, "finish_if_caught_up", lambda self, _: self._finish_rejoin(0))
    with pytest.raises(AssertionError, match="votes without entries that it had"):
        test_wiped_member_votes_only_once_it_has_the_whole_log_again(tmp_path, monkeypatch)


def test_rule_catches_an_acknowledgement_before_the_sync(tmp_path, monkeypatch):
    intercept = consensus_module.Consensus.intercept_outgoing

    def acknowledge_early(self, message):
        with monkeypatch.context() as context:
            if message["type"] == "next_node_idx":
                context.setattr(Journal, "sync", lambda _: None)
            return intercept(self, message)

    monkeypatch.setattr(consensus_module.Consensus, "intercept_outgoing", acknowledge_early)
    with pytest.raises(AssertionError, match="sent next_node_idx before it had synced"):
        simulate(tmp_path, 0, monkeypatch)


def test_earlier_term_test_fails_without_follow_guard(tmp_path, monkeypatch):
    follow_any_leader(monkeypatch)
    with pytest.raises(AssertionError):
        test_wiped_member_is_not_counted_by_leader_of_earlier_term(tmp_path, monkeypatch)


def test_new_leader_test_fails_if_non_members_are_ignored(tmp_path, monkeypatch):
    ignore_non_members(monkeypatch)
    with pytest.raises(AssertionError, match="has not caught up"):
        test_member_follows_a_leader_that_joined_while_it_was_down(tmp_path, monkeypatch)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_power_cut_test_fails_without_fsync(role, tmp_path, monkeypatch):
    never_sync(monkeypatch)
    with pytest.raises(AssertionError):
        test_power_cut_loses_no_committed_entry(role, tmp_path, monkeypatch)
