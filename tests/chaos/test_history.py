"""Tests that a saved history can be read back, even if its writer was killed in the middle of a line."""

from pathlib import Path

import pytest

from flashblocks.chaos import history
from flashblocks.chaos.history import GapAnnounced

EVENTS = [GapAnnounced(at=float(number), source="a", number=number, index_from=1, index_to=2) for number in range(3)]


def test_truncated_last_line_is_skipped(tmp_path: Path) -> None:
    path = tmp_path / "kept.jsonl"
    history.write(path, EVENTS)
    whole = path.read_bytes()
    assert list(history.read(path)) == EVENTS
    path.write_bytes(whole[:-9])
    assert list(history.read(path)) == EVENTS[:-1]
    path.write_bytes(whole.replace(b"\n", b"\r\n"))
    assert list(history.read(path)) == EVENTS


def test_malformed_line_is_reported_with_its_number() -> None:
    with pytest.raises(ValueError, match=r"^line 2: "):
        list(history.decode("\n{}\n\n"))
