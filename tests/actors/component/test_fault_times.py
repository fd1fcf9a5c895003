"""The injector of a fault records its time where the conductors of that cluster find it."""

import os
import signal
import subprocess
import time

import pytest

from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.component import fault_times
from flashblocks.actors.component.fault_points import crash_if_exists
from flashblocks.actors.component.fault_times import TIMES_KEPT_MAX, read_fault_times, record_fault
from flashblocks.actors.hosts.signalling import send_signal


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A cluster in which this process belongs to sequencer-1, and cannot signal itself."""
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    monkeypatch.setattr(signal, "raise_signal", lambda number: None)
    monkeypatch.setattr(fault_times, "_Process", type("Process", (), {}))
    run = RunDirectory("blue")
    run.create()
    run.pid_dir.mkdir()
    fault_times.set_own_group(run.path, "sequencer-1")
    return run


@pytest.mark.parametrize(("number", "count"), [(signal.SIGKILL, 1), (signal.SIGSTOP, 1), (signal.SIGCONT, 0)])
def test_a_signal_is_a_fault_of_the_victims_group(run, number, count):
    with subprocess.Popen(["sleep", "600"]) as victim:
        for pid, group in ((victim.pid, "sequencer-0"), (os.getpid(), "sequencer-1")):
            (run.pid_dir / f"{group}.builder").write_text(format_pid_file(pid, serving=True))
        before = time.monotonic()
        try:
            send_signal(run.pid_dir, victim.pid, number)
        finally:
            victim.kill()
    assert [before <= at <= time.monotonic() for at in read_fault_times("sequencer-0")] == [True] * count
    assert read_fault_times("sequencer-1") == []


def test_a_crash_at_a_fault_point_is_recorded(run, tmp_path):
    (tmp_path / "armed").touch()
    crash_if_exists(tmp_path / "armed")
    assert len(read_fault_times("sequencer-1")) == 1


def test_only_the_latest_faults_are_kept_and_a_failed_write_is_ignored(run):
    for _ in range(TIMES_KEPT_MAX + 1):
        record_fault(run.path, "sequencer-0")
    record_fault(run.path / "removed", "sequencer-0")
    assert len(read_fault_times("sequencer-0")) == TIMES_KEPT_MAX
