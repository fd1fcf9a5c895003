"""The events of a data directory stay within a limit, however often its hostname changes."""

import os
from contextlib import closing

import pytest

from flashblocks.actors.cluster import event_files
from flashblocks.tracing.events import CLUSTER, Event, Kind, read_events, record_event


@pytest.mark.parametrize(("padding_bytes", "starts_kept"), [(0, 4), (event_files.HOST_BYTES_MIN, 3)])
def test_events_of_the_oldest_hostnames_are_evicted(tmp_path, monkeypatch, padding_bytes, starts_kept):
    monkeypatch.setattr(event_files, "OTHER_HOSTS_BYTES_MAX", 3 * event_files.HOST_BYTES_MIN)
    for start in range(7, 13):
        monkeypatch.setattr("socket.gethostname", lambda start=start: f"container-{start}")
        with closing(event_files.create_event_tracer(tmp_path)) as tracer:
            record_event(tracer, Event(Kind.OPERATOR, CLUSTER, start, start, "up"))
            tracer.flush()
        for path in tmp_path.glob(f"events/host-container-{start}/traces/*"):
            path.write_bytes(path.read_bytes() + b" " * padding_bytes)
            os.utime(path, (start, start))
    assert {span.start for span in read_events(tmp_path, 0)} == set(range(13 - starts_kept, 13))
    assert len(os.listdir(tmp_path / "events")) == starts_kept


def test_another_programs_directory_is_not_evicted(tmp_path, monkeypatch):
    monkeypatch.setattr(event_files, "OTHER_HOSTS_BYTES_MAX", 0)
    (other := tmp_path / "events" / "host-party" / "traces").mkdir(parents=True)
    (other / "guests.jsonl").touch()
    event_files.create_event_tracer(tmp_path).close()
    assert (other / "guests.jsonl").exists()
