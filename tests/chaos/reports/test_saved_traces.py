"""The commands of a report show its failovers after the cluster's files are gone."""

import html
import json
import os
import re
import shlex
import shutil
import time

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.chaos.history import FailoverTraced
from flashblocks.chaos.reports import saved_traces
from flashblocks.chaos.reports.report import Report
from flashblocks.cli.main import main
from flashblocks.cli.trace.command import find_trace
from flashblocks.cli.trace.source import open_cached_trace
from flashblocks.cli.trace.viewer import _around
from flashblocks.tracing.reader import read_files
from tests.chaos.histories import failover
from tests.tracing.tracer_harness import record_send, write_failover, write_fault

TX = b"\x11" * 32


@pytest.fixture(autouse=True)
def own_directories(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "runs"))


def conclude(data_dir, epoch=4):
    report = Report(failover(), data_dir)
    trace_id = write_failover(data_dir, epoch, time.time())
    report.history.append(FailoverTraced(0, 1, "leader lost", "conductor", "", 500, 500, False, epoch, trace_id))
    report.conclude()
    return report


def shown_trace(command, capsys):
    assert main([*shlex.split(command)[1:], "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["complete"]
    return found["trace_id"]


def test_the_command_of_a_report_needs_neither_the_cluster_nor_saved_files(tmp_path, capsys):
    (traced,) = conclude(tmp_path / "data").result.failovers
    shutil.rmtree(tmp_path / "data")
    assert shown_trace(traced.command, capsys) == traced.trace_id


def test_a_cached_failover_opens_with_the_faults_that_overlap_its_time(tmp_path):
    data, now = tmp_path / "data", time.time()
    write_fault(data, now - 600, now - 500)
    overlapping = {write_fault(data, now - 1, now), write_fault(data, now - 400, now + 400)}
    (traced,) = conclude(data).result.failovers
    shutil.rmtree(data)
    source = open_cached_trace(traced.trace_id)
    assert {span.trace_id for span in _around(source, find_trace(source, "last-failover"))} == overlapping


def test_a_saved_report_has_the_traces_of_its_own_time(tmp_path, capsys):
    data = tmp_path / "data"
    earlier = write_failover(data, 2, time.time() - 5)
    report = conclude(data)
    record_send(data / "rpc-0" / "rpc-node", TX, time.time())
    kept = tmp_path / "it's kept"
    (command,) = re.findall("<code>(.*) --open</code>", report.save(kept).read_text())
    for gone in (data, tmp_path / "cache"):
        shutil.rmtree(gone)
    assert shown_trace(html.unescape(command), capsys) == report.result.failovers[0].trace_id
    assert shown_trace(saved_traces.trace_command(f"0x{TX.hex()}", kept), capsys)
    assert earlier not in {span.trace_id for span in read_files(kept)}


def test_the_cache_keeps_only_the_newest_failovers(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_traces, "CACHED_TRACES_MAX", 1)
    old = conclude(tmp_path / "data", epoch=4).result.failovers[0].trace_id
    os.utime(saved_traces.cached_trace(old), (0, 0))  # file times are coarse
    new = conclude(tmp_path / "data", epoch=6).result.failovers[0].trace_id
    assert saved_traces.cached_trace(old) is None and saved_traces.cached_trace(new)


def test_a_cache_that_cannot_be_written_does_not_affect_the_report(tmp_path):
    (tmp_path / "cache").write_text("not a directory")
    assert conclude(tmp_path / "data").passed


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("summary --open", 2, "--open shows one trace"),
        ("--open summary", 2, "--open shows one trace"),
        ("--open", 2, "name what to show"),
        ("--open missing", 2, "name what to show"),
        ("--open 7", 1, "no trace of 7"),
        ("last-failover --open missing", 1, "--open: missing: program"),
        ("--open missing last-failover", 1, "--open: missing: program"),
    ],
)
def test_open_says_what_is_wrong(arguments, status, message, tmp_path, capsys):
    write_failover(tmp_path, 4, time.time())
    assert main(["trace", *arguments.split(), "--data-dir", str(tmp_path)]) == status
    assert message in capsys.readouterr().err
