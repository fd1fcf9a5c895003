"""`flashblocks trace events` on the files of a stopped cluster, and on those of several hosts."""

import argparse
import asyncio
import json
import time

import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.operations.host_traces import HostTraces
from flashblocks.cli.main import main
from flashblocks.cli.trace.source import HostFiles, TraceFiles
from flashblocks.cli.trace.timeline import show_timeline
from flashblocks.tracing.events import Event, Kind
from tests.promises.survey import missing_keys
from tests.tracing.tracer_harness import write_events, write_failover, write_fault

AT = 1_700_056_980  # 2023-11-15 14:03 UTC


@pytest.fixture
def trace(tmp_path, capsys):
    write_events(
        tmp_path,
        Event(Kind.CRASH, "proxy-0/websocket-proxy", AT - 7200, AT - 7200, "process 7 ended"),
        Event(Kind.CRASH, "rpc-0/rpc-node", AT + 1.25, AT + 1.25, "process 8 ended"),
        Event(Kind.STALL, "a/builder, b/builder, c/builder", AT + 30, AT + 33, "3 processes"),
    )
    write_fault(tmp_path, AT - 600, AT + 5)
    write_failover(tmp_path, 4, AT + 10)

    def run(*words, status=0):
        assert main(["trace", *words, "--data-dir", str(tmp_path)]) == status
        printed = capsys.readouterr()
        return printed.err if status else printed.out

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(ROOT_VARIABLE, str(tmp_path / "runs"))
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield run
    time.tzset()


def kinds(printed):
    return [each["kind"] for each in json.loads(printed)["events"]]


def test_released_json_keys_are_printed(trace):
    assert not missing_keys("trace events", json.loads(trace("events", "--json")))


def test_options_may_stand_between_the_arguments(trace):
    assert kinds(trace("events", "--json", "2023-11-15", "--around", "2s", "14:03", "UTC")) == ["fault", "crash"]


def test_id_that_resembles_a_duration_is_an_id(trace):
    assert "no trace of" in trace("12d" + "3" * 29, status=1)


def test_value_of_an_option_is_no_subject(trace, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "failover detect" in trace("last-failover", "--save", "compare")


def test_period_of_a_summary_or_comparison_selects_no_timeline(trace):
    period = "2023-11-15 23:03-23:04"
    assert trace("summary", period).startswith("Traces of the 60 s")
    assert trace("compare", period, period, status=2) == ""  # too few samples are no error


def test_comparison_needs_a_run(trace):
    assert "name what to compare" in trace("compare", status=2)


def test_time_lists_what_overlaps_it_in_the_local_zone_with_ids_that_open(trace):
    title, *rows, hint = trace("2023-11-15 14:03 UTC").splitlines()
    assert title == "4 events from 2023-11-15 23:01:00 JST to 2023-11-15 23:05:00 JST"
    assert [" ".join(row.split()[:-1]) for row in rows] == [
        "22:53:00.000 605.0 s fault sequencer-0 hang",
        "23:03:01.250 crash rpc-0/rpc-node process 8 ended",
        "23:03:10.000 0.5 s failover sequencer-0 to sequencer-1; leader lost: conductor: connection closed",
        "23:03:30.000 3.0 s stall a/builder and others 3 processes",
    ]
    assert "flashblocks trace ID --data-dir" in hint
    assert "process 8 ended" in trace(rows[1].split()[-1])
    assert "failover detect" in trace(rows[2].split()[-1])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["events"], "fault crash failover stall"),
        (["events", "--last", "3h"], "crash fault crash failover stall"),
        (["events", "--last", "10s"], "stall"),
        (["--at", str(AT), "--around", "2s"], "fault crash"),
        (["events", "2023-11-15", "14:03", "UTC"], "fault crash failover stall"),
        (["2023-11-15T23:03:08..23:03:20"], "failover"),
        (["events", "--since", "2023-11-15 23:03:06", "--until", "23:03:20"], "failover"),
        (["events", "--until", "2023-11-15 21:30"], "crash"),
    ],
)
def test_periods(trace, words, expected):
    assert kinds(trace(*words, "--json")) == expected.split()


def test_time_in_a_list_of_several_days_can_be_pasted(trace, tmp_path):
    write_events(tmp_path, Event(Kind.HOST_LOST, "10.0.0.1", AT - 86_400, AT - 86_400))
    day, clock, *_ = trace("events", "--last", "2d").splitlines()[1].split()
    assert kinds(trace(day, clock, "--json")) == ["host-lost"]


@pytest.mark.parametrize("is_tracing", [True, False])
def test_running_cluster_without_tracing_is_not_taken_for_a_quiet_one(tmp_path, capsys, is_tracing):
    if is_tracing:
        write_events(tmp_path, Event(Kind.OPERATOR, "cluster", AT - 7200, AT - 7200, "up"))
    show_timeline(TraceFiles(tmp_path), argparse.Namespace(at=str(AT), json=False), is_running=True)
    assert ("check that tracing is on" in capsys.readouterr().out) != is_tracing


def test_period_after_the_stop_says_when_that_was(trace):
    printed = trace("2023-11-16 23:03")
    assert printed.startswith("no events from") and "is from 2023-11-15 23:03:33 JST" in printed


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["25:03"], "expected a time such as 14:03"),
        (["Nov", "15", "14:03"], "expected a time such as 14:03"),
        (["noon"], "a time, events"),
        (["14:03", "--last", "5m"], "name one period"),
        (["events", "--around", "5m"], "--around needs a time"),
        (["last-failover", "--since", "14:03"], "--since applies only to"),
        (["events", "--open"], "take one trace"),
    ],
)
def test_mistakes_are_explained(trace, words, advice):
    assert advice in trace(*words, status=2)


def test_failovers_and_faults_that_were_recorded_without_events_are_listed(trace, tmp_path):
    for path in tmp_path.glob("sequencer-*/*/traces/*"):
        path.write_text("".join(line for line in path.read_text().splitlines(True) if "event.kind" not in line))
    assert kinds(trace("events", "--json")) == ["fault", "crash", "failover", "stall"]


def test_every_host_is_read_and_a_silent_one_is_named(tmp_path, capsys):
    class Agents:
        async def ask(self, host, name, arguments, timeout_s):
            if host == "silent":
                raise ClusterError("no response")
            return await handle_host_request(HostPaths(tmp_path / host, tmp_path), name, arguments)

    write_events(tmp_path / "a", Event(Kind.HOST_LOST, "silent", AT + 2, AT + 12))
    write_events(tmp_path / "b", Event(Kind.CRASH, "rpc-0/rpc-node", AT, AT))
    with asyncio.Runner() as runner:
        source = HostFiles(tmp_path / "a", HostTraces(runner, Agents(), ["a", "b", "silent"]))
        show_timeline(source, argparse.Namespace(at=str(AT), json=True), is_running=True)
    printed = capsys.readouterr().out
    assert kinds(printed) == ["crash", "host-lost"]
    assert json.loads(printed)["notes"] == ["The events that silent (no response) recorded are missing."]
