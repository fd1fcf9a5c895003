"""What the runbook "Run without a quorum" promises about the blocks of an override when a quorum returns."""

from itertools import cycle, islice, permutations

import pytest

from flashblocks.chaos.history import RewindAnnounced
from flashblocks.chaos.simulation.schedule import INGRESS
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.conductor.override import OverrideState
from flashblocks.conductor.rejoin import CONFLICT_REASON, REFUSED_REASON, REFUSED_S_MAX
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.replicated_state.commands import Append, Claim, Rejected, RejectionReason, Rewind, UnknownOutcome
from flashblocks.wire.hexadecimal import quantity, to_bytes
from tests.chaos.simulation.overrides import (
    assert_chain_continues,
    call_all,
    cut_all_links,
    lead_alone,
    override_the_leader_of_dead_peers,
    propose,
    restore,
    state_of,
)
from tests.chaos.simulation.scenario import DefaultScenario, Scenario, among_upstreams_programs, require

pytestmark = pytest.mark.extended


def await_end(s, group, seconds=6.0):
    """Wait for the end of the override, and return the head that it had now."""
    head = state_of(s, group).head
    assert s.until(lambda: s.conductor(group).state_selector.standalone is None, seconds)
    return head


def assert_adopted(s, group, rewinds=(), seconds=6.0):
    head = await_end(s, group, seconds)
    assert state_of(s, group).is_canonical(*head)
    assert [each.reason for each in state_of(s, group).rewinds] == list(rewinds)
    call_all(s, s.groups, "conductor_resume")
    assert_chain_continues(s, group, seconds)
    announced = {each.epoch for each in s.cluster.history if isinstance(each, RewindAnnounced)}
    assert rewinds or not announced
    assert s.finish() == {}


@pytest.mark.parametrize(("groups", "seed", "is_paused"), [(3, 0, True), (3, 1, False), (5, 2, False)])
def test_blocks_survive_the_end_of_a_network_outage(groups, seed, is_paused):
    with Scenario(groups, seed) as s:
        leader = s.leader
        cut_all_links(s, s.followers if is_paused else ())
        lead_alone(s, leader, 4.0 + 0.3 * seed)
        s.reconnect()
        assert_adopted(s, leader)


@pytest.mark.parametrize("seed", range(3))
def test_flashblocks_survive_an_outage_that_paused_peers_take_for_a_failover(seed):
    with Scenario(3, seed) as s:
        leader, others = s.leader, s.followers
        s.isolate(*s.groups)
        call_all(s, others, "conductor_pause")
        s.wait(0.55)
        s.call(leader, "conductor_overrideLeader", True)
        s.wait(0.3)
        require(s.conductor(leader).state_selector.override_active, "the override is active")
        restore(s, permutations(others))
        s.wait(1.5)
        s.reconnect()
        assert_adopted(s, leader)


def test_stream_does_not_stall_while_distant_regions_adopt_the_blocks():
    with Scenario(regions=(0, 1, 2), round_trip_ms=80) as s:
        leader = s.leader
        cut_all_links(s, s.followers)
        lead_alone(s, leader, 10.0)
        since = s.clock.now
        s.reconnect()
        require(s.until(lambda: s.conductor(leader).state_selector.standalone is None, 15.0), "the override has ended")
        call_all(s, s.groups, "conductor_resume")
        s.wait(1.0)
        assert s.longest_silence(since) < 1.0
        assert s.finish() == {}


@pytest.mark.release
def test_stream_pauses_briefly_after_an_override_of_ten_minutes():
    """The oldest blocks have left the standalone state, and are fetched from the execution client."""
    with DefaultScenario(regions=(0, 1, 2), round_trip_ms=30) as s:
        leader = s.leader
        cut_all_links(s, s.followers)
        lead_alone(s, leader, 600.0)
        since = s.clock.now
        s.reconnect()
        head = await_end(s, leader, 30.0)
        s.wait(3.0)
        assert state_of(s, leader).is_canonical(*head)
        assert s.longest_silence(since) < 1.0


def lead_alone_with_large_blocks(s, group, megabytes, paused=()):
    """Build blocks of about 2 MB under an override."""
    cut_all_links(s, paused)
    lead_alone(s, group, 2.0)
    sent = []
    for account in islice(cycle(TEST_ACCOUNTS[:8]), 10 * megabytes):
        sent.append(s.send(account, data=bytes(100_000), gas_limit=1_100_000))
        s.wait(0.1)
    require(s.until(lambda: s.is_streamed(sent[-1]), 2.0), "the override has included the transactions")


def assert_leads_throughout_the_adoption(s, group, seconds):
    """Reconnect, and expect one leadership from the group's claim until all groups have imported its blocks."""
    conductor = s.conductor(group)
    s.reconnect()
    require(s.until(lambda: conductor.control.core.override.state is OverrideState.REJOINING, 3.0), "it has claimed")
    term, transfers = conductor.raft.term, s.record_calls(conductor.raft, "transfer_leadership")
    number, block_hash = conductor.state_selector.standalone.state.head
    await_end(s, group, seconds)
    assert s.until(lambda: all(s.conductor(each).control.core.op_node_head[0] > number + 1 for each in s.groups), 15.0)
    assert (conductor.raft.term, transfers) == (term, [])
    assert state_of(s, group).is_canonical(number, block_hash) and not state_of(s, group).rewinds


@pytest.mark.parametrize(
    ("groups", "mbit", "streamed_blocks"),
    [(5, 15, 1), *(pytest.param(*each, marks=pytest.mark.release) for each in [(5, 30, 1), (3, 4, 16), (3, 2, 0)])],
)
def test_leader_behind_a_narrow_uplink_stays_while_it_commits_large_blocks(groups, mbit, streamed_blocks, monkeypatch):
    """The other groups have fast links and are not paused, so each could take over once the chain has stalled."""
    monkeypatch.setattr("flashblocks.conductor.adoption.ADOPTED_WITH_FLASHBLOCKS_MAX", streamed_blocks)
    with DefaultScenario(groups) as s:
        leader = s.leader
        s.network.limit_rate(leader, s.groups, mbit)
        lead_alone_with_large_blocks(s, leader, 4)
        assert_leads_throughout_the_adoption(s, leader, 60.0)


def test_leader_stays_although_upstreams_builder_does_not_stream_the_adopted_open_block_again():
    with among_upstreams_programs(3) as s:
        leader = s.leader
        cut_all_links(s)
        lead_alone(s, leader)
        require(s.until(lambda: (block := state_of(s, leader).open_block) and block.last_index == 0, 3.0), "it builds")
        assert_leads_throughout_the_adoption(s, leader, 3.0)


@pytest.mark.parametrize(
    "loss", ["its links", *(pytest.param(each, marks=pytest.mark.release) for each in ["all links", "leadership"])]
)
def test_large_blocks_survive_a_loss_halfway_through_their_adoption(loss):
    with DefaultScenario() as s:
        leader, others = s.leader, s.followers
        s.network.limit_rate(leader, s.groups, 20)
        lead_alone_with_large_blocks(s, leader, 4, others)
        number, block_hash = state_of(s, leader).head
        s.reconnect()
        require(s.until(lambda: s.head(leader) >= number - 1, 10.0), "the quorum has committed some blocks")
        if loss == "leadership":
            s.act("pause", leader)
        else:
            s.isolate(*(s.groups if loss == "all links" else [leader]))
        s.wait(3.0)
        require(s.head(others[0]) < number, "the quorum lacks some blocks")
        s.act("wake", leader)
        s.reconnect()
        head = await_end(s, leader, 15.0)
        assert state_of(s, leader).is_canonical(*head) and state_of(s, leader).is_canonical(number, block_hash)
        assert not state_of(s, leader).rewinds
        assert_chain_continues(s, leader)


@pytest.mark.release
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="each successor lacks blocks, and hands over in turn")
def test_leadership_does_not_spin_if_the_standalone_groups_client_hangs_as_its_override_ends():
    """The other groups are so far behind that their engines sync from the hung clients, instead of taking pushes."""
    with DefaultScenario(4, single_flashblock_from=0) as s:
        leader = s.leader
        cut_all_links(s)
        lead_alone(s, leader, 12.0)
        transfers = [s.record_calls(s.conductor(group).raft, "transfer_leadership") for group in s.followers]
        s.reconnect()
        require(s.until(lambda: s.conductor(leader).state_selector.standalone is None, 6.0), "the override has ended")
        since, number = s.clock.now, s.head(leader)
        for component in "fallback-el", "builder":
            s.act("pause", leader, component=component)
        require(s.until(lambda: s.head(leader) > number + 10, 30.0), "the chain continues")
        assert [at for calls in transfers for at, *_ in calls if at > since] == []


def test_blocks_survive_when_hung_peers_wake():
    with Scenario() as s:
        leader, others = s.leader, s.followers
        s.act("pause", *others)
        s.wait(1.0)
        lead_alone(s, leader)
        s.act("wake", *others)
        assert_adopted(s, leader)


@pytest.mark.parametrize("is_resumed_at_once", [False, True])
def test_paused_quorum_waits_until_it_reaches_the_standalone_group(is_resumed_at_once):
    with Scenario() as s:
        leader, others = s.leader, s.followers
        cut_all_links(s, others)
        lead_alone(s, leader)
        restore(s, [*permutations(others), (leader, others[0]), (others[1], leader)])
        s.wait(7.0)
        require(any(s.conductor(group).raft.is_leader for group in others), "the others have a leader")
        s.reconnect()
        call_all(s, others if is_resumed_at_once else (), "conductor_resume")
        assert_adopted(s, leader)


@pytest.mark.parametrize("is_rewound", [False, True])
def test_paused_quorum_without_a_member_still_obeys_the_operator(is_rewound):
    with Scenario() as s:
        dead, others = s.leader, s.followers
        cut_all_links(s, others)
        s.act("kill", dead)
        s.wait(1.0)
        s.reconnect()
        s.wait(2.0)
        (leader,) = (group for group in others if s.conductor(group).control.core.withholds_claim)
        if is_rewound:
            s.call(leader, "conductor_rewind", quantity(s.head(leader)), None, "a test")
            assert s.until(lambda: state_of(s, leader).rewinds, 2.0)
        s.call(leader, "conductor_resume")
        assert_chain_continues(s, leader)


def test_overridden_follower_replaces_what_the_old_leader_never_published():
    with Scenario() as s:
        leader, (follower, other) = s.leader, s.followers
        s.until(lambda: (block := state_of(s, follower).open_block) and block.last_index == 0, 2.0)
        cut_all_links(s, [leader, other])
        lead_alone(s, follower)
        restore(s, permutations([leader, other]))
        s.wait(2.0)
        s.reconnect()
        assert_adopted(s, follower, [CONFLICT_REASON])


def lead_alone_after_an_uncommitted_rewind(s):
    leader, others = s.leader, s.followers
    s.wait(1.0)
    state = state_of(s, leader)
    s.act("kill", *others)
    propose(s, leader, Rewind(state.epoch + 1, leader, state.head_number - 1, state.recent_hashes[-2], "a test"))
    s.isolate(*s.groups)
    s.act("start", *others)
    cut_all_links(s, others)
    lead_alone(s, leader)
    require(state_of(s, leader).rewinds, "the override has rewound")
    restore(s, permutations(others))
    s.wait(2.0)
    return leader


def test_rewind_that_only_the_override_has_carried_out_is_committed_again():
    with Scenario() as s:
        leader = lead_alone_after_an_uncommitted_rewind(s)
        s.reconnect()
        assert_adopted(s, leader, ["a test"])


def test_ingress_and_pools_of_a_development_chain_agree_on_a_rewind_that_is_committed_again():
    with DefaultScenario(rewindable=True) as s:
        s.wait(2.0)
        leader = lead_alone_after_an_uncommitted_rewind(s)
        ingress = s.network.slots[INGRESS].component
        waiting = s.send(TEST_ACCOUNTS[5], nonce=1)
        s.wait(0.2)
        require(ingress.service.get_queued(to_bytes(waiting)), "the transaction waits behind a gap")
        s.reconnect()
        require(s.until(lambda: s.conductor(leader).state_selector.standalone is None, 6.0), "the override has ended")
        s.wait(0.5)
        assert ingress.service.get_queued(to_bytes(waiting)), "the rewind has dropped its transactions once already"
        first = s.send(TEST_ACCOUNTS[5], nonce=0)
        require(s.until(lambda: s.is_streamed(first), 4.0), "the gap is filled")
        assert s.until(lambda: s.is_streamed(waiting), 1.0)


def test_quorum_does_not_claim_the_epoch_that_only_the_standalone_group_knows():
    with Scenario() as s:
        leader, others = s.leader, s.followers
        epoch = state_of(s, leader).epoch
        s.isolate(*s.groups)
        propose(s, leader, Claim(epoch + 1, leader))
        s.wait(1.0)
        lead_alone(s, leader)
        require(state_of(s, leader).epoch == epoch + 1, "the override uses the uncommitted epoch")
        restore(s, permutations(others))
        assert s.until(lambda: state_of(s, others[0]).epoch > epoch, 5.0)
        assert state_of(s, others[0]).epoch > state_of(s, leader).epoch


UNSEEN_CLAIM = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="once committed, the claim and the flashblocks behind it look like those of a quorum that published them",
)


@pytest.mark.parametrize("chosen", [pytest.param("old leader", marks=UNSEEN_CLAIM), "last elected"])
def test_claim_in_which_nothing_was_published_discards_no_block(chosen):
    """The network fails in two steps: the leader is cut off, and the rest just after they have elected another."""
    with DefaultScenario() as s:
        old, others, is_elected = s.leader, s.followers, s.has_new_leader()
        epoch, deadline = state_of(s, old).epoch, s.clock.now + 2.0
        s.isolate(old)
        while not is_elected() and s.clock.now < deadline:
            s.wait(0.0001)
        (elected,) = (group for group in others if s.conductor(group).raft.is_leader)
        standalone = old if chosen == "old leader" else elected
        cut_all_links(s, [group for group in s.groups if group != standalone])
        require(all(state_of(s, group).epoch == epoch for group in s.groups), "no status shows the claim")
        lead_alone(s, standalone, 4.0)
        head = state_of(s, standalone).head
        s.reconnect()
        require(s.until(lambda: s.conductor(standalone).state_selector.standalone is None, 6.0), "the override ends")
        assert state_of(s, standalone).is_canonical(*head)


@pytest.mark.parametrize("error_s", [15, -15])
def test_blocks_are_adopted_although_the_clock_is_wrong_by_then(error_s):
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        s.cluster.skews[leader][0] += error_s
        s.act("start", *others)
        head = await_end(s, leader, REFUSED_S_MAX)
        assert state_of(s, leader).is_canonical(*head) and not state_of(s, leader).rewinds
        assert_chain_continues(s, others[0], 8.0)


@pytest.mark.release
@pytest.mark.parametrize(("error_s", "rewinds"), [(12, []), (40, [REFUSED_REASON])])
def test_blocks_from_the_future_are_awaited_briefly_and_then_withdrawn(error_s, rewinds):
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        number = state_of(s, leader).head_number
        s.cluster.skews[leader][0] += error_s
        require(s.until(lambda: state_of(s, leader).head_number > number + error_s, 20.0), "it builds ahead")
        s.act("start", *others)
        head = await_end(s, leader, REFUSED_S_MAX + 3)
        assert [each.reason for each in state_of(s, leader).rewinds] == rewinds
        assert state_of(s, leader).is_canonical(*head) == (not rewinds)
        assert_chain_continues(s, others[0], 8.0)
        s.cluster.skews[leader][0] -= error_s
        assert s.finish().keys() <= {"stalled"}, "the stream pauses during the wait"


def test_any_lasting_refusal_ends_in_a_rewind():
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        conductor = s.conductor(leader)
        accept, number = conductor.raft.propose, state_of(s, leader).head_number

        async def refuse(command, timeout_s):
            is_adopted = conductor.control.core.override.state is OverrideState.REJOINING
            if is_adopted and isinstance(command, Append) and command.number == number:
                return Rejected(RejectionReason.QUEUE_FULL)
            return await accept(command, timeout_s)

        conductor.raft.propose = refuse
        s.act("start", *others)
        await_end(s, leader, REFUSED_S_MAX + 3)
        assert [(each.number, each.reason) for each in state_of(s, leader).rewinds] == [(number - 1, REFUSED_REASON)]
        assert_chain_continues(s, leader)
        assert s.finish().keys() <= {"stalled"}, "the stream pauses during the wait"


def test_proposals_that_time_out_but_are_committed_do_not_count_as_refusals(monkeypatch):
    monkeypatch.setattr("flashblocks.conductor.rejoin.REFUSED_S_MAX", 1.0)
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        conductor = s.conductor(leader)
        accept = conductor.raft.propose

        async def time_out(command, timeout_s):
            outcome = await accept(command, timeout_s)
            is_adopted = conductor.control.core.override.state is OverrideState.REJOINING
            return UnknownOutcome("timeout") if is_adopted and not outcome.duplicate else outcome

        conductor.raft.propose = time_out
        s.act("start", *others)
        assert_adopted(s, leader)


def test_blocks_survive_a_restart_of_the_standalone_conductor():
    with Scenario() as s:
        leader, others = override_the_leader_of_dead_peers(s)
        s.act("kill", leader)
        s.act("start", leader)
        s.wait(0.5)
        lead_alone(s, leader)
        s.act("start", *others)
        assert_adopted(s, leader, [CONFLICT_REASON])


@pytest.mark.parametrize("client", ["op-geth", "op-reth"])
def test_upstreams_op_node_leaves_the_blocks_of_an_outvoted_override(client):
    """It drops the pushed blocks, because they do not extend its head."""
    with Scenario(upstream=UpstreamPrograms(client=client), upstream_boosts=("flashblocks",)) as s:
        leader, others = s.leader, s.followers
        cut_all_links(s)
        lead_alone(s, leader)
        restore(s, permutations(others))
        s.wait(3.5)
        s.reconnect()
        head = await_end(s, leader)
        require(not state_of(s, leader).is_canonical(*head), "the override was outvoted")
        op_node = s.slot(leader, "op-node").component
        assert s.until(lambda: op_node.head and op_node.head.hash == state_of(s, others[0]).head_hash, 20.0)
        assert s.finish() == {}


def test_quorum_that_never_stopped_outvotes_an_override_in_its_own_epoch():
    with Scenario() as s:
        leader, follower = s.leader, s.followers[0]
        s.isolate(follower)
        s.wait(1.0)
        lead_alone(s, follower)
        head = state_of(s, leader).head
        s.reconnect()
        await_end(s, follower)
        assert_chain_continues(s, follower)
        assert state_of(s, follower).is_canonical(*head) and not state_of(s, follower).rewinds


def test_override_does_not_begin_while_a_transfer_may_still_succeed():
    with Scenario() as s:
        leader = s.leader
        s.isolate(leader)
        s.wait(0.1)
        s.call(leader, "conductor_transferLeader")
        conductor = s.conductor(leader)
        require(s.until(lambda: not conductor.raft.is_leader, 0.3), "the leader has lost its quorum")
        require(conductor.raft.is_transferring, "its transfer is pending")
        s.call(leader, "conductor_overrideLeader", True)
        assert s.until(lambda: conductor.state_selector.override_active, 1.0)
        assert not conductor.raft.is_transferring
