"""Fault points: disabled by default, crashing when armed, and clock and disk faults controlled by files."""

import os
import signal
import subprocess
import sys
import time

import pytest

from flashblocks.actors.component import fault_points
from flashblocks.actors.component.fault_points import (
    BEFORE_PUBLISH,
    FAULT_POINTS,
    FAULT_POINTS_VARIABLE,
    FaultParameter,
    marker_file,
    with_clock_offset,
)


def test_fault_points_are_disabled_without_the_variable(monkeypatch, tmp_path):
    monkeypatch.setattr(fault_points, "_directory", "")
    marker_file(tmp_path, os.getpid(), BEFORE_PUBLISH).touch()
    for place in FAULT_POINTS:
        fault_points.crash_if_armed(place)
    before = time.time, os.fdatasync
    fault_points.install_fault_hooks()
    assert (time.time, os.fdatasync) == before


@pytest.mark.parametrize("place", FAULT_POINTS)
def test_armed_fault_point_kills_the_process_once(tmp_path, place):
    program = (
        "import sys; from flashblocks.actors.component import fault_points as f;"
        "print('up', flush=True); sys.stdin.readline(); f.crash_if_armed('another'); print('alive', flush=True);"
        f"f.crash_if_armed({place!r}); print('never', flush=True)"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", program],
        env={**os.environ, FAULT_POINTS_VARIABLE: str(tmp_path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdout.readline() == b"up\n"
    marker_file(tmp_path, process.pid, place).touch()
    out, _ = process.communicate(b"\n", timeout=30)
    assert (out, process.returncode) == (b"alive\n", -signal.SIGKILL)
    assert list(tmp_path.iterdir()) == []


def test_state_diverges_only_while_armed(monkeypatch, tmp_path):
    minted = []
    monkeypatch.setattr(fault_points, "_directory", str(tmp_path))
    armed = tmp_path / f"{os.getpid()}.{fault_points.DIVERGES}"
    for step in (armed.exists, armed.touch, armed.unlink):
        step()
        fault_points.diverge_if_armed(lambda address, wei: minted.append((address, wei)))
    assert minted == [(fault_points.DIVERGED_ACCOUNT, 1)]


def test_parameter_follows_its_file(tmp_path):
    ticks = iter(range(100))
    parameter = FaultParameter(tmp_path / "dial", lambda: float(next(ticks)))
    clock = with_clock_offset(lambda: 1000.0, parameter)
    assert clock() == 1000.0
    (tmp_path / "dial").write_text("-2.0")
    assert clock() == 998.0
    (tmp_path / "dial").write_text("nonsense")
    assert clock() == 1000.0
    (tmp_path / "dial").write_text("2")
    assert clock() == 1002.0
    (tmp_path / "dial").unlink()
    assert clock() == 1000.0


def test_parameter_file_reads_are_rate_limited(tmp_path):
    parameter = FaultParameter(tmp_path / "dial", lambda: 5.0)
    assert parameter.read() == 0.0
    (tmp_path / "dial").write_text("2")
    assert parameter.read() == 0.0


def test_slow_disk_delays_syncs_but_not_writes(tmp_path, monkeypatch):
    slept, synced = [], []
    monkeypatch.setattr(fault_points, "_directory", str(tmp_path))
    monkeypatch.setattr(fault_points.time, "sleep", slept.append)
    monkeypatch.setattr(time, "time", time.time)  # restores the clock afterwards
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    (tmp_path / f"{os.getpid()}.slow-disk").write_text("0.05")
    fault_points.install_fault_hooks()
    with open(tmp_path / "file", "w+b") as file:
        os.pwrite(file.fileno(), b"abc", 0)
        os.fdatasync(file)
        os.fsync(file)
    assert synced == [file, file]
    assert slept == [0.05, 0.05]
