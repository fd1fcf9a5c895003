"""A failed test keeps its schedule, and the commands that pytest prints replay and shrink it."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from flashblocks.actors.component.own_programs import own_program
from flashblocks.chaos.api import Schedule
from flashblocks.chaos.schedules.steps import Hang

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[3]
SUITE = """
import contextlib, signal
from pathlib import Path

import msgspec, pytest

from flashblocks.chaos.api import Schedule
from flashblocks.chaos.checking import fault_durations
from flashblocks.chaos.history import EvidenceMissing
from flashblocks.chaos.observers import OBSERVERS
from flashblocks.cli.pytest_plugin import evidence, schedules
from flashblocks.tracing import cluster_variables
from tests.chaos.schedules.electing_cluster import electing_chain

cluster_variables.EXPORT_S = evidence.FAILOVER_S_MAX = fault_durations.NOTICEABLE_MS_MIN = 0


@pytest.fixture(scope="session")
def chain(tmp_path_factory):
    with electing_chain(tmp_path_factory.mktemp("data"), OBSERVERS) as chain:
        yield chain


@pytest.fixture(scope="session")
def damage():
    return set()


def play(chain):
    return {step.role for step in chain.play(Schedule.load("mine.json")).steps}


@pytest.mark.parametrize("name", ["a b"])
def test_own_assertion(chain, damage, name):
    damage |= play(chain)
    assert "proxy-0" in damage
    assert not {"follower-2", "proxy-1"} <= damage


def test_verdict(chain):
    with chain.checked(tps=0, gap_ms_max=0.001) as report:
        if "follower-2" not in play(chain):
            report.history[0] = msgspec.structs.replace(report.history[0], gap_ms_max=None)
            report.history.append(EvidenceMissing(report.started_at, "a node was not read"))
    assert report.passed


def test_interrupted(chain):
    if len(play(chain)) < 3:
        signal.raise_signal(signal.SIGINT)
    assert False


def test_unrecovered(chain):
    schedules.running_clusters = lambda: {chain.name: "directory"}
    schedules.open_chain = lambda directory: stays_unhealthy()
    play(chain)
    assert False


@contextlib.contextmanager
def stays_unhealthy():
    with electing_chain(Path.cwd()) as chain, pytest.MonkeyPatch.context() as patch:
        patch.setattr("flashblocks.chaos.chain.HEALTHY_S_MAX", 0)
        chain.target.is_broken = True
        yield chain


def test_without_a_schedule():
    pass
"""
ROLES = "leader", "proxy-0", "follower-2", "follower-1", "proxy-1", "leader"


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a command line in a user's project, and returns its status and output."""
    (tmp_path / "test_app.py").write_text(SUITE)
    (tmp_path / "temporary files").mkdir()
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -q --disable-plugin-autoload -p flashblocks -W error")
    steps = (Hang(at=0, role=role, seconds=0.001) for role in ROLES)
    Schedule(steps=tuple(steps)).save(tmp_path / "mine.json")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment = inherited | {"TMPDIR": str(tmp_path / "temporary files"), "PYTHONPATH": str(ROOT)}

    def run(line):
        words = shlex.split(re.sub("^pytest", own_program("pytest"), line))
        done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        print(done.stdout, done.stderr)
        return done.returncode, done.stdout + done.stderr

    return run


def command_after(label, output):
    return re.search(f"{label}:\n  (.*)", output)[1]


def roles_in(path):
    return [step.role for step in Schedule.load(path).steps]


def test_printed_commands_shrink_and_replay_a_failure_of_the_users_own_assertion(run, tmp_path):
    _, failure = run("pytest -k own_assertion")
    kept = shlex.split(command_after("to replay the schedule", failure))[2].partition("=")[2]
    assert Schedule.load(kept).steps[2].hit == "sequencer-2"

    status, output = run(command_after("to find the fewest faults that fail", failure))
    assert (status, output.splitlines()[-1].partition(" in ")[0]) == (1, "1 failed")
    assert "try 1: 6 faults … failed at test_app.py" in output
    assert "failed in another way" in output
    assert output.count("Captured stderr") == 1
    assert "shrunk from 6 faults to 3" in output
    assert roles_in(tmp_path / "test_own_assertion_a_b-shrunk.json") == ["proxy-0", "follower-2", "proxy-1"]

    status, replay = run(command_after("to replay them", output))
    assert status == 1
    assert "hang follower-2 (sequencer-2)" in replay
    assert "hang leader" not in replay


def test_inconclusive_run_is_not_taken_for_a_failure(run, tmp_path):
    _, output = run("pytest -k verdict --flashblocks-shrink=mine.json")
    assert "0 faults … inconclusive: a node was not read" in output
    assert roles_in(tmp_path / "test_verdict-shrunk.json") == ["follower-2"]


def test_interrupt_keeps_the_best_result_so_far(run, tmp_path):
    status, output = run("pytest -k interrupted --flashblocks-shrink=mine.json")
    assert status == pytest.ExitCode.INTERRUPTED
    assert command_after("to continue it", output).endswith("test_interrupted-shrunk.json")
    assert roles_in(tmp_path / "test_interrupted-shrunk.json") == list(ROLES[:3])


def test_no_try_starts_on_a_cluster_that_has_not_recovered(run):
    _, output = run("pytest -k unrecovered --flashblocks-shrink=mine.json")
    assert "cannot shrink further: the cluster has not recovered from the last try: not healthy" in output
    assert "try 2" not in output


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--flashblocks-shrink=mine.json", "needs one test, but 5 are selected"),
        ("--flashblocks-replay=pytest.ini", "pytest.ini is not a valid schedule: Expecting value: line 1"),
        ("--flashblocks-replay=mine.json -k without", "no test has played the schedule"),
    ],
    ids=["several tests", "another file", "another test"],
)
def test_mistake_is_a_usage_error(options, message, run):
    status, output = run(f"pytest {options}")
    assert status == pytest.ExitCode.USAGE_ERROR
    assert message in output
