"""An accepted transaction survives crashes, power losses, rewinds and reorgs, and a reverted one does not return."""

import asyncio
import os
from contextlib import closing

import pytest
from msgspec.structs import replace

from flashblocks.actors.ingress.chain_tracker import BLOCK_POLL_S
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.outbox import journal
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from flashblocks.actors.outbox.service import SYNC_INTERVAL_S
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.ingress.outbox import RESEND_AFTER_S
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.lineage import HEAD_SILENCE_S, Lineage
from flashblocks.wire.transactions import EARLIER_ERA_MESSAGE, NOT_STORED_MESSAGE
from tests.actors.ingress.ingress_harness import DELIVERY_S, IngressHarness, hash_of, transfer
from tests.actors.ingress.simulated import CONNECT_S, announce_builder, client_of, spawn_ingress, spawn_pools, url_of
from tests.support.power_loss import power_loss_at_exit
from tests.support.stubs import raising
from tests.support.virtual_clock import on_virtual_clock


@pytest.mark.parametrize("a_sync_fails", [False, True])
@on_virtual_clock
async def test_queued_and_sealed_transactions_survive_a_power_loss(world, tmp_path, monkeypatch, a_sync_fails):
    harness = await IngressHarness.start(world, tmp_path)
    with power_loss_at_exit(tmp_path):
        with monkeypatch.context() as patch:
            if a_sync_fails:
                patch.setattr(os, "fsync", raising(OSError(5, "Input/output error")))
            assert await harness.forward(0, 1, 2, 3) == 4 * [NOT_STORED_MESSAGE if a_sync_fails else ""]
            await harness.seal(0, 1)
        await asyncio.sleep(2 * SYNC_INTERVAL_S)
        harness.ingress.kill()
    await harness.seal()
    await harness.restart()
    assert await harness.queued() == [2, 3]
    await harness.rewind(0)
    assert await harness.queued() == [0, 1, 2, 3]


@pytest.mark.parametrize(("rewindable", "expected"), [(False, [1, 2, 3]), (True, [])])
@pytest.mark.parametrize("is_down", [False, True], ids=["killed right after", "killed before"])
@on_virtual_clock
async def test_rewind_takes_effect_despite_a_crash(world, tmp_path, is_down, rewindable, expected):
    harness = await IngressHarness.start(world, tmp_path, rewindable=rewindable)
    await harness.send(0, 1, 2, 3)
    await harness.seal(0)
    await harness.seal(1, 2)
    if is_down:
        harness.ingress.kill()
    await harness.rewind(1)
    await harness.restart()
    assert await harness.queued() == expected


@on_virtual_clock
async def test_replayed_revert_does_not_drop_a_transaction_that_was_accepted_after_it(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    await asyncio.sleep(SYNC_INTERVAL_S / 5)  # so that no periodic sync precedes the crash
    await harness.rewind(0)
    await harness.send(0)
    await harness.restart()
    assert await harness.queued() == [0]


@on_virtual_clock
async def test_rewound_transactions_stay_in_the_sealed_journal_while_the_outbox_cannot_be_stored(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    await harness.seal(0, 1)
    (tmp_path / "data/outbox/outbox.new").mkdir()
    await harness.rewind(0)
    await harness.restart()
    assert await harness.queued() == [0, 1]


@pytest.mark.parametrize("new_blocks", [2, 3])
@on_virtual_clock
async def test_transactions_of_blocks_that_were_replaced_without_a_rewind_are_stored_again(world, tmp_path, new_blocks):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1, 2, 3)
    for nonces in ([0], [1], [2, 3]):
        await harness.seal(*nonces)
    harness.blocks[2:] = [[data(hash_of(3))]] + [[]] * (new_blocks - 1)
    await asyncio.sleep(3 * BLOCK_POLL_S)
    assert await harness.queued() == [1, 2]
    await harness.restart()
    assert await harness.queued() == [1, 2]


@on_virtual_clock
async def test_rewound_nonce_can_be_used_again_and_its_new_block_is_noticed(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    await harness.send(0, 1)
    await harness.preconfirm(0, 1)
    await harness.seal(0, 1)
    with pytest.raises(RpcRejected, match="nonce too low: next nonce 2"):
        await harness.send(1)
    await harness.rewind(0)
    await harness.send(0, 1)
    await harness.seal(0)
    assert await harness.queued() == [1]


@pytest.mark.parametrize("discard", [IngressHarness.seal, lambda harness: harness.rewind(0)], ids=["seal", "rewind"])
@on_virtual_clock
async def test_preconfirmed_transactions_are_resent_only_once_their_flashblock_is_discarded(world, tmp_path, discard):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1, 2)
    await harness.preconfirm(0, 1)
    await harness.empty_pools()
    await asyncio.sleep(RESEND_AFTER_S + 1)
    assert harness.pooled() == [[2], [2]]
    await discard(harness)
    assert harness.pooled() == [[0, 1, 2], [0, 1, 2]]


@pytest.mark.parametrize("limit", [{"per_sender_max": 2}, {"size_bytes_per_sender_max": 250}, {"transactions_max": 2}])
@on_virtual_clock
async def test_rewound_transactions_return_although_their_successors_fill_the_queue(world, tmp_path, limit):
    harness = await IngressHarness.start(world, tmp_path, **limit)
    await harness.send(0, 1)
    await harness.seal(0, 1)
    await harness.send(2, 3)
    await harness.empty_pools()
    await harness.rewind(0)
    assert await harness.queued() == [0, 1, 2, 3]
    await harness.empty_pools()
    await harness.restart()
    assert await harness.queued() == [0, 1, 2, 3]
    assert [pooled[:2] for pooled in harness.pooled()] == [[0, 1], [0, 1]]


@pytest.mark.parametrize("limit", [{"per_sender_rate": 1, "per_sender_burst": 1}, {"per_sender_max": 1}])
@on_virtual_clock
async def test_transactions_that_an_rpc_node_has_accepted_are_journaled_whatever_the_limits(world, tmp_path, limit):
    harness = await IngressHarness.start(world, tmp_path, **limit)
    assert await harness.forward(0, 1, is_accepted=True) == ["", ""]
    await harness.restart()
    assert await harness.queued() == [0, 1]


@pytest.mark.parametrize(("era", "error"), [(0, EARLIER_ERA_MESSAGE), (1, ""), (2, EARLIER_ERA_MESSAGE)])
@on_virtual_clock
async def test_transactions_are_rejected_if_either_side_has_missed_a_revert(world, tmp_path, era, error):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    await harness.rewind(0)
    assert await harness.forward(0, 1, era=era) == [error, error]
    assert await harness.queued() == ([] if error else [0, 1])


@on_virtual_clock
async def test_journal_shrinks_once_its_transactions_are_sealed(world, tmp_path, monkeypatch):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1, 2, 3)
    await harness.seal(0, 1)
    path = tmp_path / "data/outbox" / journal.JOURNAL_FILE
    size_bytes = path.stat().st_size
    monkeypatch.setattr(journal, "COMPACTION_BYTES_MIN", 1)
    await asyncio.sleep(SYNC_INTERVAL_S)
    assert path.stat().st_size < size_bytes
    await harness.restart()
    assert await harness.queued() == [2, 3]


@on_virtual_clock
async def test_pools_that_replace_the_old_one_get_its_transactions_and_report_their_seal(world):
    old, *new = spawn_pools(world, 3)
    slot = await spawn_ingress(world, [old])
    ingress = slot.component
    tx_hash = await client_of(world, slot).call("eth_sendRawTransaction", transfer(0))
    old.kill()
    slot.process.spawn(ingress.update_addresses(replace(ingress.settings, target_urls=[*map(url_of, new)])))
    await asyncio.sleep(CONNECT_S)
    for pool in new:
        assert hash_of(0) in pool.component.pool
        pool.component.blocks.append([tx_hash])
    await asyncio.sleep(2 * BLOCK_POLL_S)
    assert ingress.status()["held"] == 0


@on_virtual_clock
async def test_next_nonce_is_not_reported_before_the_callers_revert_has_arrived(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    assert await harness.call("ingress_nextNonce", data(bytes(20)), "0x0", "0x0") == "0x0"
    with pytest.raises(RpcRejected, match=EARLIER_ERA_MESSAGE):
        await harness.call("ingress_nextNonce", data(bytes(20)), "0x0", "0x1")


@on_virtual_clock
async def test_rewound_transactions_leave_the_sealed_journal(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1, 2)
    await harness.seal(0, 1)
    await harness.seal(2)
    await harness.rewind(1)
    with closing(SealedJournal(tmp_path / "data/sealed")) as sealed:
        assert [(number, data(raw)) for number, raw, _ in sealed.load()] == [(1, transfer(0)), (1, transfer(1))]


@on_virtual_clock
async def test_transactions_of_a_killed_builder_reach_the_other_pool_at_once(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    builder, other = harness.pools
    await announce_builder(builder)
    await harness.send(0, 1)
    assert harness.pooled() == [[0, 1], []]
    builder.kill()
    await asyncio.sleep(5 * DELIVERY_S)
    assert all(hash_of(nonce) in other.component.pool for nonce in (0, 1))


@on_virtual_clock
async def test_transaction_that_is_accepted_while_all_pools_are_down_reaches_them_later(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    for pool in harness.pools:
        pool.kill()
    await harness.send(0)
    for pool in harness.pools:
        pool.start()
    await asyncio.sleep(CONNECT_S)
    assert harness.pooled() == [[0], [0]]


@on_virtual_clock
async def test_replaced_transaction_in_a_pool_does_not_displace_its_replacement(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    replacement = transfer(0, maxFeePerGas=2 * 10**9, maxPriorityFeePerGas=2_000)
    await harness.call("eth_sendRawTransaction", replacement)
    harness.serve("admin_exportTxpool", {"transactions": [transfer(0)]})
    await harness.restart()
    assert await harness.call("admin_queuedTransactions") == [replacement]


@pytest.mark.parametrize(("pool_era", "restored"), [(0, []), (1, [0])], ids=["missed the revert", "current"])
@on_virtual_clock
async def test_damaged_journal_is_not_refilled_with_what_a_revert_has_dropped(world, tmp_path, pool_era, restored):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    await harness.rewind(0)
    await harness.send(*range(1, 10))
    await asyncio.sleep(2 * SYNC_INTERVAL_S)
    path = tmp_path / "data/outbox" / journal.JOURNAL_FILE
    path.write_bytes(path.read_bytes()[:-200])
    harness.serve("admin_exportTxpool", {"transactions": [transfer(0)], "era": pool_era})
    await harness.restart()
    assert [nonce for nonce in await harness.queued() if nonce == 0] == restored


@on_virtual_clock
async def test_clients_on_a_discarded_block_neither_seal_a_transaction_nor_use_up_a_nonce(world, tmp_path):
    async def next_nonce(address, block):
        return "0x2" if block == "latest" else "0x0"

    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    await harness.seal()
    await harness.seal(0)
    discarded = list(harness.blocks)
    await harness.empty_pools()
    for pool in harness.pools:
        pool.component.blocks = discarded
        pool.component.server.methods["eth_getTransactionCount"] = next_nonce
        pool.component.pool.add = raising(InvalidTransaction("nonce too low"))
    harness.serve("eth_getTransactionReceipt", {"blockNumber": "0x2"})
    await harness.rewind(1)
    await asyncio.sleep(2 * BLOCK_POLL_S)
    with pytest.raises(RpcRejected, match=EARLIER_ERA_MESSAGE):
        await harness.send(1)
    assert await harness.queued() == [0]


@pytest.mark.parametrize("source", ["journal", "stream"])
@on_virtual_clock
async def test_restarted_ingress_distrusts_blocks_up_to_the_highest_discarded_one(world, tmp_path, source):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    for nonces in (), (), (0,), (1,):
        await harness.seal(*nonces)
    discarded = harness.blocks[2:]
    await harness.rewind(1, highest_head=4)
    harness.ingress.kill()
    if source == "journal":
        harness.rewinds.clear()
    else:
        with closing(journal.OutboxJournal(tmp_path / "data/outbox")) as stored:  # as release 0.7.0 writes it
            stored.compact(stored.load(), lineage=Lineage(stored.lineage.rewind_epoch, stored.lineage.era))
    await harness.restart()
    for block in discarded:  # the stream is silent, and a client still imports them
        await asyncio.sleep(HEAD_SILENCE_S + 1)
        harness.blocks.append(block)
    await asyncio.sleep(2 * BLOCK_POLL_S)
    assert await harness.queued() == [0, 1]


@on_virtual_clock
async def test_batch_whose_transactions_are_sealed_before_it_is_sent_does_not_block_the_next(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    await harness.seal(0)
    slot = harness.ingress
    slot.process.run_inside(slot.component.service.on_reorg, 0)
    slot.process.run_inside(slot.component.service.on_sealed, 1, [hash_of(0)])
    await harness.send(1)
    assert harness.pooled() == [[0, 1], [0, 1]]
