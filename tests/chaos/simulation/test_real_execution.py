"""The whole path with the production builders, fallback ELs, rpc-nodes and ingress, under random and chosen faults."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.ingress.journal import OutboxJournal
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.chaos.history import ObservedBlock, RewindAnnounced, TransactionAcknowledged
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import REAL, Selection, run_seed
from flashblocks.chaos.simulation.cluster import NO_RECOVERY, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.schedule import INGRESS, LEADER, FaultPlan
from flashblocks.chaos.simulation.wallets import NONCE_REUSED, VANISHED_TRANSACTION
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256

NEVER = 1 << 40
SHAPE = ClusterShape(3, 1, 250, -70, 1.0, 0)
LONG_SEEDS = 120
SEEDS_PER_TEST = 10


def cluster_with(*schedule, single_flashblock_from=NEVER):
    options = SimulationOptions(
        shape=SHAPE, schedule=schedule, fork_s=NEVER, single_flashblock_from=single_flashblock_from, real_execution=True
    )
    return SimulatedCluster(0, options)


def crash(at, name, lasts_s):
    return FaultPlan(at, faults.CRASH, name, "", lasts_s, 0.0)


def rules_of(run):
    return {violation.rule for violation in run.report.violations}


def failures(seeds):
    outcomes = [run_seed(seed, Selection(execution=REAL)) for seed in seeds]
    return {outcome.seed: outcome.crash or outcome.rules for outcome in outcomes if not outcome.passed}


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


@pytest.mark.long
@pytest.mark.parametrize("seed", [22, 39])
def test_restarted_proxy_survives_a_rewind_below_its_first_delivered_block(seed):
    kinds = (faults.REWIND, faults.CRASH, faults.HANG, faults.LOSE_JOURNAL, faults.PARTITION)
    assert Selection(kinds=kinds, execution=REAL).create_cluster(seed).run().report.violations == ()


@pytest.mark.long
def test_subscriber_that_missed_a_rewind_receives_the_rebuilt_block():
    kinds = (faults.REWIND, faults.CRASH, faults.HANG, faults.LOSE_JOURNAL, faults.PARTITION)
    assert Selection(kinds=kinds, execution=REAL).create_cluster(37).run().report.violations == ()


@pytest.mark.extended
def test_seed_replays_exactly_in_another_process_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    run = Selection(execution=REAL).create_cluster(1).run()
    assert run.report.violations == ()
    open_files = [descriptor.resolve() for descriptor in Path("/proc/self/fd").iterdir()]
    assert not [path for path in open_files if tmp_path in path.parents], "is a class missing from FILE_OWNERS?"
    assert not list(tmp_path.iterdir())
    code = (
        "import msgspec; from flashblocks.chaos.simulation.cli import Selection; "
        "run = Selection(execution='real').create_cluster(1).run(); "
        "print(msgspec.json.encode([run.events, run.history]).decode())"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, timeout=150)
    assert done.stdout.strip() == msgspec.json.encode([run.events, run.history])


def test_a_kill_keeps_what_was_written_and_nothing_that_cleanup_code_writes(tmp_path):
    disk = DataDirectory(tmp_path)
    journal = OutboxJournal(disk.path / "outbox")
    journal.add(1.0, b"before")
    with disk.killing(object()):
        journal.add(2.0, b"after")
    journal.close()
    reopened = OutboxJournal(disk.path / "outbox")
    assert [raw for _, raw in reopened.load()] == [b"before"]
    reopened.close()


@pytest.mark.long
def test_restarted_components_start_from_their_stored_chain():
    cluster = cluster_with(FaultPlan(3.5, faults.KILL_ALL, LEADER, "", 0.1, 0.0), crash(3.5, "rpc-1", 0.1))
    slots = cluster.network.slots
    cluster.clock.run(3.499)
    before = [slots[name].component.status()["number"] for name in ("sequencer-0/builder", "rpc-1")]
    cluster.clock.run(3.6)
    assert [slots[name].component.status()["number"] for name in ("sequencer-0/builder", "rpc-1")] == before == [3, 3]
    assert cluster.run().report.violations == ()


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, LONG_SEEDS, SEEDS_PER_TEST))
def test_guarantees_hold_under_random_schedules(first):
    assert not failures(range(first, first + SEEDS_PER_TEST))


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(10_000, 11_000, 100))
def test_a_thousand_schedules(first):
    assert not failures(range(first, first + 100))


@pytest.mark.long
@pytest.mark.parametrize("kind", faults.KINDS)
def test_survives_each_fault_kind(kind):
    assert Selection(kinds=(kind,), execution=REAL).create_cluster(0).run().report.violations == ()


def override_rpc_method(monkeypatch, name, wrap):
    """Give every rpc-node a defect: `wrap(method)` replaces its RPC method `name`."""
    start = RpcNode.start

    async def start_with_defect(node):
        node.server.methods[name] = wrap(node.server.methods[name])
        await start(node)

    monkeypatch.setattr(RpcNode, "start", start_with_defect)


@pytest.mark.long
def test_catches_a_pending_nonce_that_ignores_accepted_transactions(monkeypatch):
    override_rpc_method(monkeypatch, "eth_getTransactionCount", lambda read: lambda address, _: read(address, "latest"))
    assert rules_of(cluster_with().run()) == {NONCE_REUSED}


@pytest.mark.long
def test_catches_a_transaction_that_is_acknowledged_and_discarded(monkeypatch):
    async def discard(raw):
        return data(keccak256(to_bytes(raw)))

    override_rpc_method(monkeypatch, "eth_sendRawTransaction", lambda send: discard)
    assert VANISHED_TRANSACTION in rules_of(cluster_with().run())


@pytest.mark.long
def test_catches_an_rpc_node_that_does_not_return_to_the_head():
    cluster = cluster_with()
    cluster.clock.run(2.0)
    slot = cluster.network.slots["rpc-1"]
    slot.pause()
    slot.wake = lambda: None
    (violation,) = cluster.run().report.violations
    assert violation.rule == NO_RECOVERY and "rpc-1" in violation.text
