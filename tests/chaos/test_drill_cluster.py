"""Tests of the context in which every drill command uses its cluster."""

import contextlib
import os
import signal

import pytest

from flashblocks.actors.cluster.ownership import JOBS_VARIABLE
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name
from flashblocks.actors.local.start import write_state
from flashblocks.chaos import cli, drill_cluster
from flashblocks.cli.discovery import find_cluster


@pytest.mark.parametrize("command", [["soak"], ["run", "kill-conductor"], ["kill-leader"]], ids=" ".join)
@pytest.mark.parametrize("on_sigint", [signal.default_int_handler, signal.SIG_IGN], ids=["foreground", "background"])
def test_sigterm_stops_the_temporary_cluster(command, on_sigint, monkeypatch):
    stopped = []

    @contextlib.contextmanager
    def terminated_while_running(*_):
        try:
            signal.raise_signal(signal.SIGTERM)
            yield RunDirectory("never-used")
        finally:
            stopped.append(True)

    monkeypatch.setattr(drill_cluster, "running_clusters", dict)
    monkeypatch.setattr(drill_cluster, "_temporary_cluster", terminated_while_running)
    handlers = {signal.SIGINT: on_sigint, signal.SIGTERM: lambda *_: pytest.fail("unhandled SIGTERM")}
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        assert cli.app(command) == cli.EXIT_INTERRUPTED
        assert signal.getsignal(signal.SIGTERM) is handlers[signal.SIGTERM]
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    assert stopped


@pytest.fixture
def run_clusters(monkeypatch):
    """Yield a function that makes clusters look as if they ran. Each name begins with whose cluster it is."""
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbo{os.getpid()}")
    monkeypatch.setenv(JOBS_VARIABLE, "1:2")
    monkeypatch.setattr(drill_cluster, "rediscover_clusters", lambda: None)
    owners = {
        "user": "",
        "own": identify_process(os.getpid()),
        "parent": identify_process(os.getppid()),
        "inherited": "1:2",
        "other": f"{os.getppid()}:0",  # an earlier process with the parent's pid
    }
    with contextlib.ExitStack() as stack:

        def run(names):
            for name in names.split():
                claim = claim_name(name)
                stack.callback(claim.directory.remove)
                stack.callback(claim.release)
                if name != "starting":
                    write_state(claim, claim.directory.temporary_data, True, (), owners[name.rstrip("2")])

        yield run


@pytest.mark.parametrize(
    ("running", "chosen"),
    [
        *((name, name) for name in ("user", "own", "parent", "inherited")),
        *((names, None) for names in ("", "other", "other other2", "starting")),
        ("other parent", "parent"),
    ],
)
def test_another_jobs_temporary_cluster_is_chosen_only_by_name(run_clusters, running, chosen):
    run_clusters(running)
    assert getattr(drill_cluster.choose_cluster(None), "name", None) == chosen
    assert [drill_cluster.choose_cluster(name).name for name in running.split()] == running.split()


@pytest.mark.parametrize("running", ["user user2", "other user", "own user", "own parent"])
def test_ambiguous_choice_is_refused(run_clusters, running, capsys):
    run_clusters(running)
    assert cli.app(["kill-leader"]) == cli.EXIT_CANNOT_RUN
    assert f"select one with --name: {running.replace(' ', ', ')}" in capsys.readouterr().err


def test_other_commands_say_when_they_use_another_jobs_cluster(run_clusters, capsys):
    run_clusters("other")
    assert find_cluster(None).name == "other"
    assert "using other, the temporary cluster of a test" in capsys.readouterr().err


def test_a_tests_commands_get_its_cluster_beside_another_jobs(run_clusters):
    run_clusters("other parent")
    assert find_cluster(None).name == "parent"
