"""Spin checks every state of `rejoin.pml` within these bounds, whose names the model explains.

The model does not check progress; the simulator does.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from flashblocks.raft.log_statuses import EARLY_VOTERS_MAX

MODEL = Path(__file__).with_name("rejoin.pml")
DISK, LOG, VOTE, SNAPSHOT = 1, 2, 4, 8
RULES = {"FENCE": 1, "STORED_VOTERS": 1, "REPORTED_VOTERS": 1, "KNOWN_END": 1, "EARLY_VOTERS": EARLY_VOTERS_MAX}
RULES_OF_0_4_0 = dict.fromkeys(RULES, 0)

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (shutil.which("spin") and shutil.which("gcc")), reason="needs Spin and gcc on the PATH"),
]


def nodes(*numbers):
    return sum(1 << number for number in numbers)


def bounds(count, **changes):
    """Return the bounds of one election, one command and one loss of any kind, on any of `count` voters."""
    sets = dict.fromkeys(("VOTERS", "MEMBERS", "CANDIDATES", "VICTIMS"), nodes(*range(count)))
    counts = {"N": count, "TERMS": 2, "WRITES": 1, "CHANGES": 0, "LOSSES": 1}
    return {**sets, **counts, "KINDS": DISK | LOG | VOTE | SNAPSHOT, "GROWN": 0, "WIPES_FOUNDER": 0, **changes}


BOUNDS = {
    "two": bounds(2, TERMS=4, WRITES=2, GROWN=1),
    "three": bounds(3, TERMS=3, GROWN=1),
    "damaged-founder": bounds(3, GROWN=1, VICTIMS=nodes(0), KINDS=LOG),
    "three-with-two-damaged": bounds(3, LOSSES=2, KINDS=VOTE | SNAPSHOT),
    "two-grow": bounds(3, VOTERS=nodes(0, 1), MEMBERS=nodes(0, 1), GROWN=1, TERMS=3, WRITES=0, CHANGES=2),
    "competing-changes": bounds(4, VOTERS=nodes(0, 1, 2), WRITES=0, CHANGES=2, CANDIDATES=nodes(1), KINDS=DISK | LOG),
    "four-shrink": bounds(4, WRITES=0, CHANGES=1, CANDIDATES=nodes(0, 1)),
    "four-with-two-lost": bounds(4, LOSSES=2, CANDIDATES=nodes(1), VICTIMS=nodes(0, 2), KINDS=DISK),
    "four-grow": bounds(
        5, VOTERS=nodes(0, 1, 2, 3), WRITES=0, CHANGES=1, CANDIDATES=nodes(1, 4), VICTIMS=nodes(2), KINDS=DISK
    ),
    "five": bounds(5, CANDIDATES=nodes(1), VICTIMS=nodes(0, 1, 2), KINDS=DISK | LOG),
    "forgotten-vote": bounds(5, CANDIDATES=nodes(1), VICTIMS=nodes(2), KINDS=DISK),
    "five-grown": bounds(5, GROWN=1, CANDIDATES=nodes(2), VICTIMS=nodes(1), KINDS=DISK),
}
SMALL_BOUNDS = ("two", "damaged-founder", "four-with-two-lost", "forgotten-vote", "five-grown")


def find_counterexample(directory, constants):
    """Return the steps that violate an assertion, or None if the complete search has found none."""

    def run(*command):
        return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout

    shutil.copy(MODEL, directory)
    options = [f"-D{name}={value}" for name, value in constants.items()]
    run("spin", *options, "-a", MODEL.name)
    run("gcc", "-Og", "-w", "-DSAFETY", "-DNOREDUCE", "-DNOBOUNDCHECK", "-DMEMLIM=1024", "-o", "pan", "pan.c")
    report = run("./pan", "-n", "-w23")
    print(report)
    if "assertion violated" in report:
        steps = run("spin", *options, "-T", "-t", MODEL.name).splitlines()
        return "\n".join(step for step in steps if step.startswith("node "))
    assert "errors: 0" in report and "Search not completed" not in report and "too small" not in report
    return None


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in SMALL_BOUNDS else pytest.mark.release) for name in BOUNDS]
)
def test_rules_lose_no_committed_entry_and_elect_one_leader_in_a_term(tmp_path, name):
    steps = find_counterexample(tmp_path, RULES | BOUNDS[name])
    assert steps is None, steps


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        pytest.param("damaged-founder", RULES_OF_0_4_0, id="0.4.0-damaged-founder"),
        pytest.param("forgotten-vote", RULES_OF_0_4_0, id="0.4.0-forgotten-vote"),
        pytest.param("forgotten-vote", {"FENCE": 0}, id="no-fence"),
        pytest.param("damaged-founder", {"STORED_VOTERS": 0}, id="no-stored-voters"),
        pytest.param("five-grown", {"REPORTED_VOTERS": 0}, id="no-reported-voters"),
        pytest.param("five", {"EARLY_VOTERS": 5}, id="early-vote-among-five", marks=pytest.mark.release),
        pytest.param("damaged-founder", {"KINDS": DISK, "WIPES_FOUNDER": 1}, id="limit-wiped-and-isolated-founder"),
    ],
)
def test_model_finds_the_fault_of_other_rules(tmp_path, name, changes):
    assert "loses data" in find_counterexample(tmp_path, RULES | BOUNDS[name] | changes)
