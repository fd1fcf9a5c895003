import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from flashblocks.chaos.cli import app
from flashblocks.chaos.history import read
from flashblocks.chaos.simulation.cli import SeedOutcome, Selection, Summary, run_seeds


@pytest.mark.extended
def test_passing_seeds_print_summary(capsys):
    assert app(["simulate", "--seeds", "1"]) == 0
    captured = capsys.readouterr()
    assert captured.out.startswith("PASS: 1 seeds, 0 failed") and "seeds per CPU minute" in captured.out


@pytest.mark.extended
def test_failing_mutant_prints_seeds_as_json(capsys):
    assert app(["simulate", "--seeds", "2", "--jobs", "1", "--mutant", "careless-seal", "--json"]) == 1
    captured = capsys.readouterr()
    summary = msgspec.json.decode(captured.out, type=Summary)
    assert summary.failed and summary.rules["lost flashblock"] == len(summary.failed)
    assert f"seed {summary.failed[0]}: " in captured.err


@pytest.mark.extended
def test_single_seed_prints_run_and_saves_history(tmp_path, capsys):
    kept = tmp_path / "one.history.jsonl"
    assert app(["simulate", "--seed", "9", "--faults", "crash", "--history", str(kept)]) == 0
    out = capsys.readouterr().out
    assert out.startswith("seed 9: ") and "PASS" in out and " crash " in out
    assert len(list(read(kept))) > 100


@pytest.mark.extended
def test_single_seed_prints_json_summary_and_its_schedule_on_stderr(capsys):
    assert app(["simulate", "--seed", "0", "--mutant", "careless-seal", "--json"]) == 1
    captured = capsys.readouterr()
    summary = msgspec.json.decode(captured.out, type=Summary)
    assert (summary.seeds, summary.failed, summary.mutant) == (1, [0], "careless-seal")
    assert "unlink" in captured.err


def test_faults_replace_those_of_a_mutant():
    assert Selection(mutant="careless-seal").options_for(0).kinds == ("unlink",)
    assert Selection(mutant="careless-seal", kinds=("clock",)).options_for(0).kinds == ("clock",)


@pytest.mark.extended
def test_replay_hint_repeats_the_options_that_determine_the_run(capsys):
    options = "--faults unlink --mutant careless-seal"
    assert app(["simulate", "--seeds", "1", *options.split()]) == 1
    assert capsys.readouterr().out.endswith(f"drill simulate --seed 0 {options}\n")


@pytest.mark.extended
def test_parallel_and_serial_runs_give_same_summary():
    words = ["drill", "simulate", "--seed", "20", "--seeds", "3", "--jobs", "2", "--json"]
    command = [Path(sys.executable).with_name("flashblocks"), *words]
    done = subprocess.run(command, check=True, capture_output=True, timeout=150)
    two = msgspec.json.decode(done.stdout, type=Summary)
    one = run_seeds(range(20, 23), Selection())
    assert (one.failed, one.flashblocks, one.simulated_s) == (two.failed, two.flashblocks, two.simulated_s)


def test_rejects_unknown_fault_kind(capsys):
    with pytest.raises(SystemExit):
        app(["simulate", "--faults", "crash,earthquake"])
    assert "unknown fault kind: earthquake" in capsys.readouterr().err


def test_summary_tells_safety_from_liveness(monkeypatch, capsys):
    outcomes = [
        SeedOutcome(0, True, (), 1, 1, 1.0, 1.0),
        SeedOutcome(1, False, ("not served",), 1, 1, 1.0, 1.0),
        SeedOutcome(2, False, ("fork",), 1, 1, 1.0, 1.0),
    ]
    monkeypatch.setattr("flashblocks.chaos.simulation.cli.run_seed", lambda seed, selection: outcomes[seed])
    summary = run_seeds(range(3), Selection())
    assert (summary.failed_liveness, summary.failed_safety) == ([1], [2])
    assert "seed 1: " in capsys.readouterr().err
    assert app(["simulate", "--seeds", "1"]) == 0
    assert "PASS: 1 seeds" in capsys.readouterr().out
