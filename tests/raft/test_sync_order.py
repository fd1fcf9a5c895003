"""Each step that changes the journal's files syncs what the next one relies on, in the right order."""

import os
from pathlib import Path

import pytest

from flashblocks.raft.journal import SYNC_MARK_FILE, quarantine_journal
from tests.raft.journals import SEGMENT_BYTES, filled_journal, open_journal
from tests.raft.snapshot_stores import machine_with_blocks, store_in, write

FIRST, SECOND = "log-00000001.segment", "log-00000002.segment"


@pytest.fixture
def steps(tmp_path, monkeypatch):
    """Record each sync as (name, content), and each rename as (name, new name). The directory's name is a dot."""
    recorded = []
    rename = Path.rename

    def sync(descriptor):
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        recorded.append((os.path.relpath(path, tmp_path), path.read_bytes() if path.is_file() else None))

    def record_rename(path, target):
        recorded.append((path.name, os.path.relpath(target, tmp_path)))
        return rename(path, target)

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(Path, "rename", record_rename)
    return recorded


def test_new_segment_appears_only_after_it_and_the_previous_one_are_on_disk(tmp_path, steps):
    journal = filled_journal(tmp_path, entries=1)
    steps.clear()
    journal.add(bytes(SEGMENT_BYTES - 150), 2, 1)
    journal._destroy()
    previous, (name, content), *rest = steps
    assert previous == (FIRST, (tmp_path / FIRST).read_bytes())
    assert content.rstrip(b"\0") and (tmp_path / SECOND).read_bytes().startswith(content.rstrip(b"\0"))
    assert rest == [(name, SECOND), (".", None)]


def test_opening_syncs_the_erased_torn_record_and_the_names(tmp_path, steps):
    journal = filled_journal(tmp_path, entries=2)
    journal._destroy()
    content = (tmp_path / FIRST).read_bytes()
    (tmp_path / FIRST).write_bytes(content.rstrip(b"\0")[:-10].ljust(len(content), b"\0"))
    steps.clear()
    open_journal(tmp_path)._destroy()
    assert steps[-2:] == [(FIRST, (tmp_path / FIRST).read_bytes()), (".", None)]


def test_first_sync_mark_vouches_only_for_what_is_on_disk(tmp_path, steps):
    journal = filled_journal(tmp_path, entries=2)
    journal.setCurrentTerm(2, None)
    journal._destroy()
    (tmp_path / SYNC_MARK_FILE).unlink()
    steps.clear()
    open_journal(tmp_path)._destroy()
    names = [name for name, _ in steps]
    assert {FIRST, "vote"} <= set(names[: next(at for at, name in enumerate(names) if SYNC_MARK_FILE in name)])


def test_quarantine_marks_the_rejoin_durably_before_it_moves_a_file(tmp_path, steps):
    filled_journal(tmp_path, entries=2)._destroy()
    steps.clear()
    quarantine_journal(tmp_path)
    moved_at = steps.index((FIRST, f"damaged-1/{FIRST}"))
    assert b"rejoining\n" in [content for _, content in steps[:moved_at]]
    assert steps[moved_at - 1] == steps[-1] == (".", None)


def test_written_and_received_snapshots_are_on_disk_before_they_get_their_name(tmp_path, steps):
    store = store_in(tmp_path, machine_with_blocks(1))  # a larger one is also synced in between
    write(store)
    content = (tmp_path / "snapshot").read_bytes()
    assert store.setTransmissionData((content, True, True))
    store.close()
    for (name, synced), *rest in (steps[-6:-3], steps[-3:]):
        assert synced == content
        assert rest == [(name, "snapshot"), (".", None)]
