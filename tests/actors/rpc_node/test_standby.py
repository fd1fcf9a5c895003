"""The standby ingress of an rpc-node: it costs nothing while idle, and keeps what it has accepted."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.outbox.service import IDLE_S_MAX
from flashblocks.actors.rpc_node.pool_lookup import NONCE_UNKNOWN
from flashblocks.actors.rpc_node.settings import Settings
from flashblocks.chaos.simulation.data_directory import DISK_OVERRIDES, DataDirectory
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.ingress.outbox import Outbox
from flashblocks.rpc_node.nonce_rules import DOUBT_S_MAX
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.transactions import MAYBE_SENT
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import CONNECT_S, PORT, SEND, accepted_by, announce_builder, client_of
from tests.actors.ingress.wallet import Wallet
from tests.actors.rpc_node.dev.simulated_chain import SimulatedChain, run_on_dev_chain, signed
from tests.actors.rpc_node.following_node import start_node
from tests.support.virtual_clock import World, on_virtual_clock

ACCOUNT = data(TEST_ACCOUNTS[5].address)


def pooled(wallet: Wallet) -> list[int]:
    return [len(pool.component.pool) for pool in wallet.pools]


async def restart(*slots: ComponentSlot) -> None:
    for slot in slots:
        slot.kill()
    for slot in slots:
        slot.start()
    await asyncio.sleep(CONNECT_S)


@on_virtual_clock
async def test_standby_stays_asleep_beside_an_ingress(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_ingress_and_two_nodes()
    await wallet.send_in_turn(4)
    assert [pool.component.forwarding.links_accepted for pool in wallet.pools] == [1, 1, 1]
    assert list(map(accepted_by, wallet.nodes)) == [0, 0]


@on_virtual_clock
async def test_standby_runs_only_from_a_send_until_its_seal(world, tmp_path, monkeypatch) -> None:
    ticks = []
    tick = Outbox.tick
    monkeypatch.setattr(Outbox, "tick", lambda outbox, now: ticks.append(now) or tick(outbox, now))
    sequencer, _, client = await start_node(world, tmp_path)
    links = sequencer.el.client.forwarding._links
    for nonce in range(2):
        ticks.clear()
        await asyncio.sleep(1.0)
        assert not ticks and not links
        await client.call(SEND, data(sequencer.forge.transfer(0, nonce)))
        await asyncio.sleep(2 * IDLE_S_MAX)
        assert ticks and len(links) == 1
        sequencer.publish_flashblock()
        await sequencer.seal()
        sequencer.start_block()
        await asyncio.sleep(IDLE_S_MAX + 1.0)


@pytest.mark.parametrize("has_directory", [True, False])
@on_virtual_clock
async def test_journal_keeps_a_transaction_through_the_restart_of_everything(world, tmp_path, has_directory) -> None:
    wallet = Wallet(world, tmp_path)
    disk = DataDirectory(tmp_path / "node")
    world.cleanup.callback(disk.close)
    await wallet.add_node(disk=disk if has_directory else None)
    await wallet.send_in_turn(2)
    await restart(*wallet.nodes, *wallet.pools)
    kept = 2 if has_directory else 0
    assert (pooled(wallet), await wallet.pending_nonce(wallet.nodes[0])) == ([kept] * 3, kept)


@on_virtual_clock
async def test_standby_rejects_as_an_ingress_does(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_node()
    await wallet.send_in_turn(1)
    node = client_of(world, wallet.nodes[0])
    with pytest.raises(RpcRejected, match="replacement transaction underpriced"):
        await node.call(SEND, signed_transfer_hex(0, value=6))
    with pytest.raises(RpcRejected, match=r"insufficient funds.*overshot"):
        await node.call(SEND, signed_transfer_hex(1, value=10**30))


@on_virtual_clock
async def test_node_without_any_peer_returns_no_hash(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    wallet.pools = []
    await wallet.add_node()
    with pytest.raises(RpcRejected, match="cannot forward transactions"):
        await wallet.send_in_turn(1)


@on_virtual_clock
async def test_reply_waits_until_a_slow_builder_has_the_transaction(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_node()
    wallet.builder.pause()
    asyncio.get_running_loop().call_later(0.1, wallet.builder.wake)
    await client_of(world, wallet.nodes[0]).call(SEND, signed_transfer_hex(0))
    assert pooled(wallet) == [1, 1, 1]
    await announce_builder(wallet.builder)
    await client_of(world, wallet.nodes[0]).call(SEND, signed_transfer_hex(1))
    assert pooled(wallet) == [2, 2, 2]


@on_virtual_clock
async def test_reply_does_not_wait_for_a_pool_that_the_node_knows_to_be_silent(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_node()
    wallet.pools[2].pause()
    await wallet.pending_nonce(wallet.nodes[0])
    async with asyncio.timeout(0.05):
        await wallet.send_in_turn(1)


@on_virtual_clock
async def test_node_that_is_cut_off_returns_no_hash_until_a_pool_has_the_transaction(world, tmp_path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes()
    node = wallet.nodes[0]
    node.host = "far"
    await restart(node)
    for peer in (ingress, *wallet.pools):
        world.network.cut_path(node.host, f"{peer.name}:{PORT}")
    for _ in range(2):
        with pytest.raises(RpcRejected, match=f"^no ingress and no execution client responds; {MAYBE_SENT} "):
            await client_of(world, node).call(SEND, signed_transfer_hex(0))
    world.network.restore_all()
    await asyncio.sleep(5.0)
    assert (pooled(wallet), await wallet.pending_nonce(wallet.nodes[1])) == ([1, 1, 1], 1)


@on_virtual_clock
async def test_standby_keeps_what_the_ingress_has_not_stored(world, tmp_path, monkeypatch) -> None:
    for override in DISK_OVERRIDES:
        monkeypatch.setattr(*override)
    wallet = Wallet(world, tmp_path)
    disk = DataDirectory(tmp_path / "ingress")
    world.cleanup.callback(disk.close)
    ingress = await wallet.add_ingress_and_two_nodes(disk=disk, data_dir=str(disk.path))
    ingress.kill()
    await wallet.send_in_turn(1)
    ingress.start()
    disk.is_full = True
    await asyncio.sleep(2 * CONNECT_S)
    ingress.kill()
    await restart(*wallet.pools)
    assert pooled(wallet) == [1, 1, 1]


async def assert_never_mined(chain: SimulatedChain, waiting: str) -> None:
    """Fill the gap before a transaction with nonce 1, after the time for a resend."""
    await asyncio.sleep(6.0)
    await chain.call(SEND, signed(5, 0))
    await chain.call("evm_mine")
    assert await chain.call("eth_getTransactionReceipt", waiting) is None
    assert await chain.number("eth_getTransactionCount", ACCOUNT, "pending") == 1


async def send_without_the_ingress(chain: SimulatedChain, down_s: float) -> str:
    await asyncio.sleep(1.0)
    chain.kill(chain.cluster.network.slots[INGRESS], 0, down_s)
    await asyncio.sleep(0.1)
    return await chain.call(SEND, signed(5, 1))


@pytest.mark.extended
def test_node_without_a_stream_accepts_from_a_sender_that_was_just_funded() -> None:
    async def scenario(chain: SimulatedChain) -> None:
        chain.kill(chain.cluster.network.slots[INGRESS], 0, 100.0)
        await chain.nodes[1].call("anvil_setBalance", ACCOUNT, "0x0")
        slot = chain.cluster.network.slots[RPC_NODES[0]]
        await slot.process.spawn(slot.component.driver.set_urls([], slot.component.driver.peers.urls))
        await asyncio.sleep(4.0)
        with pytest.raises(RpcRejected, match="insufficient funds"):
            await chain.call(SEND, signed(5, 0))
        await chain.nodes[1].call("anvil_setBalance", ACCOUNT, hex(10**20))
        funded = await chain.call(SEND, signed(5, 0))
        await chain.nodes[1].call("evm_mine")
        assert await chain.nodes[1].call("eth_getTransactionReceipt", funded)

    run_on_dev_chain(scenario)


@pytest.mark.extended
def test_node_that_is_behind_does_not_count_mined_transactions(monkeypatch) -> None:
    of_standby = Settings.of_standby
    monkeypatch.setattr(Settings, "of_standby", lambda *args, **kw: replace(of_standby(*args, **kw), per_sender_max=4))

    async def scenario(chain: SimulatedChain) -> None:
        chain.kill(chain.cluster.network.slots[INGRESS], 0, 100.0)
        chain.component(RPC_NODES[0]).driver._enqueue = lambda decided: None  # the node stops following
        chain.cluster.check = lambda: None
        await asyncio.sleep(5.0)
        for nonce in range(8):
            await chain.call(SEND, signed(5, nonce))
            await asyncio.sleep(1.0)
        await chain.nodes[1].call("evm_mine")
        assert await chain.nodes[1].call("eth_getTransactionCount", ACCOUNT, "latest") == hex(8)
        assert len(chain.component(RPC_NODES[0])._standby.service.outbox.table) == 8  # a rewind may discard the blocks

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("node", [0, 1])
def test_drop_at_any_node_reaches_the_standby(node: int) -> None:
    async def scenario(chain: SimulatedChain) -> None:
        waiting = await send_without_the_ingress(chain, 1.0)
        await asyncio.sleep(2.0)
        assert await chain.nodes[node].call("anvil_dropTransaction", waiting) == waiting
        await assert_never_mined(chain, waiting)

    run_on_dev_chain(scenario)


@pytest.mark.extended
def test_drop_reaches_a_standby_whose_node_is_down() -> None:
    async def scenario(chain: SimulatedChain) -> None:
        waiting = await send_without_the_ingress(chain, 1.0)
        await asyncio.sleep(2.0)
        chain.kill(chain.cluster.network.slots[RPC_NODES[0]], 0, 3.0)
        await asyncio.sleep(0.1)
        await chain.nodes[1].call("anvil_dropTransaction", waiting)
        await assert_never_mined(chain, waiting)

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_down", [False, True])
def test_revert_at_another_node_empties_the_standby(is_down: bool) -> None:
    async def scenario(chain: SimulatedChain) -> None:
        snapshot = await chain.nodes[1].call("evm_snapshot")
        waiting = await send_without_the_ingress(chain, 100.0)
        if is_down:
            chain.kill(chain.cluster.network.slots[RPC_NODES[0]], 0, 3.0)
        assert await chain.nodes[1].call("evm_revert", snapshot)
        await assert_never_mined(chain, waiting)

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["kill", "pause", "restart", "kill after a failover"])
def test_nonce_is_unknown_and_not_too_low_while_both_copies_are_lost(fault: str) -> None:
    async def scenario(chain: SimulatedChain) -> None:
        await asyncio.sleep(DOUBT_S_MAX + 1.0)
        slots = chain.cluster.network.slots
        if fault == "kill after a failover":  # the former builder must not answer for the new one
            chain.kill(slots[f"{chain.leader}/conductor"], 0, 0.5)
            await asyncio.sleep(2.5)
        await chain.call(SEND, signed(5, 0))
        builder = slots[f"{chain.leader}/builder"]
        for slot in (builder, slots[INGRESS], slots[RPC_NODES[0]]):
            if fault == "pause":
                slot.pause()
            else:
                chain.kill(slot, 0, 0.2 if fault == "restart" and slot is builder else 100.0)
        lost_at = chain.now
        await asyncio.sleep(1.0)
        while chain.now < lost_at + DOUBT_S_MAX - 0.5:
            with pytest.raises(RpcRejected, match=NONCE_UNKNOWN):
                await chain.nodes[1].call("eth_getTransactionCount", ACCOUNT, "pending")
            await asyncio.sleep(0.5)
        await asyncio.sleep(lost_at + DOUBT_S_MAX + 2.0 - chain.now)
        async with asyncio.timeout(0.5):
            await chain.nodes[1].call("eth_getTransactionCount", ACCOUNT, "pending")

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
def test_nonce_counts_a_send_to_the_port_of_a_builder_that_then_hangs() -> None:
    async def scenario(chain: SimulatedChain) -> None:
        await asyncio.sleep(3.0)
        builder = chain.cluster.network.slots[f"{chain.leader}/builder"]
        await builder.process.spawn(builder.component.client.rpc_server.call(SEND, [signed(5, 0)]))
        await asyncio.sleep(0.005)
        builder.pause()
        async with asyncio.timeout(0.5):
            assert await chain.number("eth_getTransactionCount", ACCOUNT, "pending") == 1

    run_on_dev_chain(scenario, groups=3)
