"""Tests that the HTML report is well-formed, self-contained and accurate, and tests of `drill report`."""

import json
import re
import sys
from html.parser import HTMLParser
from xml.etree import ElementTree

import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.cli import EXIT_CANNOT_RUN, app
from flashblocks.chaos.drills.catalogue import CATALOGUE
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.network import NetworkPartition
from flashblocks.chaos.faults.process import fault_events
from flashblocks.chaos.history import FaultInjected, GapAnnounced, ObservationEnded, UpgradeActivated, write
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.result_store import HISTORY_SUFFIX, REPORT_FILE, ResultStore, load_results
from flashblocks.chaos.reports.summary import format_run
from flashblocks.chaos.reports.timeline_svg import TimelineChart, TimeWindow, gap_bars
from flashblocks.chaos.target import DrillError
from tests.chaos.histories import chain, drill_started, failover, seen, stream

VOID_TAGS = {"meta", "br", "hr", "img", "link"}


class NestingChecker(HTMLParser):
    """An HTML parser that fails on improperly nested tags."""

    def __init__(self):
        super().__init__()
        self.open = []

    def handle_starttag(self, tag, attributes):
        if tag not in VOID_TAGS:
            self.open.append(tag)

    def handle_startendtag(self, tag, attributes):
        pass

    def handle_endtag(self, tag):
        assert self.open.pop() == tag


def outcome(history):
    return "kill-conductor", history, evaluate(history)


def lines_to_report(faults):
    """Return how many lines of Python it takes to evaluate and draw a history with a fault in every block."""
    blocks = range(1, faults + 1)
    events = stream(100.0, blocks, 1, "sequencer-0/conductor")
    for run in blocks:
        at = 98.5 + 2 * run
        events += FaultInjected(at, run, "kill", "builder", "sequencer-1", run), ObservationEnded(at + 1, run)
    history = [drill_started(count=faults), *sorted(events, key=lambda event: event.at), *chain(blocks)]
    lines = 0

    def count(*_):
        nonlocal lines
        lines += 1
        return count

    earlier = sys.gettrace()
    sys.settrace(count)
    try:
        render_report([outcome(history)], CATALOGUE)
    finally:
        sys.settrace(earlier)
    return lines


@pytest.mark.extended
def test_cost_of_a_report_grows_no_faster_than_its_history():
    assert lines_to_report(120) < 10 * lines_to_report(15)


def test_report_is_well_formed_and_self_contained():
    text = render_report([outcome(failover())], CATALOGUE)
    nesting = NestingChecker()
    nesting.feed(text)
    assert nesting.open == []
    assert not re.search(r"(src|href)=\"(?!#)", text)
    assert "url(" not in text and "@import" not in text and "<script" not in text
    assert "prefers-color-scheme: dark" in text


def test_report_lists_violations():
    good, bad = failover(), [*failover(), seen(109.0, 2, 1, "proxy-0 text", 0)]
    assert "all guarantees held" in render_report([outcome(good)], CATALOGUE)
    text = render_report([outcome(good), outcome(bad)], CATALOGUE)
    assert "1 of 2 failed" in text
    assert "duplicate: proxy-0 text saw 2/1 twice" in text
    assert "✗ 5" in text


def test_timeline_shows_leaders_faults_subscribers_and_gaps():
    history = [
        *failover(silence_s=0.6),
        GapAnnounced(104.0, "proxy-0 text", 2, 3, 4),
        UpgradeActivated(104.5, "lagoon", 3),
    ]
    picture = TimelineChart(history)
    root = ElementTree.fromstring(picture.overview())
    texts = [element.text for element in root.iter() if element.text]
    for wanted in ("sequencer-0", "sequencer-1", "proxy-0 frames", "proxy-0 text", "transactions"):
        assert wanted in texts
    titles = [element.text for element in root.iter("title")]
    assert "sequencer-0 leads, epoch 1" in titles
    assert "sequencer-1 leads, epoch 2" in titles
    assert any(title.startswith("kill sequencer-0/conductor, ") for title in titles)
    assert any(title.startswith("no flashblock for 7") for title in titles)
    assert "gap announced: 2/3–4" in titles
    assert "not connected" in titles
    assert "lagoon activates at block 3" in titles
    assert ElementTree.fromstring(picture.close_up(evaluate(history).runs[0])) is not None


def test_time_outside_window_is_clamped():
    window = TimeWindow(10.0, 20.0)
    assert window.x(0.0) == window.x(10.0) < window.x(15.0) < window.x(20.0) == window.x(99.0)


def test_bars_over_the_bound_are_marked():
    runs = evaluate(failover()).runs
    assert 'class="bar over"' in gap_bars(runs, (100.0, 200.0))
    assert 'class="bar over"' not in gap_bars(runs, (300.0, 800.0))
    assert gap_bars([], None) == ""


@pytest.mark.parametrize("silence_s", [0.35, 3.0])
def test_report_command_reevaluates_saved_history(tmp_path, capsys, silence_s):
    header = drill_started(drill="kill-follower-group", expect=StreamExpectation.UNAFFECTED)
    history = failover(header, silence_s)
    ResultStore(tmp_path / "kept").save("kill-follower-group", history, evaluate(history))
    status = app(["report", str(tmp_path / "kept"), "--json"])
    (printed,) = json.loads(capsys.readouterr().out)
    assert status == (0 if silence_s < 1 else 1)
    assert (printed["drill"], printed["verdict"]) == ("kill-follower-group", "fail" if status else "pass")
    assert "kill-follower-group" in (tmp_path / "kept" / REPORT_FILE).read_text()


def test_report_command_accepts_single_history_file(tmp_path, capsys):
    write(tmp_path / "mine.jsonl", failover())
    assert app(["report", str(tmp_path / "mine.jsonl"), "--output", str(tmp_path / "page.html")]) == 0
    assert "kill-conductor  pass" in capsys.readouterr().out
    assert (tmp_path / "page.html").exists()


def test_reports_missing_or_unreadable_history(tmp_path, capsys):
    assert app(["report", str(tmp_path)]) == EXIT_CANNOT_RUN
    assert "no history" in capsys.readouterr().err
    (tmp_path / f"x{HISTORY_SUFFIX}").write_text('{"type":"nonsense"}\n')
    with pytest.raises(DrillError, match="nonsense"):
        load_results(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("report missing.jsonl", "missing.jsonl: No such file or directory; name a file or directory that a drill"),
        ("report empty.jsonl", "empty.jsonl: the file is empty; name a file"),
        ("report good.jsonl --output missing/page.html", "missing/page.html: No such file or directory\n"),
        ("kill-leader --tps nan", "--tps nan: must be a finite number, 0 or more\n"),
        ("soak --tps -1", "--tps -1: must be a finite number, 0 or more\n"),
        ("run kill-leader", "no drill named 'kill-leader'; use `flashblocks drill kill-leader`, or `flashblocks drill"),
        ("run all --count 0", "--count 0: must be at least 1\n"),
    ],
)
def test_mistake_gets_a_plain_message(arguments, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "good.jsonl", failover())
    write(tmp_path / "empty.jsonl", [])
    assert app(arguments.split()) == EXIT_CANNOT_RUN
    assert capsys.readouterr().err.startswith(f"flashblocks drill: {message}")


def test_a_drill_without_run_is_answered_with_the_whole_command(capsys):
    with pytest.raises(SystemExit, match="2"):
        app(["partition-leader", "--count", "2"])
    assert "`flashblocks drill run partition-leader --count 2`" in capsys.readouterr().err


def test_logs_are_saved_next_to_history(tmp_path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "conductor-0.jsonl").write_text("{}\n")
    store = ResultStore(tmp_path / "kept")
    store.save("x", failover(), evaluate(failover()))
    assert (store.save_logs(tmp_path / "logs") / "conductor-0.jsonl").read_text() == "{}\n"
    assert store.save_logs(tmp_path / "gone") is None


def test_every_report_names_a_partition_after_its_group(target):
    history = failover()
    at = next(position for position, event in enumerate(history) if isinstance(event, FaultInjected))
    history[at : at + 1] = fault_events(NetworkPartition(target, ["sequencer-0"]), 1, history[at].at)
    result = evaluate(history)
    assert [each.fault for each in result.faults] == ["partition sequencer-0"]
    assert [(run.group, run.actor) for run in result.runs] == [("sequencer-0", "")]
    for text in (render_report([outcome(history)], CATALOGUE), format_run(result.runs[0], 1, [], None)):
        assert set(re.findall(r"partition (sequencer-[\w/-]+)", text)) == {"sequencer-0"}
