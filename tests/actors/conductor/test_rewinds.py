"""A rewind is committed only if a quorum can follow it, and then every node does. The limits are scaled down."""

import asyncio
from functools import partial

import msgspec
import pytest

from flashblocks.actors.conductor import rewind_check
from flashblocks.actors.execution.sync import state_sync
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import OLDEST_STATE_METHOD
from flashblocks.chaos.simulation.execution import ExecutionLayer
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints, persistence, pruning, sync_pivot
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.op_node import safety_labels
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.rpc_node.dev.simulated_chain import run_on_dev_chain, signed

REACH_BLOCKS = 4
BLOCKS = 30
ACCOUNT = -1  # not one of the simulator's wallets
run = partial(run_on_dev_chain, subsecond=True, rewindable=False)
extended = pytest.mark.extended


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", REACH_BLOCKS)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 2 * REACH_BLOCKS)
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", REACH_BLOCKS + 1)
    monkeypatch.setattr(persistence, "PRUNE_EVERY_BLOCKS_MIN", 3)
    monkeypatch.setattr(pruning, "SEGMENT_SIZE_BYTES_MIN", 2_000)
    monkeypatch.setattr(state_sync, "PIVOT_DEPTH_BLOCKS_MIN", REACH_BLOCKS)
    monkeypatch.setattr(sync_pivot, "PIVOT_DEPTH_BLOCKS_MIN", REACH_BLOCKS)
    monkeypatch.setattr(safety_labels, "SAFE_DEPTH_L1_BLOCKS", safety_labels.FINALIZED_DEPTH_L1_BLOCKS)


def prune(monkeypatch, *prefixes):
    """Make these clients prune without waiting for finality, so that they lack states as after a state sync."""
    add = ExecutionLayer._add

    def add_pruned(self, name, host, component_class, settings, skew):
        if name.startswith(prefixes):
            dev = {"rewindable": False} if hasattr(settings, "rewindable") else {}
            settings = msgspec.structs.replace(settings, keep_blocks=2, **dev)
        add(self, name, host, component_class, settings, skew)

    monkeypatch.setattr(ExecutionLayer, "_add", add_pruned)
    monkeypatch.setattr(ChainPersistence, "_finalized_number", lambda self, chain: chain.head.number)


def state_of(chain):
    return chain.component(f"{chain.leader}/conductor").raft.replicated_state


async def grow_to(chain, number):
    while chain.leader is None or state_of(chain).head_number < number:  # noqa: ASYNC110  virtual time
        await asyncio.sleep(0.05)


async def on_leader(chain, method, *params):
    slot = chain.cluster.network.slots[f"{chain.leader}/conductor"]

    async def call():
        try:
            owner = slot.component._rewind_check if method == "may_follow_reorg" else slot.component.rewinds
            return await getattr(owner, method)(*params)
        except RpcError as error:
            return error

    task = slot.process.spawn(call())
    while not task.done():  # noqa: ASYNC110  awaiting the task would continue in the conductor's process
        await asyncio.sleep(0.001)
    if isinstance(task.result(), RpcError):
        raise task.result()
    return task.result()


async def rewind(chain, number):
    return await on_leader(chain, "rewind", hex(number), None, "a test")


async def refusal(chain, number):
    """Assert that the rewind and its preview are refused and change nothing. Return the oldest possible block."""
    before = state_of(chain).rewind_count
    for call in (partial(on_leader, chain, "check_rewind", hex(number), None), partial(rewind, chain, number)):
        with pytest.raises(RpcError, match=rf"cannot rewind to block {number}: .* oldest possible block is") as refused:
            await call()
    assert state_of(chain).rewind_count == before
    return int(refused.value.message.split()[-1])


async def assert_all_follow(chain):
    """Wait until every client and rpc-node has a block that is sealed from now on."""
    number = state_of(chain).head_number + 2
    await grow_to(chain, number)
    expected = state_of(chain).hash_at(number)
    chains = chain.cluster.execution.chains
    while any(each.canonical_hash(number) != expected for each in chains().values()):  # noqa: ASYNC110
        await asyncio.sleep(0.2)


def restart_for_repair(chain, monkeypatch):
    """Restart a component that exits to repair its store, as Ray does. Return the list of their names."""
    restarted = []
    request = ChainPersistence.request_repair

    def request_repair(self, reason):
        restarted.append(next(name for name in chain.cluster.network.slots if f"/{name}/" in str(self.store.directory)))
        slot = chain.cluster.network.slots[restarted[-1]]
        chain.cluster.clock.after(0, None, lambda: slot.kill() or slot.start())
        request(self, reason)
        return asyncio.CancelledError()  # the simulator treats any other exit as a bug

    monkeypatch.setattr(ChainPersistence, "request_repair", request_repair)
    return restarted


def remove_method(chain, component, method):
    for group in chain.cluster.groups:
        found = chain.component(f"{group}/{component}")
        del (found.server if component == "conductor" else found.client.engine_server).methods[method]


@pytest.mark.extended
def test_unpruned_chain_rewinds_beyond_the_states_in_memory_and_survives_a_restart():
    async def scenario(chain):
        await chain.call("eth_sendRawTransaction", signed(ACCOUNT, 0))
        await grow_to(chain, 5 * REACH_BLOCKS)
        await rewind(chain, 1)
        await assert_all_follow(chain)
        chain.kill_leader(0.0, 0.1)
        await asyncio.sleep(1)
        await grow_to(chain, 1)
        await assert_all_follow(chain)

    run(scenario, groups=1)


@pytest.mark.extended
@pytest.mark.parametrize("groups", [1, pytest.param(3, marks=extended)])
def test_pruned_chain_refuses_what_it_cannot_do_also_in_a_second_rewind(monkeypatch, groups):
    prune(monkeypatch, "sequencer-0", "sequencer-1")

    async def scenario(chain):
        await grow_to(chain, BLOCKS)
        oldest = await refusal(chain, 3)
        assert 3 < oldest < BLOCKS - REACH_BLOCKS
        await rewind(chain, oldest)
        assert await refusal(chain, oldest - 1) == oldest
        await assert_all_follow(chain)

    run(scenario, groups=groups)


@extended
@pytest.mark.parametrize("transactions", [0, 1])  # without one, the same blocks are built again
@pytest.mark.parametrize("minority", ["sequencer-0", "sequencer-2", "sequencer-1/builder", "rpc-1"])
def test_minority_without_the_state_recovers_from_its_peers(monkeypatch, minority, transactions):
    prune(monkeypatch, minority)

    async def scenario(chain):
        restarted = restart_for_repair(chain, monkeypatch)
        await grow_to(chain, 8)
        for nonce in range(transactions):
            await chain.call("eth_sendRawTransaction", signed(ACCOUNT, nonce))
        await grow_to(chain, BLOCKS)
        await rewind(chain, 3)
        await grow_to(chain, BLOCKS)
        await assert_all_follow(chain)
        assert len(restarted) == len(set(restarted)) and all(name.startswith(minority) for name in restarted)

    run(scenario, groups=3)


def test_client_without_the_method_is_probed_with_standard_ones():
    async def scenario(chain):
        await grow_to(chain, 3 * REACH_BLOCKS)
        remove_method(chain, "fallback-el", OLDEST_STATE_METHOD)
        oldest = await refusal(chain, 1)
        assert abs(oldest - (state_of(chain).head_number - REACH_BLOCKS)) <= 1
        await rewind(chain, oldest + 2)
        await assert_all_follow(chain)

    run(scenario, groups=1)


def test_silent_minority_does_not_delay_a_rewind_and_a_silent_majority_prevents_it():
    async def scenario(chain):
        await grow_to(chain, 8)
        slots = chain.cluster.network.slots
        first, second = (slots[f"{group}/fallback-el"] for group in chain.cluster.groups if group != chain.leader)
        first.pause()
        began = chain.now
        await rewind(chain, 6)
        assert chain.now - began < rewind_check.CLIENT_S_MAX / 2
        second.kill()
        with pytest.raises(RpcError, match=r"only 1 of 3 execution clients .* try again"):
            await rewind(chain, 2)
        assert state_of(chain).rewind_count == 1

    run(scenario, groups=3)


def test_reorg_is_followed_only_as_far_as_the_clients_can(monkeypatch):
    prune(monkeypatch, "sequencer-0")

    async def scenario(chain):
        await grow_to(chain, BLOCKS)
        state = state_of(chain)
        assert await on_leader(chain, "may_follow_reorg", BLOCKS - 1, state.hash_at(BLOCKS - 1))
        assert not await on_leader(chain, "may_follow_reorg", 3, state.hash_at(3))

        async def derived(*_):
            return {"hash": data(bytes(32)), "parentHash": data(state.hash_at(3))}

        chain.component("sequencer-0/fallback-el").client.engine_server.methods["eth_getBlockByNumber"] = derived
        assert await on_leader(chain, "may_follow_reorg", 3, state.hash_at(3))

    run(scenario, groups=1)


@pytest.mark.extended
def test_refused_reset_is_reported_at_once_and_keeps_the_queues(monkeypatch):
    prune(monkeypatch, "sequencer-0")

    async def scenario(chain):
        await grow_to(chain, BLOCKS)
        queued = await chain.call("eth_sendRawTransaction", signed(ACCOUNT, 1))  # behind a nonce gap
        began = chain.now
        with pytest.raises(RpcRejected, match=r"cannot rewind to block 0: .* oldest possible block is \d+"):
            await chain.call("anvil_reset")
        assert chain.now - began < 1
        assert state_of(chain).rewind_count == 0
        await chain.call("eth_sendRawTransaction", signed(ACCOUNT, 0))
        await assert_all_follow(chain)
        assert (await chain.call("eth_getTransactionReceipt", queued))["status"] == "0x1"

    run(scenario, groups=1, rewindable=True)
