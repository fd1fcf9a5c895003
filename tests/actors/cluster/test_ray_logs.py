"""Tests for trimming Ray's log files."""

import os
import subprocess

from flashblocks.actors.cluster.ray_logs import FILE_BYTES_MIN, TAIL_BYTES, record_session, session_of, trim_ray_logs

UNUSED_PID = 5_000_000  # above Linux's limit


def test_the_session_is_read_from_the_command_line(tmp_path):
    command = ["sh", "-c", "echo; read line", f"--session_dir={tmp_path}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as raylet:
        raylet.stdout.readline()
        assert session_of([UNUSED_PID, os.getpid(), raylet.pid]) == tmp_path


def test_the_oldest_files_that_are_no_longer_written_are_deleted(tmp_path):
    live = ["new/logs/raylet.out", f"new/logs/worker-ab-01000000-{os.getpid()}.err"]
    finished = ["old/logs/raylet.out", "new/logs/raylet.1.out", "new/logs/monitor.log.2"]
    finished += [f"new/logs/events/event_CORE_WORKER_{UNUSED_PID + number}.log" for number in range(5)]
    for at, name in enumerate(live + finished):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (at, at))
    trim_ray_logs([tmp_path / "old", tmp_path / "new"], tmp_path / "missing.log", 8 * FILE_BYTES_MIN)
    assert [name for name in live + finished if (tmp_path / name).exists()] == live + finished[-2:]


def test_the_largest_open_file_keeps_its_last_lines(tmp_path):
    (tmp_path / "logs").mkdir()
    smaller = tmp_path / "logs" / "gcs_server.out"
    smaller.write_bytes(bytes(2 * TAIL_BYTES))
    with (tmp_path / "supervisor.log").open("ab", buffering=0) as file:
        file.write(b"".join(b"line %d\n" % number for number in range(100_000)))
        trim_ray_logs([tmp_path], tmp_path / "supervisor.log", 8 * TAIL_BYTES)
        file.write(b"next\n")
    kept = (tmp_path / "supervisor.log").read_bytes()
    assert kept.startswith(b"line 9") and kept.endswith(b"line 99999\nnext\n") and len(kept) < 2 * TAIL_BYTES
    assert smaller.stat().st_size == 2 * TAIL_BYTES


def test_sessions_of_earlier_watchdogs_are_remembered_while_they_exist(tmp_path):
    listing, first, deleted, last = (tmp_path / name for name in ("ray.sessions", "first", "deleted", "last"))
    for session in (first, deleted, last):
        session.mkdir()
        record_session(listing, session)
    deleted.rmdir()
    assert record_session(listing, last) == [first, last]
