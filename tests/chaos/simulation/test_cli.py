import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from flashblocks.chaos.cli import app
from flashblocks.chaos.history import read
from flashblocks.chaos.simulation.cli import Selection, Summary, run_seeds


def test_passing_seeds_print_summary(capsys):
    assert app(["simulate", "--seeds", "3", "--jobs", "1"]) == 0
    out = capsys.readouterr().out
    assert out.startswith("PASS: 3 seeds, 0 failed")
    assert "seeds per CPU minute" in out


def test_failing_mutant_prints_seed_to_replay(capsys):
    assert app(["simulate", "--seed", "21", "--seeds", "2", "--jobs", "1", "--mutant", "careless-seal", "--json"]) == 1
    captured = capsys.readouterr()
    summary = msgspec.json.decode(captured.out, type=Summary)
    assert summary.failed == [21, 22] and summary.rules["lost flashblock"] == 2
    assert "seed 21: " in captured.err
    assert app(["simulate", "--seed", "21", "--seeds", "1", "--mutant", "careless-seal"]) == 1
    assert "drill simulate --seed 21 --mutant careless-seal" in capsys.readouterr().out


def test_single_seed_prints_run_and_saves_history(tmp_path, capsys):
    kept = tmp_path / "one.history.jsonl"
    assert app(["simulate", "--seed", "9", "--faults", "crash,hang", "--history", str(kept)]) == 0
    out = capsys.readouterr().out
    assert out.startswith("seed 9: ") and "PASS" in out and "crash" in out + " hang"
    assert len(list(read(kept))) > 100


def test_single_seed_prints_json_summary_and_its_schedule_on_stderr(capsys):
    assert app(["simulate", "--seed", "21", "--mutant", "careless-seal", "--json"]) == 1
    captured = capsys.readouterr()
    summary = msgspec.json.decode(captured.out, type=Summary)
    assert (summary.seeds, summary.failed, summary.mutant) == (1, [21], "careless-seal")
    assert summary.rules["lost flashblock"] == 1
    assert "unlink" in captured.err


def test_faults_replace_those_of_a_mutant(capsys):
    assert app(["simulate", "--seed", "21", "--mutant", "careless-seal", "--faults", "clock"]) in (0, 1)
    out = capsys.readouterr().out
    assert " clock " in out and "unlink" not in out


def test_replay_hint_repeats_the_options_that_determine_the_run(capsys):
    options = "--faults unlink --mutant careless-seal --execution model"
    assert app(["simulate", "--seed", "21", "--seeds", "1", *options.split()]) == 1
    assert capsys.readouterr().out.endswith(f"drill simulate --seed 21 {options}\n")


def test_every_fourth_seed_runs_real_execution_unless_chosen_otherwise():
    def real_seeds(selection):
        return [seed for seed in range(8) if selection.options_for(seed).real_execution]

    assert real_seeds(Selection()) == [3, 7]
    assert real_seeds(Selection(execution="real")) == list(range(8))
    assert real_seeds(Selection(execution="model")) == real_seeds(Selection(mutant="no-fence")) == []


def test_rejects_real_execution_for_a_mutant_of_the_modelled_builder(capsys):
    assert app(["simulate", "--mutant", "begins-anew", "--execution", "real"]) == 2
    assert "changes the modelled builder" in capsys.readouterr().err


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
