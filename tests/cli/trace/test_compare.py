"""`flashblocks trace compare` on generated runs. tests/system/test_trace_comparison.py has a real cluster."""

import json
import random
import shlex
import shutil
from collections import defaultdict

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.chaos.reports.saved_traces import copy_traces
from flashblocks.cli.main import main
from flashblocks.tracing import names
from flashblocks.tracing.comparison import NO_CHANGE, compare_hops, overall_verdict
from flashblocks.tracing.hops import STAGES, hop_name
from flashblocks.tracing.reader import Span, spans_to_otlp
from flashblocks.tracing.summary import summarize
from flashblocks.tracing.window import Window
from tests.promises.survey import missing_keys
from tests.tracing.tracer_harness import write_failover

START = 1_700_000_000
USUAL_MS = {"admit": 1, "pool": 0, "include": 15, "judge": 2, "commit": 3, "fan-out": 0.3, "preconfirm": 2}


def generate_run(
    seed, *, start=START, flashblocks=50, each=2, noise=1.0, extra_ms=None, share=1.0, release="1.0", pool_ms=(0, 200)
):
    """Return the spans of *each* transactions per flashblock. *extra_ms*, by hop, delays a *share* of them."""
    draw = random.Random(seed)
    spans = []
    for index in range(flashblocks):
        extra = extra_ms if extra_ms and index % 10 < 10 * share else {}
        took_ms = {hop: ms + noise * draw.expovariate(1) + extra.get(hop, 0) for hop, ms in USUAL_MS.items()}
        for _ in range(each):
            trace_id = f"{draw.getrandbits(128):032x}"
            common = {"trace_id": trace_id, "service": "rpc-node", "instance": "rpc-0", "release": release}
            at = sent = start + 0.2 * index
            for number, stage in enumerate(STAGES[names.SEND], 2):
                end = at + (took_ms[hop_name(stage)] + draw.uniform(*pool_ms) * (stage == names.POOL)) / 1000
                ids = {"span_id": f"{number:016x}", "parent_id": f"{1:016x}"}
                spans.append(Span(**common, **ids, name=stage, start=at, end=end, attributes={}))
                at = end
            place = {names.BLOCK_NUMBER: index // 10, names.FLASHBLOCK_INDEX: index % 10}
            ids = {"span_id": f"{1:016x}", "parent_id": ""}
            spans.append(Span(**common, **ids, name=names.SEND, start=sent, end=at, attributes=place))
    return spans


def write_run(directory, seed, **options):
    batches = defaultdict(list)
    for span in generate_run(seed, **options):
        batches[int(span.end)].append(span)
    (directory / "rpc-0/rpc-node/traces").mkdir(parents=True, exist_ok=True)
    with (directory / "rpc-0/rpc-node/traces/rpc-node-rpc-0.jsonl").open("a") as file:
        file.writelines(json.dumps(spans_to_otlp(batch)) + "\n" for _, batch in sorted(batches.items()))
    return directory


@pytest.fixture
def trace(capsys, tmp_path, monkeypatch):
    """Run `flashblocks trace`, and return its exit status and its output, which --json decodes."""
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "runs"))

    def run(*words):
        status = main(["trace", *map(str, words)])
        printed = capsys.readouterr()
        return status, json.loads(printed.out) if "--json" in words else printed.out + printed.err

    return run


def example_commit_ms(trace, side):
    status, shown = trace(*shlex.split(side["example"]["command"])[2:], "--json")
    assert (status, shown["trace_id"]) == (0, side["example"]["trace_id"])
    return shown["hops_ms"]["commit"]


def test_ten_milliseconds_in_one_hop_fail_the_comparison_and_show_in_the_examples(trace, tmp_path):
    before = write_run(tmp_path / "a", 1)
    after = write_run(tmp_path / "b", 2, extra_ms={"commit": 10}, release="1.1")
    status, found = trace("compare", "--json", before, after)
    assert (status, found["verdict"], found["worse"]) == (1, "worse", ["commit"])
    assert (found["before"]["releases"], found["after"]["releases"]) == (["1.0"], ["1.1"])
    assert not missing_keys("trace compare", found)
    assert example_commit_ms(trace, found["before"]) + 8 < example_commit_ms(trace, found["after"])

    status, shown = trace("compare", before, after)
    assert status == 1
    assert "Worse: commit (p50 +" in shown
    assert [line.split()[0] for line in shown.splitlines() if line.endswith("worse")] == ["commit"]
    assert f"Example after:  {found['after']['example']['command']}" in shown

    status, found = trace("compare", after, before, "--json")
    assert (status, found["verdict"]) == (0, "better")


@pytest.mark.parametrize("seed", range(20))
def test_equal_runs_are_equal_although_one_machine_is_busy(seed):
    runs = generate_run(seed), generate_run(100 + seed, noise=6.0)
    before, after = (summarize(Window(0.0, 2.0 * START, spans)).transactions for spans in runs)
    assert overall_verdict(compare_hops(before, after)) == NO_CHANGE


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "worse"),
    [((5, 6), (190, 191), []), ((0, 200), (0, 400), ["pool"]), ((0, 400), (0, 400), [])],
    ids=["sent in step with the flashblocks", "half as many flashblocks", "equally few"],
)
def test_the_pool_is_worse_only_beyond_the_wait_for_the_next_flashblock(trace, tmp_path, before_ms, after_ms, worse):
    runs = write_run(tmp_path / "a", 1, pool_ms=before_ms), write_run(tmp_path / "b", 2, pool_ms=after_ms)
    assert trace("compare", *runs, "--json")[1]["worse"] == worse


def test_a_long_delay_of_a_fifth_of_the_transactions_is_found_with_a_slow_example(trace, tmp_path):
    after = write_run(tmp_path / "b", 2, extra_ms={"commit": 150}, share=0.2)
    status, found = trace("compare", write_run(tmp_path / "a", 1), after, "--json")
    (commit,) = (hop for hop in found["hops"] if hop["verdict"] == "worse")
    assert (status, commit["hop"], commit["percentile"]) == (1, "commit", "p90")
    assert example_commit_ms(trace, found["after"]) > 150


@pytest.mark.parametrize(("flashblocks", "each"), [(29, 1), (5, 64)], ids=["short", "burst"])
def test_too_few_flashblocks_are_no_pass(trace, tmp_path, flashblocks, each):
    after = write_run(tmp_path / "b", 2, flashblocks=flashblocks, each=each)
    status, shown = trace("compare", write_run(tmp_path / "a", 1), after)
    assert status == 2
    assert f"has 50 before and {flashblocks} after" in " ".join(shown.split())
    assert "No hop got worse" not in shown


def test_a_run_without_transactions_is_no_pass_but_has_other_traces_to_compare(trace, tmp_path):
    write_failover(tmp_path / "b", 2, START)
    status, found = trace("compare", write_run(tmp_path / "a", 1), tmp_path / "b", "--json")
    assert (status, found["verdict"], found["after"]["example"]) == (2, "too few samples", None)
    status, shown = trace("compare", tmp_path / "b", tmp_path / "b", "--of", "failovers")
    assert status == 2
    assert "total 1 500.0 – 1 500.0 – too few samples" in " ".join(shown.split())


@pytest.mark.parametrize(("flashblocks", "has_p99"), [(149, False), (150, True)])
def test_a_p99_needs_300_traces(trace, tmp_path, flashblocks, has_p99):
    run = write_run(tmp_path, 1, flashblocks=flashblocks)
    assert (trace("compare", run, run, "--json")[1]["hops"][0]["after"]["p99_ms"] is not None) == has_p99
    for words in (("compare", run, run), ("summary", "--data-dir", run)):
        assert ("–" not in trace(*words)[1]) == has_p99


def test_periods_of_one_cluster_are_compared_across_a_rollout(trace, tmp_path):
    write_run(tmp_path, 1)
    write_run(tmp_path, 2, start=START + 30)
    write_run(tmp_path, 3, start=START + 60, extra_ms={"commit": 10}, release="1.1")
    first, second, third = (f"{START + offset}..+20s" for offset in (0, 30, 60))
    status, shown = trace("compare", "--data-dir", tmp_path, first, second)
    assert status == 0
    assert "No hop got worse." in shown
    assert trace("compare", "--data-dir", tmp_path, first, third, "--json")[1]["worse"] == ["commit"]

    status, found = trace("compare", second, "--data-dir", tmp_path, "--json")  # the last 60 s begin after the second
    assert (status, found["after"]["releases"], found["notes"]) == (1, ["1.1"], ["A p99 needs 300 traces."])
    assert "overlap by 10 s" in trace("compare", "--data-dir", tmp_path, first, f"{START + 10}..+1m")[1]
    assert trace("summary", first, "--data-dir", tmp_path, "--json")[1]["transactions"]["count"] == 100
    assert "release 1.0 and 1.1" in trace("summary", "--data-dir", tmp_path)[1]


def test_a_saved_summary_and_a_tests_evidence_outlive_their_clusters(trace, tmp_path):
    before = write_run(tmp_path / "a", 1)
    after = write_run(tmp_path / "b", 2, extra_ms={"commit": 10})
    _, printed = trace("summary", "--data-dir", before, "--save", tmp_path / "saved.json", "--json")
    (tmp_path / "printed.json").write_text(json.dumps(printed, indent=2))
    copy_traces(after, tmp_path / "evidence", START)
    _, found = trace("compare", tmp_path / "printed.json", after, "--json")
    assert example_commit_ms(trace, found["before"]) < 5

    shutil.rmtree(before)
    shutil.rmtree(after)
    status, found = trace("compare", tmp_path / "saved.json", tmp_path / "evidence", "--json")
    assert (status, found["worse"]) == (1, ["commit"])
    assert example_commit_ms(trace, found["before"]) + 8 < example_commit_ms(trace, found["after"])
    status, shown = trace("compare", tmp_path / "printed.json", tmp_path / "evidence")
    assert status == 1
    assert "is not in the file; trace summary --save FILE keeps it" in shown


def test_a_summary_with_only_counts_and_percentiles_is_a_baseline(trace, tmp_path):
    _, summary = trace("summary", "--data-dir", write_run(tmp_path / "a", 1), "--json")
    section = summary["transactions"]
    for row in (*section["hops"], section["total"]):
        for key in row.keys() - {"hop", "count", "p50_ms", "p99_ms"}:
            del row[key]
    del summary["releases"], summary["data_dir"], section["typical_trace_id"]
    (old := tmp_path / "old.json").write_text(json.dumps(summary))
    assert trace("compare", old, write_run(tmp_path / "b", 2))[0] == 0
    assert trace("compare", old, write_run(tmp_path / "c", 3, extra_ms={"commit": 10}))[0] == 1
    assert trace("compare", old, old)[0] == 2


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["missing.json", "a"], "no file or directory"),
        (["a", "empty"], "no traces in"),
        (["other.json", "a"], "summary --save FILE"),
        (["a", "a", "a"], "unexpected arguments"),
        (["a"], "no cluster"),
        (["a", "a", "--open"], "does not apply"),
    ],
)
def test_what_cannot_be_compared_is_neither_a_pass_nor_a_regression(trace, tmp_path, monkeypatch, words, text):
    monkeypatch.chdir(tmp_path)
    write_run(tmp_path / "a", 1, flashblocks=1)
    (tmp_path / "empty").mkdir()
    (tmp_path / "other.json").write_text("{}")
    status, shown = trace("compare", *words)
    assert status == 2
    assert text in " ".join(shown.split())
