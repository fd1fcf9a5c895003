"""Tests for the disk budget that a cluster's components share, at a small scale."""

import os
from pathlib import Path

import pytest

from flashblocks.actors.cluster.ports import GROUPS_MAX
from flashblocks.tracing import disk_budget, names, rotating_file
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.log_sinks import LOG_FILE_BYTES_MAX, LOG_FILES_KEPT_MAX
from flashblocks.tracing.otlp_json import FAILOVERS_FILE_SIZE_BYTES_MAX, FILE_SIZE_BYTES_MAX, FILES_KEPT_MAX
from flashblocks.tracing.reader import read_files
from flashblocks.tracing.rotating_file import RotatingFile
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from flashblocks.tracing.window import read_window
from tests.tracing.tracer_harness import record_failover

BUDGET = 30_000
LINE = b"x" * 99 + b"\n"


@pytest.fixture(autouse=True)
def small_budget(tmp_path, monkeypatch):
    (tmp_path / disk_budget.RECORD_FILE).touch()
    monkeypatch.setattr(disk_budget, "_cluster_dir", tmp_path)
    monkeypatch.setattr(disk_budget, "TRACES_BYTES_MAX", BUDGET)
    monkeypatch.setattr(disk_budget, "LOGS_BYTES_MAX", BUDGET)
    monkeypatch.setattr(rotating_file, "BUDGET_CHECK_BYTES_MIN", len(LINE))


def used_bytes(directory):
    return sum(path.stat().st_size for path in directory.glob("*/**/*.*"))


@pytest.mark.parametrize("groups", [1, 3, pytest.param(GROUPS_MAX, marks=pytest.mark.extended)])
@pytest.mark.parametrize("name", ["sequencer-{0}/builder/traces/builder-sequencer-{0}.jsonl", "logs/op-node-{0}.log"])
def test_any_number_of_writers_stay_within_the_budget(tmp_path, name, groups):
    files = [RotatingFile(tmp_path / name.format(group), BUDGET, FILES_KEPT_MAX) for group in range(groups)]
    for _ in range(600 // groups):
        for file in files:
            file.append(LINE)
        assert used_bytes(tmp_path) <= BUDGET
    assert used_bytes(tmp_path) >= BUDGET / 3


def test_a_failover_outlasts_empty_blocks(tmp_path):
    tracer = create_tracer("conductor", "sequencer-1", tmp_path / "sequencer-1" / "conductor", {})
    record_failover(FailoverTrace(StageRecorder(tracer), 901, "sequencer-1"), 4, 50.0)
    tracer.flush(60)
    failover = read_files(tmp_path)
    for at in range(100, 180):
        tracer.record_standalone(names.BLOCK, at, at + 1, {})
        tracer.flush(60)
    tracer.close()
    spans = read_files(tmp_path)
    assert [span for span in spans if span.name != names.BLOCK] == failover != []
    kept = sorted(round(span.start) for span in spans if span.name == names.BLOCK)
    assert kept[0] > 100 and kept == list(range(kept[0], 180))
    assert "older files were deleted" in read_window(tmp_path, 0, 200).notes[0]


def test_a_noisy_log_does_not_evict_a_quiet_one(tmp_path):
    quiet, noisy = (RotatingFile(tmp_path / "logs" / f"{name}-0.jsonl", BUDGET, LOG_FILES_KEPT_MAX) for name in "ab")
    for file in [noisy, *[quiet] * 100, *[noisy] * 600]:
        file.append(LINE)
    assert b"".join(map(Path.read_bytes, tmp_path.glob("logs/a-*"))) == LINE * 100


def write_old(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(bytes(BUDGET))
    os.utime(path, (0, 0))
    return path


def test_files_of_removed_components_and_earlier_releases_are_evicted(tmp_path):
    logs = tmp_path / "logs"
    RotatingFile(logs / "builder-8.jsonl", BUDGET, 2).append(LINE)
    for name in ("builder-8.jsonl", "builder-0.jsonl.1"):  # an earlier release has not recorded the second
        write_old(logs / name)
    RotatingFile(logs / "builder-0.jsonl", BUDGET, 2).append(LINE)
    assert {path.name for path in logs.iterdir() if path.stat().st_size} == {"builder-0.jsonl"}


def test_other_programs_files_are_neither_evicted_nor_counted(tmp_path):
    logs = ("notes.txt", "shop-20261231.log", "builder-20261231.log", "ingress-1.log", "builder-0.log", "l1-0.jsonl.1")
    others = [write_old(tmp_path / "logs" / name) for name in logs]
    others.append(write_old(tmp_path / "copy/builder/traces/builder-sequencer-0.jsonl"))
    for name in ("logs/builder-0.jsonl", "sequencer-0/builder/traces/builder-sequencer-0.jsonl"):
        file = RotatingFile(tmp_path / name, BUDGET, 2)
        for _ in range(100):
            file.append(LINE)
        assert (tmp_path / name).read_bytes() == LINE * 100
    assert [path.stat().st_size for path in others] == [BUDGET] * len(others)


def test_a_writer_does_not_make_a_directory_count_as_a_clusters(tmp_path):
    (tmp_path / disk_budget.RECORD_FILE).unlink()
    RotatingFile(tmp_path / "logs" / "Keeper-0.jsonl", BUDGET, 2).append(LINE)  # before the hosts check the directory
    assert os.listdir(tmp_path) == ["logs"]


def test_the_limits_of_single_files_fit_the_budget():
    failovers = FILES_KEPT_MAX * FAILOVERS_FILE_SIZE_BYTES_MAX
    assert GROUPS_MAX * failovers <= disk_budget.FAILOVERS_BYTES_MAX
    standalone = FILES_KEPT_MAX * FILE_SIZE_BYTES_MAX + LOG_FILES_KEPT_MAX * LOG_FILE_BYTES_MAX
    assert 5 * standalone + failovers <= disk_budget.TOTAL_BYTES_MAX  # a group that `flashblocks run` starts
