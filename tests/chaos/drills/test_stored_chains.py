"""A drill that cannot be undone runs on a stored chain only when it is named in full."""

import contextlib
import os
import tempfile
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.local.start import write_state
from flashblocks.chaos import cli
from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.drills.catalogue import CATALOGUE
from flashblocks.chaos.drills.definition import Drill

IRREVERSIBLE = {"rewind", "upgrade-day", "kill-gcs", "dev-methods", "rotate-secrets", "rotate-secrets-leader-killed"}


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Yield a function that runs `drill run` on a cluster that meets every precondition, and returns what has run."""
    started = set()

    def run_and_evaluate(drill, *_):
        started.add(drill.name)
        return drill.name, [], SimpleNamespace(drill=drill.name, verdict=evaluate([]).verdict)

    def run(*words, is_temporary=False, owner=""):
        write_state(claim, tmp_path, is_temporary, (), owner)
        cli.app(["run", *words])
        return started

    chain = SimpleNamespace(name="shop", target=None, take_turn=lambda *_: None)
    monkeypatch.setattr(cli, "drill_cluster", lambda *_: contextlib.nullcontext(chain))
    monkeypatch.setattr(cli, "_run_and_evaluate", run_and_evaluate)
    for name in ("_format_with_bound", "results_table"):
        monkeypatch.setattr(cli, name, lambda _: "")
    monkeypatch.setattr(Drill, "skip_reason", lambda *_: None)
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as root:  # short enough for a socket's path
        monkeypatch.setenv(ROOT_VARIABLE, root)
        claim = claim_name("shop")
        yield run
        claim.release()


@pytest.mark.parametrize("words", [["*"], ["*", "all", "--name", "shop"], ["*", "--fork", "denim"]])
def test_patterns_skip_them_and_say_how_to_run_them(run, capsys, words):
    assert CATALOGUE.keys() - run(*words) == IRREVERSIBLE
    output = " ".join(capsys.readouterr().out.split())
    assert "skipped rewind: it cannot be undone" in output
    assert "flashblocks drill run kill-gcs --name shop" in output


def test_pattern_with_one_match_is_refused(run, capsys):
    assert not run("rewin?")
    assert "cannot run rewind" in capsys.readouterr().err


def test_full_name_runs_that_one(run):
    assert run("all", "rewind") & IRREVERSIBLE == {"rewind"}


def test_test_sessions_chain_with_a_data_directory_is_stored_too(run):
    assert not run("*", owner=identify_process(os.getppid())) & IRREVERSIBLE


@pytest.mark.parametrize("is_own", [False, True], ids=["without a data directory", "the drill's own"])
def test_temporary_chain_runs_them_all(run, is_own):
    assert run("*", is_temporary=not is_own, owner=identify_process(os.getpid()) * is_own) == CATALOGUE.keys()
