"""Tests that a saved history can be read back, even if its writer was killed, and that other files are explained."""

from pathlib import Path

import msgspec
import pytest

from flashblocks.chaos import history
from flashblocks.chaos.history import EvidenceMissing, GapAnnounced
from flashblocks.chaos.reports.result_store import load_results
from flashblocks.chaos.target import DrillError
from tests.chaos.other_files import OTHER_FILES

EVENTS = [GapAnnounced(at=float(number), source="a", number=number, index_from=1, index_to=2) for number in range(3)]


def test_truncated_last_line_becomes_a_doubt(tmp_path: Path) -> None:
    path = tmp_path / "kept.jsonl"
    history.write(path, EVENTS)
    whole = path.read_bytes()
    assert list(history.read(path)) == EVENTS
    doubt = EvidenceMissing(1.0, "the file is truncated in line 3, so the end of the run is missing")
    for cut_bytes in range(2, len(whole) // len(EVENTS)):
        path.write_bytes(whole[:-cut_bytes])
        assert list(history.read(path)) == [*EVENTS[:-1], doubt]
    path.write_bytes(whole.replace(b"\n", b"\r\n"))
    assert list(history.read(path)) == EVENTS


def test_malformed_line_is_reported_with_its_number() -> None:
    event = msgspec.json.encode(EVENTS[0]).decode()
    for rest in ("{}", "the end", event.replace("}", ",}"), f"{event[:20]}\n{event}\n"):
        with pytest.raises(ValueError, match=r"^line 3 is not an event"):
            list(history.decode(f"{event}\n\n{rest}"))


@pytest.mark.parametrize("name", OTHER_FILES)
def test_other_file_is_reported_with_the_cause(name: str, tmp_path: Path) -> None:
    content, cause = OTHER_FILES[name]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DrillError, match=f"{name}: {cause}"):
        load_results(tmp_path / name)
