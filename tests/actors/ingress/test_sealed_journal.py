"""The journal of recently sealed transactions, on a real disk."""

from contextlib import closing

import pytest

from flashblocks.actors.outbox import sealed_journal
from flashblocks.actors.outbox.journal import JOURNAL_FILE
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from tests.support.power_loss import power_loss_at_exit

LIMIT = 4


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(sealed_journal, "SEALED_TRANSACTIONS_MAX", LIMIT)


def record(number):
    return number, b"transaction %d" % number, bytes([number]) * 20


def load(directory):
    with closing(SealedJournal(directory)) as journal:
        return journal.load()


@pytest.mark.parametrize("per_start", [1, 3, 30])
def test_keeps_between_one_and_two_limits_of_the_newest_records_in_order(tmp_path, per_start):
    for first in range(0, 30, per_start):
        with closing(SealedJournal(tmp_path)) as journal:
            journal.load()
            for number in range(first, first + per_start):
                journal.add([record(number)])
        end, loaded = first + per_start, load(tmp_path)
        assert min(LIMIT, end) <= len(loaded) <= 2 * LIMIT
        assert loaded == [record(number) for number in range(end - len(loaded), end)]


def test_replacement_leaves_no_record_of_a_discarded_block(tmp_path):
    with closing(SealedJournal(tmp_path)) as journal:
        journal.load()
        for number in range(7):
            journal.add([record(number)])
        journal.replace([record(1)])
        journal.add([record(2)])
    assert load(tmp_path) == [record(1), record(2)]


async def test_damaged_record_costs_no_other(tmp_path):
    with closing(SealedJournal(tmp_path)) as journal:
        journal.load()
        journal.add(map(record, range(3)))
        await journal.sync()
    path = tmp_path / "b" / JOURNAL_FILE
    path.write_bytes(path.read_bytes().replace(b"transaction 1", bytes(13)))
    assert load(tmp_path) == [record(0), record(2)]


async def test_synced_records_of_both_files_survive_a_power_loss(tmp_path):
    with power_loss_at_exit(tmp_path), closing(SealedJournal(tmp_path)) as journal:
        journal.replace([record(1), record(2)])
        journal.add([record(3), record(4)])
        await journal.sync()
    assert load(tmp_path) == [record(number) for number in (1, 2, 3, 4)]


def test_replacement_of_a_full_journal_is_not_evicted_by_the_next_record(tmp_path):
    with closing(SealedJournal(tmp_path)) as journal:
        journal.add(map(record, range(LIMIT)))
        journal.replace([record(0)])
        journal.add([record(1)])
    assert load(tmp_path) == [record(0), record(1)]


def test_size_in_bytes_is_bounded_too(tmp_path, monkeypatch):
    monkeypatch.setattr(sealed_journal, "SEALED_BYTES_MAX", len(record(0)[1]))
    with closing(SealedJournal(tmp_path)) as journal:
        for number in range(3):
            journal.add([record(number)])
    assert load(tmp_path) == [record(1), record(2)]


@pytest.mark.parametrize("name", ["a", "b"])
async def test_damage_in_either_file_calls_for_a_replacement(tmp_path, name):
    with closing(SealedJournal(tmp_path)) as journal:
        journal.replace([record(1)])
        journal.add([record(2)])
        await journal.sync()
    (tmp_path / name / JOURNAL_FILE).write_bytes(b"")
    with closing(SealedJournal(tmp_path)) as journal:
        assert (len(journal.load()), journal.has_holes) == (1, True)
