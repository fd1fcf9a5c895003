"""An acknowledged transaction survives a power loss, and a failing disk gives no acknowledgement."""

import asyncio
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import DEPRIORITIZE_S
from flashblocks.actors.outbox.service import NOT_TAKEN_OVER, SYNC_INTERVAL_S
from flashblocks.chaos.simulation.data_directory import DISK_OVERRIDES, DataDirectory
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.ingress.sync_gate import SYNC_S_MAX
from flashblocks.rpc_node.send_rules import NOT_STORED_S_MAX
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import MAYBE_SENT, NOT_STORED_MESSAGE, ForwardedTransaction
from tests.actors.ingress.ingress_harness import DELIVERY_S, IngressHarness, transfer
from tests.actors.ingress.simulated import SEND, accepted_by, announce_builder, client_of, spawn_ingress, url_of
from tests.actors.ingress.wallet import Wallet
from tests.support.stubs import raising
from tests.support.virtual_clock import World, now, on_virtual_clock

PROMPT_S = 0.05
STALL_S = 20.0
FAULTS = {"is_full": True, "fails_to_sync": True, "sync_s": STALL_S}
REPLACEMENT = transfer(0, maxFeePerGas=2 * 10**9, maxPriorityFeePerGas=2_000)


@pytest.fixture(autouse=True)
def simulated_disks(monkeypatch):
    for override in DISK_OVERRIDES:
        monkeypatch.setattr(*override)


def create_disk(world: World, path: Path) -> DataDirectory:
    disk = DataDirectory(path)
    world.cleanup.callback(disk.close)
    return disk


async def start(world: World, directory: Path, **settings) -> tuple[IngressHarness, DataDirectory]:
    disk = create_disk(world, directory / "data")
    return await IngressHarness.start(world, directory, disk=disk, **settings), disk


async def queued_after_power_loss(harness: IngressHarness, *, keeps_writes: bool = False) -> list[str]:
    harness.ingress.kill()
    harness.ingress.disk.lose_power(lambda: keeps_writes)
    for fault in FAULTS:
        setattr(harness.ingress.disk, fault, 0)
    await harness.restart()
    return await harness.call("admin_queuedTransactions")


@pytest.mark.parametrize("over_link", [False, True])
@on_virtual_clock
async def test_transaction_survives_a_power_loss_right_after_its_reply(world, tmp_path, over_link):
    harness, _ = await start(world, tmp_path)
    await asyncio.sleep(SYNC_INTERVAL_S / 5)
    await (harness.forward(0) if over_link else harness.call(SEND, transfer(0)))
    assert await queued_after_power_loss(harness) == [transfer(0)]


@on_virtual_clock
async def test_sends_share_a_sync_and_are_forwarded_meanwhile(world, tmp_path):
    harness, disk = await start(world, tmp_path)
    disk.sync_s = 0.5
    started_at = now()
    sends = []
    for nonce in range(4):
        sends.append(asyncio.create_task(harness.forward(nonce)))
        await asyncio.sleep(PROMPT_S)
    assert (harness.pooled()[0], any(send.done() for send in sends)) == ([0, 1, 2, 3], False)
    await sends[0]
    await asyncio.sleep(PROMPT_S)
    assert not sends[1].done(), "the first sync began before its transaction was written"
    assert await asyncio.gather(*sends) == 4 * [[""]]
    assert now() - started_at == pytest.approx(2 * disk.sync_s, abs=PROMPT_S)


@pytest.mark.parametrize("fault", FAULTS)
@on_virtual_clock
async def test_development_chain_does_not_wait_for_its_disk(world, tmp_path, fault):
    harness, disk = await start(world, tmp_path, rewindable=True)
    setattr(disk, fault, FAULTS[fault])
    async with asyncio.timeout(PROMPT_S):
        await harness.send(0)


@pytest.mark.parametrize("fault", FAULTS)
@on_virtual_clock
async def test_failing_disk_acknowledges_nothing_until_it_has_recovered(world, tmp_path, fault):
    harness, disk = await start(world, tmp_path)
    setattr(disk, fault, FAULTS[fault])
    async with asyncio.timeout(SYNC_S_MAX + 0.2):
        assert await harness.forward(0) == [NOT_STORED_MESSAGE]
    await asyncio.sleep(3 * SYNC_INTERVAL_S)  # attempts to repair the journal
    async with asyncio.timeout(PROMPT_S):
        assert await harness.forward(0, 1) == 2 * [NOT_STORED_MESSAGE]
        with pytest.raises(RpcRejected, match=MAYBE_SENT):
            await harness.send(2)
    assert harness.pooled()[0] == [0, 1, 2]
    assert harness.ingress.component.status()["health"] == "not ready"

    setattr(disk, fault, 0)
    await asyncio.sleep(STALL_S)
    assert await harness.forward(0, 3) == ["already known", ""]
    assert harness.ingress.component.status()["health"] == "ready"
    assert await queued_after_power_loss(harness) == list(map(transfer, range(4)))


@pytest.mark.parametrize("inclusion", ["preconfirm", "seal"])
@on_virtual_clock
async def test_included_transaction_does_not_wait_for_a_stalled_sync(world, tmp_path, inclusion):
    harness, disk = await start(world, tmp_path)
    disk.sync_s = STALL_S
    sends = asyncio.create_task(harness.forward(0, 0, 1))
    await asyncio.sleep(DELIVERY_S)
    await getattr(harness, inclusion)(0)
    assert await sends == ["", "already known", NOT_STORED_MESSAGE]


@on_virtual_clock
async def test_record_of_a_failed_sync_is_written_again_after_a_restart(world, tmp_path):
    harness, disk = await start(world, tmp_path)
    disk.fails_to_sync = True
    assert await harness.forward(0) == [NOT_STORED_MESSAGE]
    harness.ingress.kill()
    disk.fails_to_sync = False
    await harness.restart()
    assert await harness.forward(0) == ["already known"]
    assert await queued_after_power_loss(harness) == [transfer(0)]


@on_virtual_clock
async def test_replacement_that_is_not_stored_does_not_cost_the_original(world, tmp_path):
    harness, disk = await start(world, tmp_path)
    await harness.send(0)
    harness.pools[0].pause()
    harness.pools[1].pause()
    disk.is_full = True
    send = asyncio.create_task(harness.call(SEND, REPLACEMENT))
    await asyncio.sleep(DELIVERY_S)
    disk.is_full = False  # there is room for the record that the original is replaced
    harness.pools[0].wake()
    with pytest.raises(RpcRejected, match=MAYBE_SENT):
        await send
    assert await queued_after_power_loss(harness, keeps_writes=True) == [transfer(0)]


@on_virtual_clock
async def test_compaction_keeps_the_original_of_a_replacement_that_the_pools_then_reject(world, tmp_path):
    harness, _ = await start(world, tmp_path)
    await harness.send(0)
    for pool in harness.pools:
        pool.component.pool.add = raising(InvalidTransaction("insufficient funds"))
        pool.pause()
    send = asyncio.create_task(harness.call(SEND, REPLACEMENT))
    await asyncio.sleep(DELIVERY_S)
    await harness.rewind(0)
    for pool in harness.pools:
        pool.wake()
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await send
    await asyncio.sleep(DELIVERY_S)
    assert await queued_after_power_loss(harness) == [transfer(0)]


@on_virtual_clock
async def test_compaction_leaves_out_the_original_of_a_replacement_that_was_taken_over(world, tmp_path):
    harness, _ = await start(world, tmp_path)
    await harness.send(0)
    await harness.link.forward([ForwardedTransaction(0, to_bytes(REPLACEMENT), b"", is_accepted=True)])
    await harness.rewind(0)
    harness.blocks.append([data(keccak256(to_bytes(REPLACEMENT)))])
    await harness.seal()
    await asyncio.sleep(SYNC_INTERVAL_S)
    assert await queued_after_power_loss(harness) == []


@on_virtual_clock
async def test_hand_over_is_accepted_only_once_it_is_stored(world, tmp_path):
    harness, disk = await start(world, tmp_path)
    assert await harness.forward(0, is_accepted=True) == [""]
    assert await queued_after_power_loss(harness) == [transfer(0)]
    await harness.call("admin_dropTransaction", data(keccak256(to_bytes(transfer(0)))))
    assert await harness.forward(0, is_accepted=True) == [NOT_TAKEN_OVER.message]
    disk.is_full = True
    assert await harness.forward(1, is_accepted=True) == [NOT_STORED_MESSAGE]


@on_virtual_clock
async def test_compaction_during_a_sync_loses_nothing(world, tmp_path):
    harness, disk = await start(world, tmp_path)
    await harness.send(0)
    await harness.seal(0)
    disk.sync_s = 0.5
    send = asyncio.create_task(harness.forward(1))
    await asyncio.sleep(DELIVERY_S)
    await harness.rewind(0)
    assert await send == [""]
    assert sorted(await queued_after_power_loss(harness)) == sorted(map(transfer, (0, 1)))


class Edge(Wallet):
    """An rpc-node, and ingresses with a disk each."""

    @classmethod
    async def start(cls, world: World, directory: Path, ingresses: int) -> Edge:
        edge = cls(world, directory)
        disks = [create_disk(world, directory / f"ingress-{number}") for number in range(ingresses)]
        edge.ingresses = [
            await spawn_ingress(world, edge.pools, disk.path.name, disk, data_dir=str(disk.path)) for disk in disks
        ]
        await edge.add_node(*map(url_of, edge.ingresses))
        await announce_builder(edge.builder)
        return edge

    async def send(self, nonce: int) -> None:
        await client_of(self.world, self.nodes[0]).call(SEND, transfer(nonce))

    def held(self) -> list[int]:
        return [ingress.component.status()["held"] for ingress in self.ingresses]


@pytest.mark.parametrize("fault", FAULTS)
@on_virtual_clock
async def test_sends_go_to_another_ingress_and_return_once_the_disk_has_recovered(world, tmp_path, fault):
    edge = await Edge.start(world, tmp_path, 2)
    setattr(edge.ingresses[0].disk, fault, FAULTS[fault])
    async with asyncio.timeout(0.3):
        for nonce in range(3):
            await edge.send(nonce)
    assert edge.held() == [1, 3]
    await asyncio.sleep(SYNC_S_MAX + DEPRIORITIZE_S + 1)
    async with asyncio.timeout(PROMPT_S):
        await edge.send(3)
    assert edge.held() == [2, 4]
    setattr(edge.ingresses[0].disk, fault, 0)
    await asyncio.sleep(STALL_S)
    await edge.send(4)
    assert (edge.held(), accepted_by(edge.nodes[0])) == ([3, 4], 0)


@pytest.mark.parametrize("fault", FAULTS)
@on_virtual_clock
async def test_standby_does_not_replace_an_ingress_for_its_disk(world, tmp_path, fault):
    edge = await Edge.start(world, tmp_path, 1)
    setattr(edge.ingresses[0].disk, fault, FAULTS[fault])
    async with asyncio.timeout(NOT_STORED_S_MAX + 0.2):
        with pytest.raises(RpcRejected, match=NOT_STORED_MESSAGE):
            await edge.send(0)
    assert (len(edge.builder.component.pool), accepted_by(edge.nodes[0])) == (1, 0)


@on_virtual_clock
async def test_slow_disks_neither_fail_sends_nor_multiply_them(world, tmp_path):
    edge = await Edge.start(world, tmp_path, 2)
    for ingress in edge.ingresses:
        ingress.disk.sync_s = 0.9 * SYNC_S_MAX
    sends = []
    for nonce in range(40):
        sends.append(asyncio.create_task(edge.send(nonce)))
        await asyncio.sleep(0.1)
    await asyncio.gather(*sends)
    assert (edge.held()[0], accepted_by(edge.nodes[0])) == (40, 0)
    assert edge.held()[1] <= 4, "the budget of hedged sends"
