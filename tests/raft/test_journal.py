"""Tests of the journal on a real disk: durability, and explicit errors for corruption and a full disk."""

import contextlib
import errno
import os
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flashblocks.raft import journal as journal_module
from flashblocks.raft.journal import (
    LARGE_ENTRY_BYTES,
    SLOW_WRITE_S,
    SLOW_WRITES,
    Journal,
    JournalDamaged,
    JournalFull,
    StorageError,
    is_disk_full,
    quarantine_journal,
)
from flashblocks.raft.records import RECORD_OVERHEAD_BYTES, SEGMENT_HEADER_BYTES, RecordKind, read_segment
from tests.raft.journals import SEGMENT_BYTES, filled_journal, open_journal, segments


@contextlib.contextmanager
def small_file_system(path: Path) -> Iterator[None]:
    """Mount a 256 KiB file system on a directory."""
    mount = ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def contents(journal: Journal) -> list:
    return [tuple(entry) for entry in journal[:]]


def reopen(journal: Journal, directory: Path) -> Journal:
    journal._destroy()
    return open_journal(directory)


class TestLog:
    def test_entries_survive_restart(self, tmp_path):
        journal = filled_journal(tmp_path)
        before = contents(journal)
        assert len(segments(tmp_path)) > 1
        journal = reopen(journal, tmp_path)
        assert contents(journal) == before
        assert (len(journal), journal[0], journal[-1], journal.last_index) == (30, before[0], before[-1], 30)
        assert journal.entry_bytes == 3000
        journal._destroy()

    def test_entries_survive_sigkill(self, tmp_path):
        script = (
            "import os, sys; from pathlib import Path; from flashblocks.raft.journal import Journal\n"
            "j = Journal(Path(sys.argv[1]), 2000, 1)\n"
            "for i in range(1, 51): j.add(b'x' * 100, i, 1)\n"
            "j.setCurrentTerm(7, 'n1'); os.kill(os.getpid(), 9)"
        )
        root = str(Path(__file__).parents[2])
        done = subprocess.run([sys.executable, "-c", script, str(tmp_path)], cwd=root, check=False, timeout=30)
        assert done.returncode == -9
        journal = open_journal(tmp_path)
        assert [entry[1] for entry in contents(journal)] == list(range(1, 51))
        assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (7, "n1")
        journal._destroy()

    def test_truncate_then_append_survives_restart(self, tmp_path):
        journal = filled_journal(tmp_path)
        journal.deleteEntriesFrom(20)
        journal.add(b"other", 21, 9)
        before = contents(journal)
        assert [entry[1] for entry in before] == list(range(1, 22))
        journal = reopen(journal, tmp_path)
        assert contents(journal) == before
        journal._destroy()

    def test_keep_suffix_suspends_truncation(self, tmp_path):
        journal = filled_journal(tmp_path, 5)
        journal.keep_suffix = True
        journal.deleteEntriesFrom(2)
        assert len(journal) == 5
        journal.keep_suffix = False
        journal.deleteEntriesFrom(2)
        assert len(journal) == 2
        journal._destroy()

    def test_compaction_survives_restart_and_removes_segments(self, tmp_path):
        journal = filled_journal(tmp_path)
        journal.setRaftCommitIndex(29)
        count = len(segments(tmp_path))
        journal.deleteEntriesTo(25)
        before = contents(journal)
        assert [entry[1] for entry in before] == [26, 27, 28, 29, 30]
        assert len(segments(tmp_path)) < count
        assert journal.entry_bytes == 500
        journal = reopen(journal, tmp_path)
        assert contents(journal) == before
        assert journal.getRaftCommitIndex() == 29
        journal._destroy()

    def test_cleared_log_can_start_at_any_index(self, tmp_path):
        journal = filled_journal(tmp_path)
        journal.clear()
        assert journal.last_index == 0
        journal.add(b"a", 100, 5)
        journal.add(b"b", 101, 5)
        journal = reopen(journal, tmp_path)
        assert contents(journal) == [(b"a", 100, 5), (b"b", 101, 5)]
        journal._destroy()

    def test_oversized_entry_gets_larger_segment(self, tmp_path):
        journal = filled_journal(tmp_path, 2)
        journal.add(b"x" * 10_000, 3, 1)
        journal = reopen(journal, tmp_path)
        assert len(journal[-1][0]) == 10_000
        journal._destroy()

    def test_commit_index_is_written_by_timer_and_capped_at_log_end(self, tmp_path):
        journal = filled_journal(tmp_path, 5)
        journal.setRaftCommitIndex(4)
        journal.onOneSecondTimer()
        size = journal._segments[-1].end
        journal.onOneSecondTimer()
        assert journal._segments[-1].end == size
        journal = reopen(journal, tmp_path)
        assert journal.getRaftCommitIndex() == 4
        journal.deleteEntriesFrom(1)
        journal = reopen(journal, tmp_path)
        assert journal.getRaftCommitIndex() == 1
        journal._destroy()

    def test_directory_lock_rejects_second_opener(self, tmp_path):
        journal = open_journal(tmp_path)
        with pytest.raises(OSError, match="in use"):
            open_journal(tmp_path)
        journal._destroy()
        open_journal(tmp_path)._destroy()

    def test_sync_flushes_each_dirty_file_once(self, tmp_path, monkeypatch):
        journal = open_journal(tmp_path)
        journal.setCurrentTerm(1, None)
        journal.sync()
        calls = []
        monkeypatch.setattr("flashblocks.raft.journal.os.fdatasync", calls.append)
        journal.sync()
        assert calls == []
        for changes, files in (
            ([lambda: journal.add(b"x", 1, 1), lambda: journal.add(b"x", 2, 1)], [journal._file]),
            ([lambda: journal.setCurrentTerm(2, None), lambda: journal.setCurrentTerm(2, "n1")], [journal._vote_file]),
        ):
            for change in changes:
                change()
            journal.sync()
            journal.sync()
            assert calls == files
            calls.clear()
        journal._destroy()

    def test_disk_is_slow_after_consecutive_slow_writes(self, tmp_path, monkeypatch):
        journal = open_journal(tmp_path)
        journal.add(b"x", 1, 1)
        journal.sync()
        now = [0.0]
        monkeypatch.setattr("flashblocks.raft.journal.time.monotonic", lambda: now[0])
        took_s = SLOW_WRITE_S * 1.1
        for calls in ("os.pwritev", "os.fdatasync"):  # either call may be the slow one
            call = getattr(os, calls.removeprefix("os."))

            def slow(*arguments, call=call):
                now[0] += took_s
                return call(*arguments)

            with monkeypatch.context() as context:
                context.setattr(f"flashblocks.raft.journal.{calls}", slow)
                for write in range(SLOW_WRITES):
                    assert not journal.is_slow()
                    journal.add(b"x", journal.last_index + 1, 1)
                    journal.sync()
                    assert journal.is_slow() == (write == SLOW_WRITES - 1)
            journal.add(b"x", journal.last_index + 1, 1)
            journal.sync()
            assert not journal.is_slow()
        journal._destroy()

    def test_reopened_journal_syncs_writes_of_killed_process(self, tmp_path, monkeypatch):
        journal = filled_journal(tmp_path, 3)
        journal.setCurrentTerm(1, "n1")
        journal = reopen(journal, tmp_path)
        calls = []
        monkeypatch.setattr("flashblocks.raft.journal.os.fdatasync", calls.append)
        journal.sync()
        assert sorted(calls) == sorted([journal._file, journal._vote_file])
        journal._destroy()


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("add"), st.integers(0, 400)),
            st.tuples(st.just("cut"), st.integers(0, 30)),
            st.tuples(st.just("base"), st.integers(0, 30)),
            st.tuples(st.just("clear"), st.just(0)),
            st.tuples(st.just("reopen"), st.just(0)),
        ),
        max_size=40,
    )
)
def test_journal_matches_list_model(tmp_path_factory, steps):
    directory = tmp_path_factory.mktemp("journal")
    journal = open_journal(directory)
    model = []
    next_index = 1
    try:
        for step, number in steps:
            if step == "add":
                next_index = model[-1][1] + 1 if model else next_index
                entry = (bytes([next_index % 256]) * number, next_index, 1)
                journal.add(*entry)
                model.append(entry)
            elif step == "cut" and number < len(model):
                journal.deleteEntriesFrom(number)
                del model[number:]
            elif step == "base" and number < len(model):
                journal.deleteEntriesTo(number)
                del model[:number]
            elif step == "clear":
                journal.clear()
                next_index = model[-1][1] + 5 if model else next_index
                model.clear()
            elif step == "reopen":
                journal = reopen(journal, directory)
            assert contents(journal) == model
            assert journal.entry_bytes == sum(len(entry[0]) for entry in model)
        journal = reopen(journal, directory)
        assert contents(journal) == model
    finally:
        journal._destroy()


class TestDamage:
    @pytest.mark.extended
    def test_flipped_bit_is_detected_or_harmless(self, tmp_path):
        journal = filled_journal(tmp_path, 12, command_bytes=40)
        before = contents(journal)
        journal._destroy()
        rejected = 0
        for path in segments(tmp_path):
            original = path.read_bytes()
            for position in range(0, len(original), 3):
                altered = bytearray(original)
                altered[position] ^= 1 << position % 8
                path.write_bytes(altered)
                try:
                    journal = open_journal(tmp_path)
                except JournalDamaged:
                    rejected += 1
                else:
                    assert contents(journal) == before
                    journal._destroy()
            path.write_bytes(original)
        assert rejected > 100

    def test_torn_last_record_is_dropped_and_overwritten(self, tmp_path):
        journal = filled_journal(tmp_path, 5)
        end = journal._segments[-1].end
        journal._destroy()
        path = segments(tmp_path)[-1]
        data = path.read_bytes()
        path.write_bytes(data[: end - 10] + bytes(len(data) - end + 10))
        journal = open_journal(tmp_path)
        assert [entry[1] for entry in contents(journal)] == [1, 2, 3, 4]
        journal.add(b"again", 5, 2)
        journal = reopen(journal, tmp_path)
        assert journal[-1] == (b"again", 5, 2)
        journal._destroy()

    @pytest.mark.parametrize("command_bytes", [3, 470, 3000])
    def test_record_with_unwritten_sector_is_dropped(self, tmp_path, command_bytes):
        for entries in range(1, 30, 4):
            directory = tmp_path / str(entries)
            journal = open_journal(directory, 200_000)
            for index in range(1, entries + 1):
                journal.add(b"synced!" * 5, index, 1)
            start = journal._segments[-1].end
            journal.add(b"\xff" * command_bytes, entries + 1, 1)
            end = journal._segments[-1].end
            journal._destroy()
            path = segments(directory)[-1]
            whole = path.read_bytes()
            for sector in range(start - start % 512, end, 512):
                missing = range(max(sector, start), min(sector + 512, end))
                path.write_bytes(whole[: missing.start] + bytes(len(missing)) + whole[missing.stop :])
                journal = open_journal(directory, 200_000)
                assert [index for _, index, _ in contents(journal)] == list(range(1, entries + 1))
                journal.add(b"again", entries + 1, 2)
                journal = reopen(journal, directory)
                assert journal[-1] == (b"again", entries + 1, 2)
                journal._destroy()

    def test_rejects_truncated_segment(self, tmp_path):
        filled_journal(tmp_path)._destroy()
        path = segments(tmp_path)[-1]
        os.truncate(path, path.stat().st_size - 1)
        with pytest.raises(JournalDamaged):
            open_journal(tmp_path)

    def test_rejects_missing_segment(self, tmp_path):
        filled_journal(tmp_path)._destroy()
        segments(tmp_path)[1].unlink()
        with pytest.raises(JournalDamaged, match="is missing"):
            open_journal(tmp_path)

    def test_rejects_foreign_segment_file(self, tmp_path):
        filled_journal(tmp_path)._destroy()
        (tmp_path / "log-copy.segment").write_bytes(b"")
        with pytest.raises(JournalDamaged):
            open_journal(tmp_path)

    @pytest.mark.parametrize(
        "damage", [b"", b"\x00", lambda data: data[:-1], lambda data: bytes([data[0] ^ 1]) + data[1:]]
    )
    def test_rejects_damaged_vote_file(self, tmp_path, damage):
        journal = open_journal(tmp_path)
        journal.setCurrentTerm(3, "n1")
        journal._destroy()
        vote = tmp_path / "vote"
        vote.write_bytes(damage(vote.read_bytes()) if callable(damage) else damage)
        with pytest.raises(JournalDamaged):
            open_journal(tmp_path)

    def test_quarantine_keeps_vote_and_marks_node_as_rejoining(self, tmp_path):
        journal = filled_journal(tmp_path)
        journal.setCurrentTerm(3, "n1")
        journal._destroy()
        (tmp_path / "snapshot").write_bytes(b"x")
        aside = quarantine_journal(tmp_path)
        assert aside.name == "damaged-1"
        assert len(segments(aside)) > 1
        assert (aside / "snapshot").exists()
        assert (tmp_path / "rejoining").exists()
        journal = open_journal(tmp_path)
        assert (len(journal), journal.getCurrentTerm(), journal.getVotedForNodeId()) == (0, 3, "n1")
        journal._destroy()
        (tmp_path / "vote").write_bytes(b"damaged")
        assert quarantine_journal(tmp_path).name == "damaged-2"
        assert not (tmp_path / "vote").exists()

    def test_half_created_segment_is_removed(self, tmp_path):
        filled_journal(tmp_path, 3)._destroy()
        (tmp_path / "log-00000099.new").write_bytes(b"half")
        journal = open_journal(tmp_path)
        assert len(journal) == 3
        assert not (tmp_path / "log-00000099.new").exists()
        journal._destroy()


class TestDiskSpace:
    def test_insufficient_space_raises_journal_full_and_creates_nothing(self, tmp_path):
        with pytest.raises(JournalFull, match="free"):
            open_journal(tmp_path, free=2**60)
        assert segments(tmp_path) == []

    def test_full_journal_keeps_existing_entries(self, tmp_path, monkeypatch):
        journal = filled_journal(tmp_path, 5)
        before = contents(journal)
        monkeypatch.setattr(journal, "_free_space_bytes_min", 2**60)
        with pytest.raises(JournalFull):
            journal.add(b"x" * SEGMENT_BYTES, 6, 1)
        assert contents(journal) == before
        monkeypatch.undo()
        journal.add(b"x" * SEGMENT_BYTES, 6, 1)
        journal = reopen(journal, tmp_path)
        assert len(journal) == 6
        journal._destroy()

    @pytest.mark.parametrize(
        ("code", "expected"), [(errno.ENOSPC, JournalFull), (errno.EDQUOT, JournalFull), (errno.EIO, StorageError)]
    )
    def test_write_errors_map_to_storage_error_types(self, tmp_path, monkeypatch, code, expected):
        journal = filled_journal(tmp_path, 2)

        def fails(*_: object) -> int:
            raise OSError(code, os.strerror(code))

        monkeypatch.setattr("flashblocks.raft.journal.os.pwritev", fails)
        with pytest.raises(expected) as caught:
            journal.add(b"x", 3, 1)
        assert type(caught.value) is expected
        assert len(journal) == 2
        journal._destroy()

    @pytest.mark.extended
    @pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")
    def test_full_file_system_raises_error_instead_of_signal(self, tmp_path):
        with small_file_system(tmp_path):
            journal = open_journal(tmp_path, segment_bytes=64 * 1024)
            index = 0
            with pytest.raises(JournalFull):
                while index < 1000:
                    journal.add(b"x" * 10_000, index + 1, 1)
                    index += 1
            assert 5 < len(journal) < 30
            before = contents(journal)
            journal = reopen(journal, tmp_path)
            assert contents(journal) == before
            with pytest.raises(JournalFull):
                for _ in range(1000):
                    journal.add(b"x" * 10_000, len(journal) + 1, 1)
            journal._destroy()

    def test_segment_is_preallocated(self, tmp_path):
        journal = open_journal(tmp_path, segment_bytes=1_000_000)
        status = segments(tmp_path)[0].stat()
        assert status.st_size == 1_000_000
        assert status.st_blocks * 512 >= 1_000_000
        journal._destroy()

    @pytest.mark.extended
    @pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")
    def test_full_disk_fails_only_when_next_segment_is_needed(self, tmp_path):
        with small_file_system(tmp_path):
            journal = open_journal(tmp_path, segment_bytes=64 * 1024)
            with (tmp_path / "ballast").open("wb", buffering=0) as ballast, pytest.raises(OSError, match="No space"):
                while True:
                    ballast.write(bytes(4096))
            room = 64 * 1024 - SEGMENT_HEADER_BYTES
            fit = room // (RECORD_OVERHEAD_BYTES + 1000)
            for index in range(1, fit + 1):
                journal.add(b"x" * 1000, index, 1)
            before = contents(journal)
            with pytest.raises(JournalFull):
                journal.add(b"x" * 1000, fit + 1, 1)
            assert [path.name for path in tmp_path.glob("log-*")] == ["log-00000001.segment"]
            journal = reopen(journal, tmp_path)
            assert contents(journal) == before
            journal._destroy()


def test_only_a_lack_of_space_counts_as_a_full_disk():
    assert is_disk_full(JournalFull())
    assert is_disk_full(OSError(errno.ENOSPC, "full"))
    assert not is_disk_full(OSError(errno.EIO, "broken"))
    assert not is_disk_full(JournalDamaged())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("dropped", range(30))
def test_compaction_deletes_exactly_the_segments_before_the_first_kept_entry(tmp_path, dropped, restarts):
    journal = filled_journal(tmp_path)
    if restarts:
        journal._destroy()
        journal = open_journal(tmp_path)
    kept = journal[dropped:]
    journal.deleteEntriesTo(dropped)
    assert (journal[:], journal.entry_bytes) == (kept, 100 * len(kept))
    journal._destroy()
    assert kept[0][0] in min(tmp_path.glob("log-*.segment")).read_bytes()
    journal = open_journal(tmp_path)
    assert journal[:] == kept
    journal._destroy()


def test_failed_sync_drops_the_pages_that_the_disk_may_not_have(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.EIO, "Input/output error")

    advice = []
    journal = filled_journal(tmp_path, entries=1)
    monkeypatch.setattr(os, "fdatasync", fail)
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, *rest: advice.append(rest))
    with pytest.raises(OSError, match="Input/output error"):
        journal.sync()
    assert advice == [(0, 0, os.POSIX_FADV_DONTNEED)]  # a length of 0 is the whole file
    journal._destroy()


def test_vote_and_sync_mark_fill_exactly_one_sector(tmp_path):
    journal = open_journal(tmp_path)
    assert (journal.getRaftCommitIndex(), journal.entry_bytes, journal.is_slow()) == (1, 0, False)
    journal.setCurrentTerm(3, "x" * 64)
    journal.sync()
    journal._destroy()
    journal._destroy()
    assert [(tmp_path / name).stat().st_size for name in ("vote", "synced")] == [512, 512]


def test_sync_record_follows_a_sync_of_the_log_although_the_vote_was_synced_in_between(tmp_path):
    journal = filled_journal(tmp_path, entries=1)
    journal.deleteEntriesFrom(1)
    journal.sync()
    journal.setCurrentTerm(2, None)
    journal.sync()
    journal.add(b"second", 2, 2)
    journal._destroy()
    records = read_segment((tmp_path / "log-00000001.segment").read_bytes(), 1, last=True)
    assert [record.kind for record in records] == [RecordKind.ENTRY, RecordKind.TRUNCATE, RecordKind.ENTRY]


def test_record_may_fill_its_segment(tmp_path):
    journal = open_journal(tmp_path)
    journal.add(bytes(SEGMENT_BYTES - SEGMENT_HEADER_BYTES - RECORD_OVERHEAD_BYTES), 1, 1)
    journal._destroy()
    assert len(list(tmp_path.glob("log-*"))) == 1


def test_gap_between_entries_is_damage(tmp_path):
    journal = open_journal(tmp_path)
    for index in (5, 6, 7, 9):
        journal.add(b"x", index, 1)
    journal._destroy()
    with pytest.raises(JournalDamaged, match="entry 9 follows 7"):
        open_journal(tmp_path)


@pytest.mark.parametrize(
    ("function", "result", "write"),
    [
        ("pwrite", OSError(errno.EIO, "I/O error"), lambda journal: journal.setCurrentTerm(2, "a")),
        ("pwritev", 1, lambda journal: journal.add(b"entry", 2, 1)),
        ("posix_fallocate", OSError(errno.ENOSPC, "full"), lambda journal: journal.add(bytes(SEGMENT_BYTES), 2, 1)),
    ],
    ids=["vote", "short write", "new segment"],
)
def test_failed_write_is_reported_and_leaves_no_entry_or_file(tmp_path, monkeypatch, function, result, write):
    journal = filled_journal(tmp_path, entries=1)
    journal.setCurrentTerm(1, None)
    files = set(tmp_path.iterdir())
    with monkeypatch.context() as patch:
        patch.setattr(os, function, Mock(side_effect=[result]))
        with pytest.raises(StorageError):
            write(journal)
    assert (journal.last_index, set(tmp_path.iterdir())) == (1, files)
    journal._destroy()


def test_compaction_after_a_restart_keeps_the_segments_of_the_remaining_entries(tmp_path):
    filled_journal(tmp_path)._destroy()
    journal = open_journal(tmp_path)
    journal.deleteEntriesTo(2)
    journal._destroy()
    journal = open_journal(tmp_path)
    assert [index for _, index, _ in journal[:]] == list(range(3, 31))
    journal._destroy()


def test_changed_vote_that_still_decodes_is_damage(tmp_path):
    journal = filled_journal(tmp_path, entries=1)
    journal.setCurrentTerm(1, "sequencer-0")
    journal._destroy()
    vote = tmp_path / "vote"
    vote.write_bytes(vote.read_bytes().replace(b"sequencer-0", b"sequencer-1"))
    with pytest.raises(JournalDamaged):
        open_journal(tmp_path)


def test_older_large_entries_are_read_from_disk_instead_of_kept_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "CACHE_BYTES_MAX", 100_000)
    entries = [(bytes([index]) * 50_000, index, 1 + index // 10) for index in range(1, 21)]
    tracemalloc.start()
    try:
        filled_journal(tmp_path, 20, 50_000)._destroy()
        journal = open_journal(tmp_path)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 500_000
    assert (contents(journal), journal.entry_bytes) == (entries, 1_000_000)
    assert [journal.read_entries(3, size) for size in (1, 100_000, 149_999)] == [entries[2:3], *[entries[2:4]] * 2]
    journal._destroy()


def test_damaged_entry_is_reported_instead_of_read(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "CACHE_BYTES_MAX", 0)
    journal = filled_journal(tmp_path, 2, LARGE_ENTRY_BYTES)
    path = segments(tmp_path)[1]
    path.write_bytes(path.read_bytes().replace(bytes([1]) * 1000, bytes(1000), 1))
    with pytest.raises(JournalDamaged, match="the record of entry 1 is damaged"):
        journal.read(1)
    journal._destroy()
