import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from flashblocks.chaos.cli import app
from flashblocks.chaos.history import read
from flashblocks.chaos.simulation.cli import Summary, run_seeds
from flashblocks.chaos.simulation.schedule import KINDS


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


def test_parallel_and_serial_runs_give_same_summary():
    words = ["drill", "simulate", "--seed", "20", "--seeds", "3", "--jobs", "2", "--json"]
    command = [Path(sys.executable).with_name("flashblocks"), *words]
    done = subprocess.run(command, check=True, capture_output=True, timeout=150)
    two = msgspec.json.decode(done.stdout, type=Summary)
    one = run_seeds(range(20, 23), tuple(KINDS))
    assert (one.failed, one.flashblocks, one.simulated_s) == (two.failed, two.flashblocks, two.simulated_s)


def test_rejects_unknown_fault_kind(capsys):
    with pytest.raises(SystemExit):
        app(["simulate", "--faults", "crash,earthquake"])
    assert "unknown fault kind: earthquake" in capsys.readouterr().err
