"""A journal opens with all that it synced, or is reported as damaged. A power loss alone never counts as damage."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from flashblocks.raft.journal import SYNC_MARK_FILE, VOTE_FILE, Journal, JournalDamaged, quarantine_journal
from flashblocks.raft.records import SECTOR_BYTES, RecordKind, encode_record, encode_sync_record, segment_header
from tests.raft.journals import open_journal, segments
from tests.support.damage import damage_each_sector, read_files, restore
from tests.support.installations import PREVIOUS_RELEASE, create_released_installation

LARGE_SEGMENT_BYTES = 100_000
BLOCK_BYTES = 4096
ENTRIES = [(bytes([index]) * 250, index, 1) for index in range(1, 201)]


@pytest.fixture(autouse=True)
def without_waiting_for_the_disk(monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: None)


def write_entries(directory: Path, batch: int) -> Path:
    journal = open_journal(directory, LARGE_SEGMENT_BYTES)
    for entry in ENTRIES:
        journal.add(*entry)
        if entry[1] % batch == 0:
            journal.sync()
    journal._destroy()
    return segments(directory)[0]


def write_as_earlier_release(directory: Path) -> Path:
    records = (encode_record(RecordKind.ENTRY, index, term, command) for command, index, term in ENTRIES)
    content = segment_header(1, LARGE_SEGMENT_BYTES) + b"".join(b"".join(record) for record in records)
    path = directory / "log-00000001.segment"
    path.write_bytes(content.ljust(LARGE_SEGMENT_BYTES, b"\0"))
    return path


def overwrite(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def read_journal(directory: Path) -> tuple[list, int, str | None]:
    journal = open_journal(directory)
    journal._destroy()
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


@pytest.mark.parametrize("batch", [1, 7, 200])
@pytest.mark.parametrize("place", ["middle", "end"])
def test_zeroed_block_is_damage_and_the_file_is_kept(tmp_path, batch, place):
    path = write_entries(tmp_path, batch)
    used = len(path.read_bytes().rstrip(b"\0"))
    offset = BLOCK_BYTES if place == "middle" else (used - BLOCK_BYTES // 2) // BLOCK_BYTES * BLOCK_BYTES
    overwrite(path, offset, bytes(2 * BLOCK_BYTES))
    damaged = path.read_bytes()
    with pytest.raises(JournalDamaged):
        open_journal(tmp_path)
    assert (quarantine_journal(tmp_path) / path.name).read_bytes() == damaged
    assert (tmp_path / "rejoining").exists()
    assert read_journal(tmp_path)[0] == []


def test_zeroed_block_is_damage_after_a_power_loss_took_the_sync_mark(tmp_path):
    open_journal(tmp_path, LARGE_SEGMENT_BYTES)._destroy()
    first_mark = (tmp_path / SYNC_MARK_FILE).read_bytes()
    overwrite(write_entries(tmp_path, 7), BLOCK_BYTES, bytes(BLOCK_BYTES))
    (tmp_path / SYNC_MARK_FILE).write_bytes(first_mark)
    with pytest.raises(JournalDamaged, match="a later one"):
        open_journal(tmp_path)


def test_lost_last_segment_is_damage(tmp_path):
    journal = open_journal(tmp_path)
    for entry in ENTRIES[:20]:
        journal.add(*entry)
    journal.sync()
    journal._destroy()
    segments(tmp_path)[-1].unlink()
    with pytest.raises(JournalDamaged, match="missing journal segment"):
        open_journal(tmp_path)


def test_reverted_vote_is_set_aside(tmp_path):
    journal = open_journal(tmp_path)
    journal.setCurrentTerm(3, None)
    before = (tmp_path / VOTE_FILE).read_bytes()
    journal.setCurrentTerm(3, "n1")
    journal.sync()
    journal._destroy()
    (tmp_path / VOTE_FILE).write_bytes(before)
    with pytest.raises(JournalDamaged, match="older than the vote of term 3"):
        open_journal(tmp_path)
    assert (quarantine_journal(tmp_path) / VOTE_FILE).exists()


def test_journal_of_an_earlier_release_opens_whole_and_is_protected_from_then_on(tmp_path):
    path = write_as_earlier_release(tmp_path)
    assert read_journal(tmp_path)[0] == ENTRIES
    overwrite(path, BLOCK_BYTES, bytes(LARGE_SEGMENT_BYTES - BLOCK_BYTES))
    with pytest.raises(JournalDamaged, match="were synced up to"):
        open_journal(tmp_path)


def test_zeroed_block_in_the_journal_of_an_earlier_release_is_damage(tmp_path):
    overwrite(write_as_earlier_release(tmp_path), BLOCK_BYTES, bytes(BLOCK_BYTES))
    with pytest.raises(JournalDamaged, match="a later one"):
        open_journal(tmp_path)


def test_copy_of_a_sync_record_in_a_torn_entry_is_not_damage(tmp_path):
    journal = open_journal(tmp_path, LARGE_SEGMENT_BYTES)
    journal.add(b"x" * 2 * SECTOR_BYTES + encode_sync_record(SECTOR_BYTES), 1, 1)
    journal._destroy()
    overwrite(segments(tmp_path)[0], SECTOR_BYTES, bytes(SECTOR_BYTES))
    assert read_journal(tmp_path)[0] == []


def write_randomly(journal: Journal, chance: random.Random) -> None:
    for _ in range(chance.randint(1, 4)):
        kind = chance.random()
        if kind < 0.15:
            journal.setCurrentTerm(journal.getCurrentTerm() + 1, chance.choice(("n1", None)))
        elif kind < 0.25 and len(journal) > 2:
            journal.deleteEntriesFrom(len(journal) - 1)
        else:
            command = chance.choice((chance.randbytes, bytes))(chance.choice((5, 300, 1200)))
            journal.add(command, journal.last_index + 1, journal.getCurrentTerm())


def write_history(directory: Path, chance: random.Random) -> tuple[Journal, list[dict[str, bytes]]]:
    """Return a synced journal, and its files after each sync."""
    journal = open_journal(directory, 6000)
    journal.setCurrentTerm(1, None)
    versions = []
    for _ in range(chance.randint(2, 12)):
        write_randomly(journal, chance)
        journal.sync()
        versions.append(read_files(directory))
    return journal, versions


@pytest.mark.parametrize("seed", [4, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(5, 60))])
def test_any_damaged_sector_is_reported_or_harmless(tmp_path, seed):
    chance = random.Random(seed)
    journal, versions = write_history(tmp_path, chance)
    synced = (journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId())
    journal._destroy()
    reported = 0
    for place in damage_each_sector(tmp_path, versions, chance):
        try:
            assert read_journal(tmp_path) == synced, place
        except JournalDamaged:
            reported += 1
    assert reported


@pytest.mark.parametrize("seed", range(10))
def test_power_loss_is_never_damage(tmp_path, seed):
    chance = random.Random(seed)
    journal, versions = write_history(tmp_path, chance)
    synced = journal[:]
    room = journal._segments[-1].size - journal._segments[-1].end
    for _ in range(room // 800):  # within this segment, because starting another would sync
        journal.add(chance.randbytes(chance.randrange(700)), journal.last_index + 1, journal.getCurrentTerm())
    journal._destroy()
    name = segments(tmp_path)[-1].name
    copies = (versions[-1][name], read_files(tmp_path)[name])
    for _ in range(10):
        mixed = b"".join(chance.choice(copies)[start:][:SECTOR_BYTES] for start in range(0, 6000, SECTOR_BYTES))
        restore(tmp_path, versions[-1] | {name: mixed, SYNC_MARK_FILE: chance.choice(versions)[SYNC_MARK_FILE]})
        assert read_journal(tmp_path)[0][: len(synced)] == synced


@pytest.mark.extended
def test_previous_release_reads_the_journal_after_a_rollback(tmp_path):
    directory = tmp_path / "raft"
    journal, _ = write_history(directory, random.Random(4))
    journal._destroy()
    script = (
        "import pathlib; from flashblocks.raft.journal import Journal\n"
        f"journal = Journal(pathlib.Path({str(directory)!r}), 6000, 1)\n"
        "print(journal[:]); journal.add(b'older', journal.last_index + 1, 99); journal.sync()"
    )
    python = create_released_installation(PREVIOUS_RELEASE, tmp_path / "release")
    done = subprocess.run([python, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str(journal[:])
    assert read_journal(directory)[0] == [*journal[:], (b"older", journal.last_index + 1, 99)]
