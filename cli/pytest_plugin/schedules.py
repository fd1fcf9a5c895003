"""The part of the pytest plugin that replays a saved schedule in a test, or shrinks it.

Each try of a shrink sets up and tears down all fixtures, so neither the chain nor the user's app keeps the damage of
an earlier try. Only the smallest try that failed is reported.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from _pytest.runner import runtestprotocol  # the plugins that rerun tests use it too

from flashblocks.actors.cluster.run_directory import running_clusters
from flashblocks.actors.component import real_time as time
from flashblocks.chaos.checking.evidence import INCONCLUSIVE
from flashblocks.chaos.drill_cluster import open_chain, sigterm_as_sigint
from flashblocks.chaos.observers import OBSERVERS, ChainObserver
from flashblocks.chaos.schedules.schedule import Schedule
from flashblocks.chaos.schedules.shrinking import ATTEMPTS, shrink
from flashblocks.chaos.target import DrillError
from flashblocks.cli.pytest_plugin import REPLAY_OPTION, SHRINK_OPTION
from flashblocks.cli.pytest_plugin.evidence import rerun_command

if TYPE_CHECKING:
    from flashblocks.chaos.chain import Chain
    from flashblocks.chaos.reports.report import Report
    from flashblocks.chaos.schedules.player import Player

NAME_CHARACTERS_MAX = 100


@dataclass
class _Run:
    """What one run of a test has done."""

    calls: int = 0
    player: Player | None = None
    """Of the file's schedule."""
    violated_rules: set[str] = field(default_factory=set)
    doubts: list[str] = field(default_factory=list)
    reports: list[pytest.TestReport] = field(default_factory=list)

    @property
    def failure(self) -> str:
        """The line at which the test first failed, if it did."""
        for report in self.reports:
            if report.failed:
                crash = getattr(report.longrepr, "reprcrash", None)
                return report.when if crash is None else f"{Path(crash.path).name}:{crash.lineno}"
        return ""

    def fails_like(self, other: _Run) -> bool:
        """Return whether both failed at one line, and violated one rule if `other` violated any."""
        is_same_rule = not other.violated_rules or not other.violated_rules.isdisjoint(self.violated_rules)
        return self.failure == other.failure and is_same_rule


class _CannotShrink(Exception):
    """The search cannot go on."""


class ReplayPlugin(ChainObserver):
    """Makes each test play a file's schedule in place of its own."""

    def __init__(self, config: pytest.Config, path: Path) -> None:
        try:
            self._schedule = Schedule.load(path)
        except (OSError, ValueError) as error:
            raise pytest.UsageError(f"cannot read the schedule: {error}") from None
        if getattr(config.option, "numprocesses", None):
            raise pytest.UsageError("a schedule is replayed or shrunk in one process; add -n0")
        self._config = config
        self._run = _Run()
        self._cluster = ""  # on which the schedule was last played
        self._summary: list[str] = []
        OBSERVERS.append(self)
        config.add_cleanup(lambda: OBSERVERS.remove(self))

    def replace_schedule(self, schedule: Schedule) -> Schedule:
        """Return the file's schedule for the call that it was recorded from."""
        self._run.calls += 1
        return self._schedule if self._run.calls == self._schedule.call else schedule

    def on_play(self, chain: Chain, player: Player) -> None:
        """Note that the file's schedule begins."""
        if self._run.calls == self._schedule.call:
            self._run.player = player
            self._cluster = chain.name

    def pytest_runtest_logstart(self) -> None:
        """Begin to observe a test."""
        self._run = _Run()

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Fail a session that has passed without playing the schedule."""
        if session.exitstatus == pytest.ExitCode.OK and not self._cluster and not self._config.option.collectonly:
            session.exitstatus = pytest.ExitCode.USAGE_ERROR
            self._summary.append("no test has played the schedule; select the test that saved it")

    @pytest.hookimpl(trylast=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the result."""
        if self._summary:
            terminalreporter.section("flashblocks schedule")
            terminalreporter.write_line("\n".join(self._summary))


class ShrinkPlugin(ReplayPlugin):
    """Runs the one selected test with ever fewer steps of a file's schedule."""

    def __init__(self, config: pytest.Config, path: Path) -> None:
        super().__init__(config, path)
        self._tries = 0
        self._first_failure: _Run | None = None
        self._last_failure: _Run | None = None

    def on_report(self, chain: Chain, report: Report) -> None:
        """Note the verdict. An error that the test itself raised in the block stands, whatever is in doubt."""
        self._run.violated_rules |= {text.partition(":")[0] for text in report.violations}
        if report.result.verdict == INCONCLUSIVE and isinstance(sys.exception(), DrillError | None):
            self._run.doubts += report.result.doubts

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> bool:
        """Run a try without reporting it, and without the output and the properties of earlier ones."""
        item._report_sections.clear()
        item.user_properties.clear()
        self._run.reports = runtestprotocol(item, log=False, nextitem=None)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Shrink the schedule, and report the smallest failure however the search ends."""
        if session.testsfailed or self._config.option.collectonly:
            return None
        if len(session.items) != 1:
            raise pytest.UsageError(f"{SHRINK_OPTION} needs one test, but {len(session.items)} are selected")
        (item,) = session.items
        try:
            with sigterm_as_sigint():
                self._shrink(item)
        except _CannotShrink as error:
            self._summary.insert(0, f"cannot shrink{' further' if self._last_failure else ''}: {error}")
        finally:
            if reports := (self._last_failure or self._run).reports:
                item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
                for report in reports:
                    item.ihook.pytest_runtest_logreport(report=report)
                item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        return True

    def _shrink(self, item: pytest.Item) -> None:
        whole = self._schedule
        name = re.sub(r"\W+", "_", item.name, flags=re.ASCII)[:NAME_CHARACTERS_MAX].strip("_")
        path = self._config.invocation_params.dir / f"{name}-shrunk.json"

        def keep(*lines: str) -> None:
            assert self._last_failure is not None
            assert self._last_failure.player is not None
            record = self._last_failure.player.record
            self._summary = [f"shrunk from {_count(whole)} to {len(record.steps)}:", str(record), *lines]
            try:
                record.save(path)
            except OSError as error:
                raise _CannotShrink(f"{path}: {error.strerror}; run pytest in a directory that you can write") from None

        if not any(self._fails(item, whole) for _ in range(ATTEMPTS)):
            raise _CannotShrink(f"the whole schedule did not fail conclusively in {ATTEMPTS} tries")
        unfinished = "the search has not ended; to continue it:", f"  {rerun_command(item, SHRINK_OPTION, path)}"
        keep(*unfinished)
        for smaller in shrink(whole, partial(self._fails, item)):
            if not smaller.steps:
                self._summary = ["the test also fails without any of the schedule's faults"]
                return
            keep(*unfinished)
        keep("to replay them:", f"  {rerun_command(item, REPLAY_OPTION, path)}")

    def _fails(self, item: pytest.Item, schedule: Schedule) -> bool:
        """Run the test with `schedule`, and return whether it failed as it did with the whole schedule."""
        self._wait_until_healthy()
        self._schedule = schedule
        self._tries += 1
        run = self._run = _Run()
        started_at = time.monotonic()
        self._say(f"try {self._tries}: {_count(schedule)} … ", end="")
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        if run.player is None:
            outcome = "inconclusive: the test ended before it played the schedule"
        elif not run.failure:
            outcome = "passed"
        elif run.doubts and not run.violated_rules:
            outcome = f"inconclusive: {run.doubts[0]}"
        elif not run.fails_like(self._first_failure or run):
            outcome = f"failed in another way, at {run.failure}"
        else:
            outcome = f"failed at {run.failure}"
            self._first_failure = self._first_failure or run
            self._last_failure = run
        self._say(f"{outcome} ({time.monotonic() - started_at:.0f} s)")
        return self._last_failure is run

    def _wait_until_healthy(self) -> None:
        """Wait for a cluster that has outlived the last try."""
        if (directory := running_clusters().get(self._cluster)) is not None:
            try:
                with open_chain(directory) as chain:
                    chain.take_turn(f"pytest {SHRINK_OPTION}", self._say)
                    chain.wait_for_survivors()
            except DrillError as error:
                raise _CannotShrink(f"the cluster has not recovered from the last try: {error}") from None

    def _say(self, text: str, end: str = "\n") -> None:
        terminal: Any = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal is not None:
            terminal.write(text + end, flush=True)


def _count(schedule: Schedule) -> str:
    return "1 fault" if len(schedule.steps) == 1 else f"{len(schedule.steps)} faults"
