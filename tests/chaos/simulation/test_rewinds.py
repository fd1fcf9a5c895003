"""Faults around a rewind as fixed scenarios. Each waits for its precondition, so no change of timing can void it."""

import asyncio
import contextlib

import pytest

from flashblocks.actors.ingress.chain_tracker import ChainTracker
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.outbox.admission import AdmissionController
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from flashblocks.actors.rpc_node.client_sync import ClientSync
from flashblocks.actors.rpc_node.lineage_file import LINEAGE_FILE
from flashblocks.chaos.checking.checker import DISCARDED_BLOCK
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock, PendingRead
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.evaluation import STALLED, silences
from flashblocks.chaos.simulation.execution import CLIENTS
from flashblocks.chaos.simulation.fault_injector import POISON_BLOCK_HASH
from flashblocks.chaos.simulation.raft_rules import LEADERSHIP_SPIN
from flashblocks.chaos.simulation.schedule import INGRESS, LEADER, FaultPlan
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.chaos.simulation.wallets import (
    DROPPED_TRANSACTION_MINED,
    FREE_NONCE_REFUSED,
    VANISHED_TRANSACTION,
    Wallets,
)
from flashblocks.conductor import transfers, watchdog
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.override import OverrideState
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.replicated_state.commands import Rewind
from flashblocks.rpc_node.pending import PendingStateMachine
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.lineage import HEAD_SILENCE_S

pytestmark = pytest.mark.extended

NEVER = 1 << 40
WAIT_S_MAX = 30.0
SLOW_RESETS = {"upstream": UpstreamPrograms(reset_s=7.0), "upstream_boosts": ("flashblocks",)}


class Scenario:
    """A cluster that a test drives step by step. `finish` heals it and evaluates every rule."""

    def __init__(self, *schedule, groups=3, **options):
        options = {"fork_s": NEVER, "single_flashblock_from": NEVER, **options}
        shape = ClusterShape(groups, 1, 250, -70, 0.0, 0)
        self.cluster = SimulatedCluster(0, SimulationOptions(shape=shape, schedule=schedule, **options))
        self.slots = self.cluster.network.slots
        self.clock = self.cluster.clock
        if options.get("rewindable"):
            self.clock.overrides.append((Wallets, "_revert_to_snapshots", _nothing))

    @property
    def leader(self):
        return self.cluster.injector.operator.leader()

    @property
    def followers(self):
        return [group for group in self.cluster.groups if group != self.leader]

    @property
    def state(self):
        return self.slots[f"{self.leader}/conductor"].component.raft.replicated_state

    @property
    def outbox(self):
        return self.slots[INGRESS].component._outbox

    def head_of(self, name):
        return self.cluster.execution.chains()[name].head

    def wait(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def until(self, condition):
        deadline = self.clock.now + WAIT_S_MAX
        self.wait(0.05)
        while not condition():
            assert self.clock.now < deadline, "the scenario's precondition was never met"
            self.wait(0.002)

    def until_sealed(self, transactions):
        """Run until the ingress has seen so many transactions sealed. Return the block below the oldest of them."""
        self.until(lambda: len(list(self.outbox.sealed)) >= transactions)
        return min(number for number, *_ in self.outbox.sealed) - 1

    def act(self, action, *names):
        with self.clock.as_running_loop():
            for name in names:
                getattr(self.slots[name], action)()

    def restart(self, *names):
        self.act("kill", *names)
        self.act("start", *names)

    def rewind(self, number):
        count = self.state.rewind_count
        operator = self.cluster.injector.operator
        with self.clock.as_running_loop():
            operator.start(operator._call("conductor_rewind", quantity(number), None, "a test"), lambda: None)
        self.until(lambda: self.state.rewind_count > count)

    def call(self, group, method, *params):
        """Call a conductor once, and ignore the outcome."""
        operator = self.cluster.injector.operator

        async def call():
            with contextlib.suppress(RpcRejected, RpcNoResponse):
                await operator._conductors[group].call(method, *params)

        with self.clock.as_running_loop():
            operator.start(call(), lambda: None)

    def finish(self):
        self.cluster.end_s = self.clock.now
        self.run = self.cluster.run()
        self.sealed = {tx for each in self.run.history if isinstance(each, ObservedBlock) for tx in each.transactions}
        return {violation.rule for violation in self.run.report.violations}


async def _nothing(wallets):
    pass


# The ingress


def drop_while_the_ingress_is_away(leave, come_back):
    scenario = Scenario(rewindable=True)
    scenario.until(lambda: scenario.clock.now > 2 and any(each.included_in is None for each in scenario.outbox.table))
    scenario.slots[CLIENTS].component.sending = False  # a new transaction could take a dropped one's nonce first
    scenario.wait(0.01)
    queued = {data(each.transaction.hash) for each in scenario.outbox.table}
    scenario.act(leave, INGRESS)
    scenario.rewind(scenario.state.head_number)
    scenario.act("kill", *faults.PROXIES)  # the ingress forwards its transactions before it learns of the rewind
    scenario.restart(f"{scenario.leader}/builder")
    scenario.wait(0.6)
    scenario.act(come_back, INGRESS)
    scenario.wait(0.6)
    scenario.act("start", *faults.PROXIES)
    return scenario.finish(), queued & scenario.sealed


@pytest.mark.parametrize("absence", [("kill", "start"), ("pause", "wake")], ids=["restart", "hang"])
def test_transactions_that_a_development_chain_drops_while_the_ingress_is_away_are_never_mined(absence):
    assert drop_while_the_ingress_is_away(*absence) == (set(), set())


def test_ingress_that_has_missed_a_rewind_of_a_development_chain_is_not_asked_for_the_next_nonce():
    scenario = Scenario(rewindable=True)
    scenario.until(lambda: scenario.clock.now > 2 and any(each.included_in is None for each in scenario.outbox.table))
    dropped = next(each.transaction for each in scenario.outbox.table if each.included_in is None)
    scenario.slots[CLIENTS].component.sending = False
    scenario.wait(0.01)
    scenario.act("kill", INGRESS)
    scenario.rewind(scenario.state.head_number)
    scenario.wait(0.2)
    scenario.act("kill", *faults.PROXIES)
    scenario.act("start", INGRESS)
    scenario.wait(0.3)
    assert scenario.outbox.table.next_nonce(dropped.sender, dropped.nonce) > dropped.nonce
    node, nonces = scenario.slots["rpc-0"], []

    async def ask():
        nonces.append(await node.component._sender.lookup.next_nonce(dropped.sender, dropped.nonce, lambda _: None))

    with scenario.clock.as_running_loop():
        node.process.spawn(ask())
    scenario.until(lambda: nonces)
    scenario.act("start", *faults.PROXIES)
    assert (nonces, scenario.finish()) == ([dropped.nonce], set())


def test_catches_an_ingress_that_takes_a_missed_rewind_for_a_replay(monkeypatch):
    monkeypatch.setattr(ChainTracker, "restore", lambda tracker, stored: None)
    assert DROPPED_TRANSACTION_MINED in drop_while_the_ingress_is_away("kill", "start")[0]


def scenario_with_pools_that_take_nothing_back():
    """As when the next leader's pool never had the discarded blocks."""
    scenario = Scenario()
    scenario.clock.overrides.append((TransactionPool, "reinject", lambda pool, transactions, now: []))
    return scenario


def rewind_what_only_the_ingress_has(order):
    scenario = scenario_with_pools_that_take_nothing_back()
    target = scenario.until_sealed(10)
    scenario.cluster.execution.drain()  # a wallet would resend what it finds missing
    scenario.until(lambda: not len(scenario.outbox.table))
    if order == "restart, rewind":
        scenario.restart(INGRESS)
        scenario.wait(0.3)
    elif order == "rewind while down":
        scenario.act("kill", INGRESS)
    scenario.rewind(target)
    if order == "rewind, restart":
        scenario.restart(INGRESS)
    scenario.wait(0.3)
    return scenario.finish()


@pytest.mark.parametrize("order", ["rewind, restart", "restart, rewind", "rewind while down"])
def test_accepted_transactions_survive_a_rewind_and_a_restart_of_the_ingress(order):
    assert rewind_what_only_the_ingress_has(order) == set()


def test_catches_an_ingress_that_forgets_the_sealed_transactions(monkeypatch):
    monkeypatch.setattr(SealedJournal, "add", lambda journal, records: None)
    assert VANISHED_TRANSACTION in rewind_what_only_the_ingress_has("restart, rewind")


@pytest.mark.release
def test_accepted_transactions_survive_a_rewind_while_their_senders_are_at_their_limits():
    scenario = Scenario(calldata_bytes=120_000)
    target = scenario.until_sealed(3)
    boosts = [f"{group}/rollup-boost" for group in scenario.cluster.groups]
    scenario.act("kill", *boosts)
    ((_, _, sender),) = scenario.outbox.sealed.newest(1)
    scenario.until(lambda: scenario.outbox.table._usage.get(sender).size_bytes > 2_000_000)
    scenario.cluster.execution.drain()  # a wallet would resend what it finds missing
    scenario.rewind(target)
    scenario.act("start", *boosts)
    assert scenario.finish() <= {STALLED}


def test_transactions_that_a_standby_accepted_survive_a_rewind():
    scenario = scenario_with_pools_that_take_nothing_back()
    scenario.until(lambda: scenario.clock.now > 2)
    target = scenario.state.head_number
    scenario.act("kill", INGRESS)
    scenario.until(lambda: scenario.head_of("rpc-0").number >= target + 2)
    assert len(scenario.head_of("rpc-0").transactions) > 1
    scenario.act("start", INGRESS)
    scenario.wait(0.6)
    scenario.cluster.execution.drain()
    scenario.rewind(target)
    assert scenario.finish() == set()


def test_standby_hands_over_what_a_rewind_of_only_the_open_block_has_discarded():
    scenario = Scenario()
    scenario.until(lambda: scenario.clock.now > 2)
    scenario.act("pause", INGRESS)
    scenario.wait(2.0)
    standbys = [scenario.slots[name].component._sender.standby.service.outbox.table for name in ("rpc-0", "rpc-1")]

    def in_open_block():
        number = scenario.state.head_number + 1
        return [each.transaction.hash for table in standbys for each in table if each.included_in == number]

    scenario.until(in_open_block)
    preconfirmed = in_open_block()
    boosts = [f"{group}/rollup-boost" for group in scenario.cluster.groups]
    scenario.act("kill", *boosts)  # no new block includes them again
    scenario.act("wake", INGRESS)
    scenario.wait(0.5)
    scenario.rewind(scenario.state.head_number)
    scenario.wait(0.5)
    assert all(map(scenario.outbox.table.get, preconfirmed)), "other rpc-nodes would offer their nonces"
    scenario.act("start", *boosts)
    assert scenario.finish() <= {STALLED}


def send_while_most_clients_lag():
    scenario = Scenario(rewindable=True, groups=5)
    target = scenario.until_sealed(10)
    lagging = scenario.followers
    scenario.act("pause", *(f"{group}/{name}" for group in lagging for name in ("op-node", "rollup-boost")))
    scenario.rewind(target)
    scenario.wait(2.0)
    assert all(scenario.head_of(f"{group}/builder").number > target for group in lagging)
    return scenario.finish()


def test_no_nonce_is_refused_or_skipped_because_of_a_client_that_has_yet_to_rewind():
    assert send_while_most_clients_lag() == set()


def test_catches_an_ingress_that_reads_accounts_by_height(monkeypatch):
    monkeypatch.setattr(ChainTracker, "_committed_block", lambda tracker: (None, "latest"))
    assert FREE_NONCE_REFUSED in send_while_most_clients_lag()


def send_while_every_client_lags():
    scenario = Scenario(rewindable=True)
    target = scenario.until_sealed(10)
    groups = scenario.cluster.groups
    scenario.act("pause", *(f"{group}/rollup-boost" for group in groups))
    scenario.rewind(target)
    scenario.restart(*(f"{group}/{name}" for group in groups for name in ("builder", "fallback-el")))
    scenario.wait(2.0)
    assert all(scenario.head_of(f"{group}/builder").number > target for group in groups)
    return scenario.finish()


def test_no_nonce_is_refused_because_every_client_has_restarted_on_a_discarded_block():
    assert send_while_every_client_lags() == set()


def test_catches_an_ingress_that_passes_on_what_the_pools_say_about_a_nonce(monkeypatch):
    async def reply(admission, request, rejection):
        admission._record_and_reply(request, rejection)

    monkeypatch.setattr(AdmissionController, "_verify_nonce_and_reply", reply)
    assert FREE_NONCE_REFUSED in send_while_every_client_lags()


def test_builder_that_restarts_on_a_discarded_block_is_not_asked_for_the_next_nonce():
    scenario = Scenario(rewindable=True)
    target = scenario.until_sealed(10)
    builder = f"{scenario.followers[0]}/builder"
    scenario.act("kill", builder, f"{scenario.followers[0]}/op-node")
    scenario.rewind(target)
    scenario.act("start", builder)
    scenario.restart(INGRESS)  # it then asks every pool
    scenario.wait(0.7)
    assert scenario.head_of(builder).number > target
    scenario.cluster.execution.drain()
    assert scenario.finish() == set()


# The rpc-node


def restart_an_rpc_node_while_the_clients_lag(is_down_during_rewind):
    scenario = Scenario(**SLOW_RESETS)
    scenario.until(lambda: scenario.clock.now > 13)
    target = scenario.state.head_number - 3
    scenario.act("pause", *(f"{group}/conductor" for group in scenario.followers[:1]))
    lagging = f"{scenario.followers[0]}/fallback-el"
    if is_down_during_rewind:
        scenario.act("kill", "rpc-0")
    scenario.rewind(target)
    scenario.wait(1.5)
    scenario.restart("rpc-0")
    restarted_at = scenario.clock.now
    scenario.wait(3.0)
    assert scenario.state.head_number == target < scenario.head_of(lagging).number
    reads = [each for each in scenario.cluster.history if isinstance(each, PendingRead) and each.source == "rpc-0"]
    return {each.latest - target for each in reads if each.at > restarted_at + 0.5}, scenario.finish()


@pytest.mark.parametrize("is_down_during_rewind", [True, False])
def test_restarted_rpc_node_stays_at_the_target_until_the_chain_grows(is_down_during_rewind):
    assert restart_an_rpc_node_while_the_clients_lag(is_down_during_rewind) == ({0}, set())


def test_catches_an_rpc_node_that_keeps_its_discarded_blocks(monkeypatch):
    monkeypatch.setattr(PendingStateMachine, "_apply", lambda machine, rewind: [])
    assert DISCARDED_BLOCK in restart_an_rpc_node_while_the_clients_lag(True)[1]


def restart_the_edge_while_a_client_imports_discarded_blocks():
    scenario = Scenario(**SLOW_RESETS)
    scenario.until(lambda: scenario.clock.now > 13)
    lagging, target = scenario.followers[0], scenario.state.head_number - 3
    chain = scenario.cluster.execution.chains()[f"{lagging}/fallback-el"]
    discarded = [chain.canonical_hash(target + depth) for depth in (1, 3)]
    edge = ["rpc-0", *faults.PROXIES]
    scenario.act("kill", *edge, f"{lagging}/conductor")
    scenario.rewind(target)
    scenario.act("kill", *(f"{group}/op-node" for group in scenario.cluster.groups))
    scenario.act("start", *edge)
    for block_hash in discarded:
        chain.set_head(block_hash)
        scenario.wait(HEAD_SILENCE_S + 2)
    head = scenario.head_of("rpc-0").number
    scenario.cluster.close()
    return head - target


def test_restarted_rpc_node_does_not_follow_a_client_that_imports_discarded_blocks():
    assert restart_the_edge_while_a_client_imports_discarded_blocks() == 0


def test_catches_a_rewind_that_does_not_say_how_far_the_discarded_blocks_reach(monkeypatch):
    monkeypatch.setattr(FlashblockRouter, "_with_highest_head", lambda router, rewinds: rewinds)
    assert restart_the_edge_while_a_client_imports_discarded_blocks() == 3


def test_rpc_node_that_has_lost_its_lineage_file_and_missed_a_rewind_holds_its_responses():
    scenario = Scenario()
    target = scenario.until_sealed(10)
    scenario.act("kill", "rpc-0")
    (scenario.slots["rpc-0"].disk.path / LINEAGE_FILE).write_bytes(bytes(40))
    scenario.rewind(target)
    scenario.wait(4.0)
    sync = ClientSync._backfill

    async def slow_backfill(clients, request):
        await asyncio.sleep(1.0)
        await sync(clients, request)

    scenario.clock.overrides.append((ClientSync, "_backfill", slow_backfill))
    scenario.act("start", "rpc-0")
    scenario.wait(3.0)
    assert scenario.finish() == set()


def test_rpc_node_that_is_slow_to_rewind_holds_its_responses():
    scenario = Scenario()
    target = scenario.until_sealed(10)
    follower = scenario.slots["rpc-0"].component.driver
    rewind = follower._local.rewind

    async def slow_rewind(block):
        await asyncio.sleep(0.8)
        return await rewind(block)

    follower._local.rewind = slow_rewind
    scenario.rewind(target)
    scenario.wait(0.5)
    assert scenario.head_of("rpc-0").number > target
    assert scenario.finish() == set()


def test_rpc_node_follows_the_clients_after_a_rewind_while_every_proxy_is_down():
    scenario = Scenario(
        FaultPlan(4.0, faults.CRASH, "proxy-0", "", 12, 0), FaultPlan(4.0, faults.CRASH, "proxy-1", "", 12, 0)
    )
    scenario.rewind(scenario.until_sealed(5))
    scenario.until(lambda: scenario.clock.now > 15)
    assert scenario.state.head_number - scenario.head_of("rpc-0").number <= 2
    assert scenario.finish() == set()


def test_short_block_that_upstreams_rollup_boost_continues_is_not_served_as_sealed():
    scenario = Scenario(single_flashblock_from=0, upstream_boosts=("flashblocks",))
    for _ in range(3):
        scenario.until(lambda: scenario.clock.now > 2 and scenario.state.open_block is not None)
        opened, leader = scenario.state.open_block, scenario.leader
        scenario.act("kill", f"{leader}/op-node", f"{leader}/rollup-boost")
        scenario.wait(0.01)
        assert scenario.head_of("rpc-0").number < opened.number
        scenario.wait(0.5)
        scenario.act("start", f"{leader}/op-node", f"{leader}/rollup-boost")
        scenario.wait(2.0)
    assert scenario.finish() == set()


# The conductors


def test_leadership_does_not_spin_while_no_group_can_build():
    power_loss = FaultPlan(13.0, faults.POWER_LOSS, LEADER, "", 0.3, 0.0)
    scenario = Scenario(power_loss, groups=5, **SLOW_RESETS)
    scenario.until(lambda: scenario.clock.now > 14.5)
    assert not any(scenario.slots[f"{group}/op-node"].component.head for group in scenario.cluster.groups)
    scenario.rewind(scenario.state.head_number - 2)
    assert scenario.finish() == set()


def test_catches_leaders_that_hand_over_to_groups_that_cannot_build_either(monkeypatch):
    scenario = Scenario()
    scenario.until(lambda: scenario.clock.now > 3.0)
    scenario.act("kill", *(f"{group}/rollup-boost" for group in scenario.cluster.groups))
    with monkeypatch.context() as patch:
        patch.setattr(transfers, "_is_better", lambda readiness, fault: True)
        scenario.wait(0.5)
    assert LEADERSHIP_SPIN in scenario.finish()


def test_leadership_goes_round_once_at_most_while_an_invalid_block_halts_the_chain():
    schedule = (
        FaultPlan(3.0, faults.POISON, LEADER, "", 3.0, 0.0),
        FaultPlan(3.3, faults.TRANSFER, LEADER, "", 0.1, 0.0),
    )
    scenario = Scenario(*schedule, groups=5, single_flashblock_from=0)
    scenario.until(lambda: scenario.clock.now > 5.5)
    assert scenario.state.head_hash == POISON_BLOCK_HASH and 3 <= scenario.state.epoch <= 6
    assert scenario.finish() == set()


def test_operator_rewinds_an_invalid_block_whose_commit_outlasts_the_fault():
    scenario = Scenario(single_flashblock_from=0, regions=(1, 2, 3), round_trip_ms=80)
    scenario.until(lambda: scenario.clock.now > 4)
    number = scenario.state.head_number
    scenario.until(lambda: scenario.state.head_number > number)
    with scenario.clock.as_running_loop():
        undo = scenario.cluster.injector._seal_invalid_block(None, scenario.leader)
    scenario.wait(0.005)
    undo()
    scenario.until(lambda: scenario.state.head_hash == POISON_BLOCK_HASH)
    assert scenario.finish() == set()


def test_leadership_does_not_go_round_twice_when_every_builder_dies():
    scenario = Scenario(FaultPlan(3.0, faults.NO_BUILDERS, LEADER, "", 2.0, 0.0), groups=5)
    assert scenario.finish() == set() and scenario.run.leaders <= 3


def miss_an_l1_reorg():
    scenario = Scenario(FaultPlan(13.0, faults.L1_REORG, LEADER, "", 0.1, 0.99), groups=5, **SLOW_RESETS)
    op_nodes = [scenario.slots[f"{group}/op-node"] for group in scenario.cluster.groups]
    scenario.until(lambda: scenario.clock.now > 13 and not any(each.component.head for each in op_nodes))
    scenario.restart(*(f"{group}/conductor" for group in scenario.cluster.groups))
    return scenario.finish()


def test_groups_do_not_each_reset_in_turn_after_an_l1_reorg_that_their_conductors_have_missed():
    assert miss_an_l1_reorg() == set()


def test_catches_groups_that_each_reset_in_turn(monkeypatch):
    monkeypatch.setattr(watchdog, "BACKOFF_MAX", 1)
    assert STALLED in miss_an_l1_reorg()


def test_chain_continues_when_all_conductors_restart_right_after_a_rewind():
    scenario = Scenario()
    scenario.rewind(scenario.until_sealed(10))
    scenario.until(lambda: scenario.state.open_block is not None)
    scenario.restart(*(f"{group}/conductor" for group in scenario.cluster.groups))
    assert scenario.finish() == set()


@pytest.mark.parametrize("is_rewound", [False, True])
def test_stream_continues_under_an_override_and_the_quorum_adopts_its_blocks(is_rewound):
    scenario = Scenario(FaultPlan(4.0, faults.OVERRIDE, LEADER, "", 3.0, 0.0))
    target = scenario.until_sealed(5)
    if is_rewound:
        scenario.rewind(target)
    scenario.until(lambda: scenario.clock.now > 7)
    standalone = scenario.slots[f"{scenario.leader}/conductor"].component.state_selector.standalone
    assert standalone.state.head_number >= scenario.state.head_number + 2
    assert scenario.finish() == set()
    assert max(length for _, length in silences(scenario.run.history, 3)) < 2.0
    assert {each.epoch for each in scenario.run.history if isinstance(each, FlashblockSeen)} > {standalone.epoch}


def override_with_a_rewind_that_no_quorum_has_seen(**options):
    scenario = Scenario(**options)
    target = scenario.until_sealed(5)
    operator, leader = scenario.cluster.injector.operator, scenario.leader
    selector = scenario.slots[f"{leader}/conductor"].component.state_selector
    scenario.until(lambda: scenario.state.open_block is not None)
    followers = [f"{group}/conductor" for group in scenario.followers]
    propose = selector.raft.propose

    async def lose_quorum_and_propose(command, timeout_s):
        for name in followers if isinstance(command, Rewind) else ():
            scenario.clock.after(0.0, None, scenario.slots[name].kill)
        return await propose(command, timeout_s)

    selector.raft.propose = lose_quorum_and_propose
    scenario.call(leader, "conductor_rewind", quantity(target), None, "a test")
    scenario.wait(0.5)
    scenario.call(leader, "conductor_overrideLeader", True)
    scenario.until(lambda: selector.override_active and selector.replicated_state.head_number > target + 1)
    assert (selector.raft.replicated_state.rewind_count, selector.replicated_state.rewind_count) == (0, 1)
    head = selector.replicated_state.head
    scenario.act("start", *followers)
    scenario.until(lambda: selector.standalone is None and operator.leader() is not None)
    assert scenario.state.is_canonical(*head)
    return scenario.finish()


@pytest.mark.parametrize("rewindable", [False, True])
def test_override_carries_out_a_rewind_at_the_end_of_its_log(rewindable):
    assert override_with_a_rewind_that_no_quorum_has_seen(rewindable=rewindable) == set()


def test_override_leads_alone_again_if_the_quorum_is_lost_while_it_rejoins():
    scenario = Scenario()
    scenario.until_sealed(5)
    leader, followers = scenario.leader, [f"{group}/conductor" for group in scenario.followers]
    conductor = scenario.slots[f"{leader}/conductor"].component
    override, selector = conductor.control.core.override, conductor.state_selector
    scenario.act("kill", *followers)
    scenario.wait(0.5)
    scenario.call(leader, "conductor_overrideLeader", True)
    scenario.wait(3)
    network, groups = scenario.cluster.network, scenario.cluster.groups
    network.limit_rate(leader, groups, 2)  # otherwise the rejoin ends between two looks
    scenario.act("start", *followers)
    scenario.until(lambda: override.state is OverrideState.REJOINING)
    network.limit_rate(leader, groups, 10_000)
    scenario.act("kill", *followers)
    number = selector.standalone.state.head_number
    scenario.until(lambda: selector.override_active and selector.replicated_state.head_number > number)
    head = selector.replicated_state.head
    scenario.act("start", *followers)
    scenario.until(lambda: selector.standalone is None)
    assert selector.replicated_state.is_canonical(*head)
    assert scenario.finish() == set()


def test_leader_whose_client_is_slow_to_rewind_hands_over_to_a_group_that_is_ready():
    scenario = Scenario(upstream=UpstreamPrograms(client="op-reth", reset_s=1.0), upstream_boosts=("subblocks",))
    scenario.until(lambda: scenario.clock.now > 8 and scenario.state.head_number >= 4)
    leader = scenario.leader
    scenario.act("pause", f"{leader}/fallback-el")
    scenario.rewind(1)
    scenario.wait(1.4)
    scenario.act("wake", f"{leader}/fallback-el")
    scenario.wait(6)
    assert scenario.state.head_number > 1
    assert scenario.finish() == set()
