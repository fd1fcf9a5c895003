"""Tests of the ingress's journal on a real disk: exactly the completed records survive a crash."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import pytest

from flashblocks.actors.outbox.journal import COMPACTION_BYTES_MIN, JOURNAL_FILE, OutboxJournal
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.lineage import Lineage
from tests.support.power_loss import power_loss_at_exit


def load_from_disk(directory: Path) -> list[tuple[float, bytes]]:
    journal = OutboxJournal(directory)
    found = journal.load()
    journal.close()
    return found


def test_added_transactions_survive_reopening(tmp_path: Path) -> None:
    journal = OutboxJournal(tmp_path / "new")
    assert journal.load() == []
    journal.add(1.5, b"one")
    journal.add(2.5, b"two")
    assert load_from_disk(tmp_path / "new") == [
        (1.5, b"one"),
        (2.5, b"two"),
    ]  # without closing it, like a killed process
    journal.close()
    journal.close()


@pytest.mark.parametrize("cut", [1, 5, 12])
def test_torn_tail_is_truncated_and_overwritten(tmp_path: Path, cut: int) -> None:
    journal = OutboxJournal(tmp_path)
    journal.load()
    journal.add(1.0, b"whole")
    journal.add(2.0, b"torn")
    journal.close()
    path = tmp_path / JOURNAL_FILE
    path.write_bytes(path.read_bytes()[:-cut])
    journal = OutboxJournal(tmp_path)
    assert journal.load() == [(1.0, b"whole")]
    journal.add(3.0, b"after")
    journal.close()
    assert load_from_disk(tmp_path) == [(1.0, b"whole"), (3.0, b"after")]


def test_loading_stops_at_corrupt_record(tmp_path: Path) -> None:
    journal = OutboxJournal(tmp_path)
    journal.load()
    journal.add(1.0, b"whole")
    journal.add(2.0, b"altered")
    journal.close()
    content = bytearray((tmp_path / JOURNAL_FILE).read_bytes())
    content[-1] ^= 1
    (tmp_path / JOURNAL_FILE).write_bytes(content)
    assert load_from_disk(tmp_path) == [(1.0, b"whole")]


def test_compaction_keeps_queued_transactions(tmp_path: Path) -> None:
    journal = OutboxJournal(tmp_path)
    journal.load()
    large = bytes(1024 * 1024)
    while not journal.needs_compaction():
        journal.add(1.0, large)
    assert (tmp_path / JOURNAL_FILE).stat().st_size >= COMPACTION_BYTES_MIN
    journal.compact([(7.0, b"held")])
    assert not journal.needs_compaction()
    journal.add(8.0, b"later")
    journal.close()
    assert load_from_disk(tmp_path) == [(7.0, b"held"), (8.0, b"later")]


def test_full_disk_raises_os_error() -> None:
    journal = OutboxJournal.__new__(OutboxJournal)
    with Path("/dev/full").open("r+b", buffering=0) as full:
        journal._file = full.fileno()
        journal._written_bytes = 0
        with pytest.raises(OSError, match="No space left"):
            journal.add(1.0, b"raw")


def test_drop_record_persists_unless_transaction_is_resent(tmp_path: Path) -> None:
    journal = OutboxJournal(tmp_path)
    journal.load()
    for raw in (b"gone", b"again", b"held"):
        journal.add(1.0, raw)
    for raw in (b"gone", b"again"):
        journal.add_removals({keccak256(raw): "why"})
    journal.add(2.0, b"again")
    journal.close()
    journal = OutboxJournal(tmp_path)
    queued = [(1.0, b"held"), (2.0, b"again")]
    assert (journal.load(), journal.loaded_drop_reasons) == (queued, {keccak256(b"gone"): "why"})
    journal.compact(queued, journal.loaded_drop_reasons)
    journal.close()
    journal = OutboxJournal(tmp_path)
    assert (journal.load(), journal.loaded_drop_reasons) == (queued, {keccak256(b"gone"): "why"})
    journal.close()


def test_lineage_is_kept_with_the_transactions_that_reflect_it(tmp_path: Path) -> None:
    journal = OutboxJournal(tmp_path)
    journal.load()
    assert journal.lineage is None
    journal.compact([(1.0, b"kept")], lineage=Lineage(7, 2))
    journal.close()
    journal = OutboxJournal(tmp_path)
    assert (journal.load(), journal.lineage, journal.loaded_drop_reasons) == ([(1.0, b"kept")], Lineage(7, 2), {})
    journal.close()


@pytest.mark.parametrize("compacts", [False, True])
async def test_exactly_the_synced_records_survive_a_power_loss(tmp_path: Path, compacts: bool) -> None:
    with power_loss_at_exit(tmp_path), closing(OutboxJournal(tmp_path)) as journal:
        journal.add(1.0, b"first")
        await journal.sync()
        if compacts:
            journal.compact([(1.0, b"first")])
        journal.add(2.0, b"second")
        await journal.sync()
        journal.add(3.0, b"not synced")
    assert load_from_disk(tmp_path) == [(1.0, b"first"), (2.0, b"second")]


async def test_power_loss_right_after_a_compaction_loses_nothing_and_is_no_damage(tmp_path: Path) -> None:
    kept = [(1.0, b"one"), (2.0, b"two")]
    with closing(OutboxJournal(tmp_path)) as journal:
        for record in (*kept, (3.0, b"sealed")):
            journal.add(*record)
        await journal.sync()
        with power_loss_at_exit(tmp_path) as store_names:
            journal.compact(kept)
            store_names()
    with closing(OutboxJournal(tmp_path)) as journal:
        assert (journal.load(), journal.damage) == (kept, None)


async def test_sync_that_a_compaction_overtakes_does_not_count_for_the_new_file(tmp_path: Path, monkeypatch) -> None:
    async def compact_after(flush, *arguments):
        flush(*arguments)
        journal.compact([])

    with power_loss_at_exit(tmp_path), closing(OutboxJournal(tmp_path)) as journal:
        journal.add(1.0, b"dropped")
        monkeypatch.setattr(asyncio, "to_thread", compact_after)
        await journal.sync()
        monkeypatch.undo()
        await journal.sync()
    assert load_from_disk(tmp_path) == []


@pytest.mark.parametrize("compacts", [False, True])
def test_partial_write_is_an_error_and_leaves_the_journal_intact(tmp_path: Path, monkeypatch, compacts: bool) -> None:
    write = os.write
    with closing(OutboxJournal(tmp_path)) as journal:
        journal.add(1.0, b"before")
        with monkeypatch.context() as patch, pytest.raises(OSError, match="only 5 of"):
            patch.setattr(os, "write", lambda file, content: write(file, content[:5]))
            journal.compact([(1.0, b"before")]) if compacts else journal.add(2.0, b"partial")
        journal.add(3.0, b"after")
    with closing(OutboxJournal(tmp_path)) as journal:
        assert (journal.load(), journal.has_holes) == ([(1.0, b"before"), (3.0, b"after")], False)
