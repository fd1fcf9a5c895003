"""The block log opens with all that it synced, or reports damage. A power loss alone never counts as damage."""

import os
import random
from contextlib import closing

import pytest

from flashblocks.execution.chain.store import DAMAGED_SEGMENT_FILE, ChainStore, StoreCorrupt, StoredBlock
from tests.execution.chain.store_records import NO_CHANGE, block_hash, forkchoice_at, records, reopen
from tests.support.damage import SEEDS, damage_each_sector, read_files, restore

SEGMENT = "blocks-00000000.log"


@pytest.fixture(autouse=True)
def without_waiting_for_the_disk(monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: None)


def random_block(number: int, chance: random.Random) -> StoredBlock:
    content = chance.randbytes(chance.choice((20, 300, 1500)))
    return StoredBlock(number, block_hash(number), block_hash(number - 1), content, (), NO_CHANGE)


def write_history(store: ChainStore, chance: random.Random) -> list[dict[str, bytes]]:
    """Append and sync twelve blocks, and return the files after each."""
    versions = []
    for number in range(12):
        store.append_block(random_block(number, chance))
        store.append_forkchoice(forkchoice_at(number))
        store.sync()
        versions.append(read_files(store.directory))
    return versions


@pytest.mark.parametrize("seed", SEEDS)
def test_any_damaged_sector_is_reported_or_harmless(tmp_path, seed):
    chance = random.Random(seed)
    with closing(ChainStore(tmp_path, segment_size_bytes_max=3000)) as store:
        versions = write_history(store, chance)
        synced = records(store)
    losses = 0
    for place in damage_each_sector(tmp_path, versions, chance):
        try:
            store = ChainStore(tmp_path)
        except StoreCorrupt:
            continue
        with closing(store):
            store.truncate_torn_tail()
            try:
                found = records(store)
            except StoreCorrupt:
                assert store.damage, f"{place}: nothing would ask for a repair"
                continue
            losses += store.loss is not None
            assert found == (synced[: len(found)] if store.loss else synced), place
    assert losses


def test_damaged_segment_is_kept_and_reported_once(tmp_path):
    with closing(ChainStore(tmp_path)) as store:
        files = write_history(store, random.Random(1))[-1]
    damaged = files[SEGMENT][:1024] + bytes(512) + files[SEGMENT][1536:]
    restore(tmp_path, files | {SEGMENT: damaged})
    with closing(reopen(tmp_path)) as store:
        assert "were synced, but are damaged or missing" in store.loss
    assert (tmp_path / DAMAGED_SEGMENT_FILE).read_bytes() == damaged
    with closing(reopen(tmp_path)) as store:
        assert store.loss is None


def test_hole_in_unsynced_records_is_no_loss(tmp_path):
    chance = random.Random(1)
    with closing(ChainStore(tmp_path)) as store:
        write_history(store, chance)
        synced, end = records(store), store.end
        for number in range(12, 16):
            store.append_block(random_block(number, chance))
    with (tmp_path / SEGMENT).open("r+b") as file:
        file.seek(end)
        file.write(bytes(50))
    with closing(reopen(tmp_path)) as store:
        assert (records(store), store.loss) == (synced, None)


def test_reading_a_zeroed_record_asks_for_a_repair(tmp_path):
    with closing(ChainStore(tmp_path)) as store:
        position = store.append_block(random_block(1, random.Random(1)))
        with (tmp_path / SEGMENT).open("r+b") as file:
            file.seek(position)
            file.write(bytes(20))
        with pytest.raises(StoreCorrupt):
            store.read_block(position)
        assert store.damage is not None
