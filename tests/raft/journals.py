"""Journals with small segments."""

from pathlib import Path

from flashblocks.raft.journal import Journal

SEGMENT_BYTES = 2_000


def open_journal(directory: Path, segment_bytes: int = SEGMENT_BYTES, *, free: int = 1) -> Journal:
    return Journal(directory, segment_bytes, free)


def filled_journal(directory: Path, entries: int = 30, command_bytes: int = 100) -> Journal:
    journal = open_journal(directory)
    for index in range(1, entries + 1):
        journal.add(bytes([index % 251]) * command_bytes, index, 1 + index // 10)
    return journal


def segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("log-*.segment"))
