"""The outbox's journal opens with all that it synced, or reports damage, which the pools then make up for."""

import asyncio
import os
import random
from contextlib import closing

import pytest

from flashblocks.actors.outbox.journal import DAMAGED_FILE, JOURNAL_FILE, OutboxJournal
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from flashblocks.actors.outbox.service import SYNC_INTERVAL_S
from flashblocks.wire.hexadecimal import data
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import CONNECT_S, SEND, client_of, restored_by, spawn_ingress, spawn_pools
from tests.support.damage import SECTOR_BYTES, SEEDS, damage_each_sector, read_files
from tests.support.virtual_clock import World, on_virtual_clock

RECORD_BYTES_MIN = 100


async def write_history(directory, chance):
    """Return the transactions of a synced journal, and its files after each sync."""
    added, versions = [], []
    with closing(OutboxJournal(directory)) as journal:
        journal.load()
        for number in range(16):
            added.append((float(number), chance.randbytes(chance.choice((RECORD_BYTES_MIN, 300, 1200)))))
            journal.add(*added[-1])
            if number == 3:
                journal.compact(added)
            if number % 3 == 0:
                await journal.sync()
                versions.append(read_files(directory))
    return added, versions


@pytest.mark.parametrize("seed", SEEDS)
async def test_damaged_sector_is_reported_and_costs_only_its_own_records(tmp_path, seed):
    chance = random.Random(seed)
    synced, versions = await write_history(tmp_path, chance)
    reported = 0
    for place in damage_each_sector(tmp_path, versions, chance):
        damaged = (tmp_path / JOURNAL_FILE).read_bytes()
        with closing(OutboxJournal(tmp_path)) as journal:
            found = journal.load()
        if journal.damage is None:
            assert found == synced, place
        else:
            reported += 1
            assert found == [each for each in synced if each in found], place
            assert (tmp_path / DAMAGED_FILE).read_bytes() == damaged
            if len(damaged) == len(versions[-1][JOURNAL_FILE]):
                assert len(synced) - len(found) <= SECTOR_BYTES // RECORD_BYTES_MIN + 1, place
    assert reported


async def test_hole_in_unsynced_records_is_no_damage_also_after_the_next_sync(tmp_path):
    synced, versions = await write_history(tmp_path, random.Random(0))
    with closing(OutboxJournal(tmp_path)) as journal:
        journal.load()
        journal.add(20.0, b"lost")
        journal.add(21.0, b"kept")
    with (tmp_path / JOURNAL_FILE).open("r+b") as file:
        file.seek(len(versions[-1][JOURNAL_FILE]))
        file.write(bytes(12))
    for _ in range(2):
        with closing(OutboxJournal(tmp_path)) as journal:
            assert (journal.load(), journal.damage) == ([*synced, (21.0, b"kept")], None)
            assert journal.needs_compaction()
            await journal.sync()


async def test_journal_is_written_anew_after_a_failed_sync(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(5, "Input/output error")

    with closing(OutboxJournal(tmp_path)) as journal:
        journal.load()
        journal.add(1.0, b"raw")
        monkeypatch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="Input/output"):
            await journal.sync()
        assert journal.needs_compaction()


def damage_a_sector(directory):
    with (directory / JOURNAL_FILE).open("r+b") as file:
        file.seek(SECTOR_BYTES)
        file.write(bytes(SECTOR_BYTES))


def lose_power_before_the_first_sync(directory):
    for path in directory.iterdir():
        path.write_bytes(b"")


@pytest.mark.parametrize("lose_records", [damage_a_sector, lose_power_before_the_first_sync])
@on_virtual_clock
async def test_ingress_restores_lost_transactions_from_the_pools(world: World, tmp_path, lose_records):
    (pool,) = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, [pool], data_dir=str(tmp_path))
    raws = [signed_transfer_hex(nonce) for nonce in range(10)]
    for raw in raws:
        await client_of(world, ingress).call(SEND, raw)
    await asyncio.sleep(2 * SYNC_INTERVAL_S)
    ingress.kill()
    lose_records(tmp_path / "outbox")

    async def export():
        return {"transactions": [data(each.raw) for each in pool.component.pool.transactions()]}

    pool.component.server.methods["admin_exportTxpool"] = export
    ingress.start()
    await asyncio.sleep(CONNECT_S)
    assert sorted(await restored_by(ingress, pool)) == sorted(raws)
    assert ingress.component.service._journal.damage is None


async def test_journal_that_has_lost_its_synced_tail_is_usable_again_after_a_compaction(tmp_path):
    _, versions = await write_history(tmp_path, random.Random(0))
    os.truncate(tmp_path / JOURNAL_FILE, len(versions[-2][JOURNAL_FILE]))
    with closing(OutboxJournal(tmp_path)) as journal:
        found = journal.load()
        assert journal.damage is not None and journal.needs_compaction()
        journal.compact(found)
        assert not journal.needs_compaction()


@on_virtual_clock
async def test_ingress_replaces_a_damaged_journal_of_sealed_transactions(world: World, tmp_path):
    with closing(SealedJournal(tmp_path / "sealed")) as journal:
        journal.add([(1, b"lost", bytes(20))])
        await journal.sync()
    (tmp_path / "sealed" / "b" / JOURNAL_FILE).write_bytes(b"")
    ingress = await spawn_ingress(world, spawn_pools(world, 1), data_dir=str(tmp_path))
    ingress.kill()
    with closing(SealedJournal(tmp_path / "sealed")) as journal:
        assert (journal.load(), journal.has_holes) == ([], False)
