"""Tests for the hops of a trace, their percentiles, and the reading of a time window."""

import pytest

from flashblocks.cli.trace.summary import format_transactions
from flashblocks.tracing import names
from flashblocks.tracing.context import FrameContext, block_root, transaction_root
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.hops import hop_durations
from flashblocks.tracing.otlp_json import FileExporter
from flashblocks.tracing.reader import Span
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.summary import Row, Slowest, summarize
from flashblocks.tracing.tracer import Tracer
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.tracing.window import Window, last_span_time, read_window
from tests.tracing.tracer_harness import TracerHarness, record_failover

USUAL_MS = {
    names.ADMIT: 2,
    names.POOL: 100,
    names.INCLUDE: 10,
    names.VALIDATE: 3,
    names.COMMIT: 1,
    names.FAN_OUT: 1,
    names.PRECONFIRM: 8,
}


def span(name, start, end, trace_id="t", *, is_root=False, attributes=None, error=None):
    return Span(
        trace_id=trace_id,
        span_id=name,
        parent_id="" if is_root else "root",
        name=name,
        service="",
        instance="sequencer-0",
        start=start,
        end=end,
        attributes=attributes or {},
        error=error,
    )


def transaction(trace_id, changes=None, **root):
    """Return a trace whose hops follow each other from time 10, and leave a rest of 5 ms."""
    spans = []
    at = 10.0
    for stage, ms in (USUAL_MS | (changes or {})).items():
        spans.append(span(stage, at, at + ms / 1000, trace_id))
        at += ms / 1000
    return [span(names.SEND, 10.0, at + 0.005, trace_id, is_root=True, **root), *spans]


def figures(row):
    return row.count, row.p50_ms, row.p99_ms


def summary_of(*traces):
    return summarize(Window(0.0, 60.0, [each for trace in traces for each in trace]))


def test_the_hops_of_a_transaction_add_up_despite_overlaps_repeats_and_clock_skew():
    spans = [
        span(names.ADMIT, -1, 12),
        span(names.POOL, 10, 50),
        span(names.INCLUDE, 50, 55),
        span(names.POOL, 55, 70),  # the first flashblock missed its block
        span(names.INCLUDE, 70, 75),
        span(names.FAN_OUT, 80, 84),
        span(names.FAN_OUT, 82, 86),
        span(names.PRECONFIRM, 85, 103),
    ]
    hops = hop_durations(span(names.SEND, 0, 100, is_root=True), spans)
    assert hops == {"receive": 0, "admit": 10, "pool": 55, "include": 10, "fan-out": 5, "preconfirm": 15, "rest": 5}


def test_the_time_in_the_rpc_node_before_the_admission_is_a_hop():
    spans = [span(names.ADMIT, 30, 32), span(names.POOL, 31, 90)]
    hops = hop_durations(span(names.SEND, 0, 100, is_root=True), spans)
    assert hops == {"receive": 30, "admit": 1, "pool": 59, "rest": 10}


def test_a_lagging_node_does_not_hide_a_blocks_other_hops():
    spans = [span(names.BUILD, 0, 2), span(names.BUILD, 4, 6), span(names.PENDING, 2, 9)]
    assert hop_durations(span(names.BLOCK, 0, 10, is_root=True), spans) == {"build": 4, "pending": 7, "rest": 1}


def test_the_slowest_are_blamed_on_their_extra_time_and_not_on_the_longest_hop():
    usual = [transaction(f"usual {number}") for number in range(197)]
    slow = [transaction(f"slow {ms}", {names.COMMIT: ms}) for ms in (21, 41, 61)]
    summary = summary_of(*usual, *slow)
    section = summary.transactions
    assert [row.hop for row in section.hops] == [
        *("receive", "admit", "pool", "include", "judge", "commit", "fan-out", "preconfirm", "rest")
    ]
    assert section.hops[5] == Row("commit", 200, 1.0, 21.0, p10_ms=1.0, p90_ms=1.0, max_ms=61.0, samples=200)
    assert figures(section.total) == (200, 130.0, 150.0)
    assert section.slowest == Slowest(count=2, hop="commit", extra_ms=50.0, trace_id="slow 61", trace_ms=190.0)
    assert summary.notes == []


def test_a_hop_that_only_the_slowest_trace_has_is_extra_time():
    def failover(name, stage, detect_s, took_s):
        root = span(names.FAILOVER, 1, 1 + detect_s + took_s, name, is_root=True)
        return [root, span(names.DETECT, 1, 1 + detect_s, name), span(stage, 1 + detect_s, root.end, name)]

    transfers = [failover(name, names.LEADERSHIP_TRANSFER, 0.5, 0.25) for name in "ab"]
    slowest = summary_of(*transfers, failover("lost", names.ELECT, 3, 17)).failovers.slowest
    assert (slowest.hop, slowest.extra_ms) == ("elect", 17_000)


def test_a_followers_wrong_clock_is_named_for_blocks():
    commit = span(names.COMMIT, 1, 2, attributes={names.CLOCK_SPREAD_MS: 400})
    notes = summary_of([span(names.BLOCK, 0, 3, is_root=True), commit]).notes
    assert "The hosts' clocks differ by up to 400 ms, so the hops of blocks cannot be trusted." in notes


def test_oversampled_slow_transactions_do_not_skew_the_percentiles():
    usual = transaction("usual", attributes={names.SAMPLE_WEIGHT: 398.0})
    summary = summary_of(usual, *(transaction(name, {names.POOL: 2000}) for name in "ab"))
    assert figures(summary.transactions.total) == (3, 130.0, 130.0)
    assert summary.notes == ["Only 3 of about 400 transactions are traced."]


def test_slow_transactions_of_which_only_the_root_was_kept_still_count_in_each_hop():
    usual = [transaction(f"usual {number}") for number in range(4)]
    whole, *others = (transaction(f"slow {number}", {names.POOL: 2000}) for number in range(6))
    section = summary_of(*usual, whole, *(spans[:1] for spans in others)).transactions
    assert {row.hop: row.p50_ms for row in section.hops}["pool"] == 2000


def test_the_weights_of_traced_transactions_add_up_to_all_of_their_kind():
    harness = TracerHarness()
    sends = SendTrace(harness.stages, names.SEND)
    hashes = [bytes([number]) * 32 for number in range(100)]
    for number, tx_hash in enumerate(hashes):
        sends.on_accepted(tx_hash, 1.0 if number < 20 else 2.9, 2.9, "")
    context = FrameContext(block_root(901, bytes(8)), tuple(hashes[-2:]))
    sends.on_included(context.text, 7, 1, hashes, 3.0, 3.0)
    weights = [each.attributes.get(names.SAMPLE_WEIGHT, 1) for each in harness.spans() if not each.parent_id]
    assert sorted(weights) == [1] * 20 + [40.0] * 2


def test_what_the_figures_leave_out_is_stated():
    without_builder = [each for each in transaction("partial") if each.name not in (names.POOL, names.INCLUDE)]
    summary = summary_of(
        transaction("whole"), without_builder, transaction("rejected", error="nonce too low"), transaction("lost")[1:]
    )
    rows = {row.hop: row for row in summary.transactions.hops}
    assert (rows["admit"].count, rows["pool"].count, figures(rows["rest"])) == (2, 1, (1, 5.0, 5.0))
    assert summary.notes == [
        "Spans are missing in 1 of 2 traces of transactions: the time of those hops is unknown.",
        "Rejected or dropped transactions are left out: 1 are traced.",
        "Transactions whose root span is missing are left out: 1.",
    ]


def killed_leader(at, epoch=3, group="sequencer-0"):
    attributes = {
        names.EPOCH: epoch,
        names.PREVIOUS_LEADER: group,
        names.FAILED_COMPONENT: "conductor",
        names.REASON: "connection closed",
    }
    return [span(names.FAILOVER, at, at + 0.25, f"failover {epoch}", is_root=True, attributes=attributes)]


def test_transactions_that_waited_are_counted_for_each_failover():
    summary = summary_of(
        transaction("undisturbed"),
        transaction("a", attributes={names.FAILOVER_EPOCH: 2}),
        transaction("b", attributes={names.FAILOVER_EPOCH: 3, names.SAMPLE_WEIGHT: 68.0}),
        transaction("c", attributes={names.FAILOVER_EPOCH: 3}),
        killed_leader(9.8),
        killed_leader(30.0, epoch=4),
        killed_leader(70.0, epoch=5),
    )
    assert [line for line in format_transactions(summary) if "waited" in line] == [
        "  About 1 waited for the failover to epoch 2.",
        "  About 69 waited for the failover to epoch 3 (failover pause 250.0 ms).",
        "  About 0 waited for the failover to epoch 4 (failover pause 250.0 ms).",
    ]


@pytest.mark.parametrize(
    ("missing", "killed_at", "is_named"),
    [(names.COMMIT, 10.5, True), (names.FAN_OUT, 10.5, False), (names.COMMIT, 5.0, False), (names.COMMIT, 20.0, False)],
)
def test_a_killed_conductor_is_named_only_for_its_own_last_spans(missing, killed_at, is_named):
    spans = [each for each in transaction("partial") if each.name != missing] + killed_leader(killed_at)
    spans += killed_leader(9.9, epoch=2, group="sequencer-4")
    notes = summarize(Window(0.0, 60.0, spans), kinds=(names.SEND,)).notes
    named = "sequencer-0/conductor failed (connection closed) before it exported its spans of 1 of these traces."
    assert notes[1:] == [named] * is_named


def write_transactions(tracer, times):
    for at in times:
        tracer.record_root(transaction_root(at.to_bytes(32, "big")), names.SEND, at, at + 0.5, {})
        tracer.flush()


@pytest.fixture
def tracer(tmp_path):
    """A tracer whose ten files hold about three batches each."""
    tracer = Tracer("conductor", "sequencer-1", FileExporter(tmp_path / "traces" / "a.jsonl", size_bytes_max=2600))
    yield tracer
    tracer.close()


def test_a_window_has_the_traces_that_ended_in_it_and_survives_corrupt_lines(tmp_path, tracer):
    write_transactions(tracer, range(100, 115))
    with (tmp_path / "traces" / "a.jsonl").open("ab") as file:
        file.write(b'[]\n{"resourceSpans":[{"endTimeUnixNano":"110000000000"')
    (tmp_path / "traces" / "empty.jsonl").touch()
    summary = summarize(read_window(tmp_path, 103.2, 112.2))
    assert summary.transactions.count == 9
    assert "deleted" not in "".join(summary.notes)


def test_an_earlier_period_is_read_without_the_traces_long_after_it(tmp_path):
    tracer = Tracer("rpc-node", "rpc-0", FileExporter(tmp_path / "traces" / "a.jsonl"))
    write_transactions(tracer, (100, 200, 300))
    tracer.close()
    assert [each.start for each in read_window(tmp_path, 90, 110).spans] == [100]


def test_load_rotates_transactions_away_but_not_a_failover(tmp_path, tracer):
    record_failover(FailoverTrace(StageRecorder(tracer), 901, "sequencer-1"), 4, 50.0)
    write_transactions(tracer, range(100, 200))
    assert last_span_time(tmp_path) == 199.5
    summary = summarize(read_window(tmp_path, 0.0, 200.0))
    assert figures(summary.failovers.total) == (1, 500.0, 500.0)
    assert summary.transactions.count < 100
    assert "older files were deleted" in summary.notes[0]
