"""Tests of the context in which every drill command uses its cluster."""

import contextlib
import signal

import pytest

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.chaos import cli, drill_cluster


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
