"""The progress file on a full disk."""

from contextlib import closing
from pathlib import Path

from flashblocks.actors.cluster.progress import ProgressReader, ProgressWriter


def test_event_is_dropped_on_a_full_disk():
    with closing(ProgressWriter(Path("/dev/full"), 0)) as writer:
        assert writer.emit("component-ended") is None


def test_event_that_was_cut_short_is_skipped(tmp_path):
    path = tmp_path / "progress.jsonl"
    path.write_bytes(b'{"event":"compo{"event":"lost"}\n{"event":"ready"}\n')
    assert ProgressReader(path).read_new() == [{"event": "ready"}]
