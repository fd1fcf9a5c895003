"""Test that every ingress, execution client and rpc-node applies a revert, and that the call waits for them."""

import asyncio

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.replicated_state.commands import ChainRewound
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.payload_id import ERAS
from tests.actors.rpc_node.dev.simulated_chain import run_on_dev_chain, signed
from tests.chaos.simulation.scenario import require

LAG_S = 0.3


@pytest.mark.extended
@pytest.mark.parametrize("lagging", ["ingress", "follower"])
def test_revert_waits_for_lagging_ingresses_and_clients(lagging):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("evm_mine")
        snapshot = await chain.call("evm_snapshot")
        number = (await chain.block_of(await chain.transfer()))["number"]
        await chain.assert_groups_agree()
        follower = next(group for group in chain.cluster.groups if group != chain.leader)
        ingress = next(slot.component for name, slot in chain.cluster.network.slots.items() if "ingress" in name)
        client = chain.component(f"{follower}/fallback-el").client.live.chain
        reverted = client.canonical_hash(number)
        if lagging == "follower":
            slot = chain.cluster.network.slots[f"{follower}/rollup-boost"]
            slot.pause()
            chain.cluster.clock.after(LAG_S, None, slot.wake)
        else:
            tracker = ingress._chain
            handle = tracker._on_rewind_frame
            tracker._on_rewind_frame = lambda frame: asyncio.get_running_loop().call_later(LAG_S, handle, frame)

        began = chain.now
        assert await chain.call("evm_revert", snapshot)
        assert chain.now - began >= LAG_S
        assert client.canonical_hash(number) != reverted
        assert ingress.status()["rewound"] == (await chain.call("flashblocks_status"))["epoch"]

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
@pytest.mark.parametrize("lagging", ["builder", "fallback-el"])
def test_revert_with_one_group_waits_for_its_clients(lagging):
    async def scenario(chain):
        await chain.call("anvil_mine", "0x2")
        snapshot = await chain.call("evm_snapshot")
        number = (await chain.block_of(await chain.transfer()))["number"]
        await asyncio.sleep(0.05)
        slot = chain.cluster.network.slots[f"{chain.leader}/{lagging}"]
        client = slot.component.client.live.chain
        reverted = client.by_number(number).hash
        conductor = chain.component(f"{chain.leader}/conductor")

        def lag(change, _replayed):
            if isinstance(change, ChainRewound):
                slot.pause()
                chain.cluster.clock.after(LAG_S, None, slot.wake)

        conductor.raft.observe(lag, lambda leading, term: None)
        began = chain.now
        assert await chain.call("evm_revert", snapshot)
        assert chain.now - began >= LAG_S
        assert client.canonical_hash(number) != reverted

    run_on_dev_chain(scenario, groups=1)


@pytest.mark.extended
@pytest.mark.parametrize("receiver", ["conductor", "rollup-boost"])
def test_stream_goes_on_after_a_revert_that_overtakes_a_flashblock(receiver):
    async def scenario(chain):
        await chain.call("evm_mine")
        snapshot = await chain.call("evm_snapshot")
        for link in chain.cluster.network.connections:
            if {link.client.name, link.server.name} == {f"{chain.leader}/conductor", f"{chain.leader}/rollup-boost"}:
                link._due[link.client.name.endswith(receiver)] = chain.now + LAG_S
        await chain.call("eth_sendRawTransaction", signed(5, 0))
        await asyncio.sleep(LAG_S / 3)
        assert await chain.call("evm_revert", snapshot)
        await asyncio.sleep(LAG_S)
        began = chain.now
        assert len((await chain.block_of(await chain.transfer()))["transactions"]) == 2
        assert chain.now - began < 0.1

    run_on_dev_chain(scenario, groups=1)


@pytest.mark.parametrize("is_reply_late", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_revert_frees_the_nonces_that_another_rpc_node_has_accepted(is_reply_late):
    async def scenario(chain):
        other = chain.nodes[1]
        if is_reply_late:
            forwarder = chain.component("rpc-1")._sender._forwarder
            forward = forwarder.forward

            async def reply_after_the_revert(*arguments):
                await forward(*arguments)
                await asyncio.sleep(2 * LAG_S)

            forwarder.forward = reply_after_the_revert
        snapshot = await chain.call("evm_snapshot")
        sent = asyncio.ensure_future(other.call("eth_sendRawTransaction", signed(5, 0)))
        await asyncio.sleep(LAG_S)
        assert await chain.call("evm_revert", snapshot)
        assert sent.done() != is_reply_late
        tx_hash = await sent
        await asyncio.sleep(LAG_S)
        assert await other.call("eth_getTransactionCount", data(TEST_ACCOUNTS[5].address), "pending") == "0x0"
        assert await other.call("eth_getTransactionByHash", tx_hash) is None

    run_on_dev_chain(scenario, groups=1)


@pytest.mark.extended
@pytest.mark.parametrize(("lagging", "reverts"), [("pool", 1), ("pool", ERAS // 2 + 1), ("ingress", 1)])
def test_snapshot_omits_the_queue_of_a_component_that_has_missed_a_revert(lagging, reverts):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("anvil_reset")  # leaves era 0, which is earlier than any other
        snapshot = await chain.call("evm_snapshot")
        follower = next(group for group in chain.cluster.groups if group != chain.leader)
        live = chain.component(f"{follower}/builder").client.live
        ingress = chain.component("ingress-0")
        raw = signed(5, 0)
        await live.submit(to_bytes(raw))
        dropped = await chain.call("eth_sendRawTransaction", raw)
        # A revert first clears the queues, except for the preconfirmed transactions.
        while not any(  # noqa: ASYNC110 – no event
            tx.raw == to_bytes(raw) for block in live.open_blocks() for tx in block.transactions()
        ):
            await asyncio.sleep(0.001)
        missed = []
        if lagging == "pool":
            chain.cluster.network.slots[f"{follower}/rollup-boost"].pause()
        else:
            ingress._chain._on_rewind_frame = missed.append
            ingress._chain._on_head = lambda head: None
        for _ in range(reverts):
            assert await chain.call("evm_revert", snapshot)
            snapshot = await chain.call("evm_snapshot")
            await chain.call("evm_mine")
        find = live.pool.get if lagging == "pool" else ingress.service.get_queued
        require(find(to_bytes(dropped)), "the component still has the dropped transaction")
        listed = await chain.call("txpool_status")
        if missed:
            del ingress._chain._on_rewind_frame, ingress._chain._on_head
            ingress._chain._on_rewind_frame(missed[0])

        assert await chain.call("evm_revert", snapshot)
        await chain.call("evm_mine")
        assert await chain.call("eth_getTransactionReceipt", dropped) is None
        assert listed == {"pending": "0x0", "queued": "0x0"}

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
def test_snapshot_omits_a_restarted_pool_that_has_missed_a_revert_without_an_ingress():
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        slots = chain.cluster.network.slots
        follower = next(group for group in chain.cluster.groups if group != chain.leader)
        snapshot = await chain.call("evm_snapshot")
        slots[f"{follower}/rollup-boost"].pause()
        chain.kill(slots["ingress-0"], 0, 100)
        chain.kill(slots[f"{follower}/builder"], 0, 0.1)
        await asyncio.sleep(0.5)
        dropped = await chain.call("eth_sendRawTransaction", signed(5, 0))
        await chain.call("evm_mine")
        assert chain.component(f"{follower}/builder").client.live.pool.get(to_bytes(dropped))
        for _ in range(2):
            assert await chain.call("evm_revert", snapshot)
            snapshot = await chain.call("evm_snapshot")
            await chain.call("evm_mine")
        assert await chain.call("eth_getTransactionReceipt", dropped) is None

    run_on_dev_chain(scenario, groups=3)
