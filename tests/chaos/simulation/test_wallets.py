"""What the wallets see under chosen faults, and that their rules catch a defective rpc-node."""

import math
from contextlib import closing
from functools import partial

import pytest

from flashblocks.actors.outbox.service import OutboxService
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.chaos.history import ObservedBlock, RewindAnnounced, TransactionAcknowledged
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import Selection
from flashblocks.chaos.simulation.cluster import NO_RECOVERY, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.commit_log import Commit
from flashblocks.chaos.simulation.execution import CLIENTS
from flashblocks.chaos.simulation.schedule import INGRESS, LEADER, RPC_NODES, FaultPlan
from flashblocks.chaos.simulation.wallets import (
    DROPPED_TRANSACTION_MINED,
    NONCE_REUSED,
    NONCE_SKIPPED,
    VANISHED_TRANSACTION,
)
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.keccak import keccak256
from tests.chaos.simulation.scenario import Scenario, require

pytestmark = pytest.mark.extended

NEVER = 1 << 40
SHAPE = ClusterShape(3, 1, 250, -70, 1.0, 0)


def cluster_with(*schedule, single_flashblock_from=NEVER, rewindable=False):
    options = SimulationOptions(
        shape=SHAPE,
        schedule=schedule,
        fork_s=NEVER,
        single_flashblock_from=single_flashblock_from,
        rewindable=rewindable,
    )
    return SimulatedCluster(0, options)


def crash(at, name, lasts_s):
    return FaultPlan(at, faults.CRASH, name, "", lasts_s, 0.0)


def rules_of(run):
    return {violation.rule for violation in run.report.violations}


def test_restarted_rpc_node_follows_the_chain_after_a_rewind():
    rewind = FaultPlan(2.3, faults.REWIND, LEADER, "", 0.1, 0.0)
    run = cluster_with(rewind, crash(3.0, "rpc-0", 1.0), single_flashblock_from=0).run()
    assert any(isinstance(event, RewindAnnounced) for event in run.history)
    assert run.report.violations == ()


def test_no_nonce_is_offered_twice_while_the_ingress_restarts():
    run = cluster_with(crash(1.7, INGRESS, 1.5)).run()
    assert run.report.violations == ()
    accepted = [event for event in run.history if isinstance(event, TransactionAcknowledged)]
    assert sum(1.7 < event.at < 3.2 for event in accepted) > 5, "wallets keep sending without the ingress"
    sealed = {each for event in run.history if isinstance(event, ObservedBlock) for each in event.transactions}
    assert {event.transaction for event in accepted} <= sealed


@pytest.mark.release
def test_restarted_components_start_from_their_stored_chain():
    cluster = cluster_with(FaultPlan(3.5, faults.KILL_ALL, LEADER, "", 0.1, 0.0), crash(3.5, "rpc-1", 0.1))
    slots = cluster.network.slots
    cluster.clock.run(3.499)
    before = [slots[name].component.status()["number"] for name in ("sequencer-0/builder", "rpc-1")]
    cluster.clock.run(3.6)
    assert [slots[name].component.status()["number"] for name in ("sequencer-0/builder", "rpc-1")] == before == [3, 3]
    assert cluster.run().report.violations == ()


def override_rpc_method(monkeypatch, name, wrap):
    """Give every rpc-node a defect: `wrap(method)` replaces its RPC method `name`."""
    start = RpcNode.start

    async def start_with_defect(node):
        node.server.methods[name] = wrap(node.server.methods[name])
        await start(node)

    monkeypatch.setattr(RpcNode, "start", start_with_defect)


@pytest.mark.release
def test_catches_a_pending_nonce_that_ignores_accepted_transactions(monkeypatch):
    override_rpc_method(monkeypatch, "eth_getTransactionCount", lambda read: lambda address, _: read(address, "latest"))
    assert rules_of(cluster_with().run()) == {NONCE_REUSED}


@pytest.mark.release
def test_catches_a_pending_nonce_that_counts_transactions_dropped_by_a_rewind(monkeypatch):
    def violated_rules():  # the defect shows only if a transaction is waiting at the moment of the rewind
        rewinds = (FaultPlan(at, faults.REWIND, LEADER, "", 0.1, 0.0) for at in (2.3, 2.5, 2.7, 2.9, 3.1))
        return {rule for rewind in rewinds for rule in rules_of(cluster_with(rewind, rewindable=True).run())}

    assert violated_rules() == set()
    monkeypatch.setattr(SentTransactions, "clear", lambda sent: None)
    assert NONCE_SKIPPED in violated_rules()


@pytest.mark.release
def test_catches_a_transaction_that_is_acknowledged_and_discarded(monkeypatch):
    async def discard(raw):
        return data(keccak256(to_bytes(raw)))

    override_rpc_method(monkeypatch, "eth_sendRawTransaction", lambda send: discard)
    assert VANISHED_TRANSACTION in rules_of(cluster_with().run())


@pytest.mark.release
def test_only_a_discarded_transaction_has_vanished_while_an_rpc_node_is_ahead_of_every_client(monkeypatch):
    discarded = []

    def discard_the_first(send):
        async def call(raw):
            if discarded:
                return await send(raw)
            discarded.append(data(keccak256(to_bytes(raw))))
            return discarded[0]

        return call

    override_rpc_method(monkeypatch, "eth_sendRawTransaction", discard_the_first)
    with Scenario(single_flashblock_from=0) as s:
        execution = s.cluster.execution
        s.network.slots[CLIENTS].component.sending = False
        s.wait(1.0)

        def is_ahead():
            heads = {name: chain.head.number for name, chain in execution.chains().items()}
            return heads[RPC_NODES[0]] > max(number for name, number in heads.items() if name not in RPC_NODES)

        for group in s.groups:  # the clients store a block only when op-node names it
            s.act("pause", group, component="op-node")
        require(s.until(is_ahead, 1.0), "the rpc-node has sealed a block first")
        vanished = [each.text.split()[0] for each in execution.violations() if each.rule == VANISHED_TRANSACTION]
        assert vanished == discarded
        observed = [each.number for each in execution.observe_blocks() if each.source == RPC_NODES[0]]
        assert observed == list(range(1, execution.chains()[RPC_NODES[0]].head.number + 1))


@pytest.mark.release
def test_catches_an_rpc_node_that_does_not_return_to_the_head():
    cluster = cluster_with()
    cluster.clock.run(2.0)
    slot = cluster.network.slots["rpc-1"]
    slot.pause()
    slot.wake = lambda: None
    (violation,) = cluster.run().report.violations
    assert violation.rule == NO_RECOVERY and "rpc-1" in violation.text


def test_revert_may_queue_again_only_what_was_waiting_at_its_snapshot():
    with closing(cluster_with(rewindable=True)) as cluster:
        cluster.clock.run(8.0)
        wallets = cluster.execution._wallets
        log = cluster.execution.commit_log
        assert len(log.rewinds) == 2 and not list(wallets._dropped_transactions_mined())
        sealed_early = next(iter(wallets._sent))
        log._commits[0, 0, 0] = Commit(cluster.clock.now, log.rewinds[-1].epoch, 9, (sealed_early,))
        assert [each.rule for each in wallets._dropped_transactions_mined()] == [DROPPED_TRANSACTION_MINED]


def test_pool_that_learns_of_a_rewind_late_keeps_what_was_sent_after_it():
    with closing(cluster_with(rewindable=True)) as cluster, cluster.clock.as_running_loop():
        cluster.clock.run(0.8)
        live = cluster.network.slots["sequencer-1/fallback-el"].component.client.live
        era = live.era
        for account, sent_in in zip(TEST_ACCOUNTS[5:7], (era, era + 1), strict=True):
            raw = sign_transaction(account.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=0, to=account.address)
            assert live.accepts_era(keccak256(raw), sent_in)
            live.pool.add(decode_for_pool(raw, len(raw)), 0.0)
        live.enter_era(era + 1)
        assert [tx.hash for tx in live.pending_transactions()] == [keccak256(raw)]


def test_nonce_query_need_not_count_a_transaction_that_reaches_a_pool_only_after_it_began():
    with Scenario() as s:
        wallets, ingress, leader = s.cluster.execution._wallets, s.network.slots[INGRESS], s.leader

        def pools_with(sent):
            clients = [(group, each) for group in s.groups for each in ("builder", "fallback-el")]
            return [each for each in clients if to_bytes(sent.hash) in s.slot(*each).component.client.live.pool]

        def find_only_at_the_builder():
            accepted = (each for each in wallets._sent.values() if s.clock.now - 0.01 < each.accepted_at < math.inf)
            return [each for each in accepted if pools_with(each) == [(leader, "builder")]]

        require(only_copies := s.until(find_only_at_the_builder, 3.0), "no standby pool has an accepted transaction")
        s.act("kill", leader, component="builder")
        s.act("start", leader, component="builder")
        s.act("pause", s.followers[0], component="fallback-el")  # each query waits a second for it
        s.act("kill", *s.groups)  # the pools keep what they get
        with s.clock.as_running_loop():
            ingress.kill()
            s.wait(2.0)
            ingress.start()
        s.wait(1.5)
        require(pools_with(only_copies[0]), "the ingress has forwarded it again")
        assert NONCE_REUSED not in s.finish()


@pytest.mark.parametrize("loses_power", [False, True])
def test_catches_the_nonce_of_a_pooled_transaction_although_the_ingress_and_a_builder_have_failed(loses_power):
    async def one_too_low(read, *params):
        return quantity(to_int(await read(*params)) - 1)

    with Scenario() as s:
        wallets, follower = s.cluster.execution._wallets, s.followers[0]
        s.act("kill", *s.groups)  # the pools keep what they get
        s.wait(1.0)
        for node in RPC_NODES:
            methods = s.network.slots[node].component.server.methods
            methods["eth_getTransactionCount"] = partial(one_too_low, methods["eth_getTransactionCount"])
        s.wait(0.5)  # for the sends that are under way
        wallets._reuses.clear()
        s.act("kill", follower, component="builder")
        with s.clock.as_running_loop():
            s.network.slots[INGRESS].kill()
            if loses_power:
                s.network.slots[INGRESS].disk.lose_power(lambda: False)
                s.network.slots[INGRESS].start()
        s.wait(1.0)
        assert NONCE_REUSED in {each.rule for each in wallets.violations(())}


@pytest.mark.parametrize("waits_for_sync", [True, False])
def test_accepted_transaction_survives_the_power_loss_of_all_hosts(monkeypatch, waits_for_sync):
    if not waits_for_sync:
        monkeypatch.setattr(OutboxService, "_require_sync", lambda ingress, tx_hash: None)
    with Scenario() as s:
        wallets, ingress = s.cluster.execution._wallets, s.network.slots[INGRESS]

        def find_waiting():
            accepted = (each for each in wallets._sent.values() if s.clock.now - 0.01 < each.accepted_at < math.inf)
            return [each for each in accepted if ingress.component._outbox.table.get_unincluded(to_bytes(each.hash))]

        require(s.until(find_waiting, 3.0), "a transaction is accepted, and not yet preconfirmed")
        slots = [slot for slot in s.network.slots.values() if slot.name != CLIENTS]
        with s.clock.as_running_loop():
            for slot in slots:
                slot.kill()
            for slot in slots:
                if slot.disk is not None:
                    slot.disk.lose_power(lambda: False)
                slot.start()
        s.wait(3.0)
        broken = s.finish().keys() & {NONCE_REUSED, VANISHED_TRANSACTION}
        assert broken == (set() if waits_for_sync else {NONCE_REUSED, VANISHED_TRANSACTION})


@pytest.mark.parametrize("kind", [faults.FULL_DISK, faults.FAILED_SYNC])
def test_sends_return_with_their_flashblock_while_the_disk_of_the_only_ingress_fails(kind):
    with Scenario() as s:
        s.inject(kind, INGRESS)
        since = s.clock.now
        s.wait(3.0)
        accepted = [each for each in s.cluster.history if isinstance(each, TransactionAcknowledged) and each.at > since]
        assert len(accepted) >= 10
        assert s.finish() == {}


@pytest.mark.extended
def test_rewind_that_the_quorum_commits_again_drops_no_transaction():
    cluster = Selection().create_cluster(14700000954)
    assert not cluster.run().report.violations
    log = cluster.execution.commit_log
    first, again = log.rewinds[-2:]
    assert first.number == again.number
    assert log.last_rewind_at(again.epoch) == first.at < again.at
