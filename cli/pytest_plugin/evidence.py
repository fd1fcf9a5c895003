"""The part of the pytest plugin that keeps the evidence of a failed test, and warns of faults that never acted.

Both travel on the report of the test's teardown, which xdist passes to its controller, and are printed in the terminal
summary. Python's warnings would instead fail the suites that treat them as errors. Every pytest run in the environment
loads this module, so it imports the chaos API only once a test has used it.

A JUnit file gets each test's figures as properties, and a failed test's evidence in the text of its failure.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.observers import OBSERVERS, ChainObserver
from flashblocks.cli.pytest_plugin import REPLAY_OPTION, SHRINK_OPTION

if TYPE_CHECKING:
    from pluggy import Result

    from flashblocks.chaos.chain import Chain
    from flashblocks.chaos.reports.report import Report
    from flashblocks.chaos.schedules.player import Player

KEPT_TESTS_MAX = 20
"""How many failed tests of one process keep their files. pytest deletes those of all but its last three sessions."""
NAME_CHARACTERS_MAX = 30
FAILOVER_S_MAX = 5.0
EVIDENCE = "flashblocks_evidence"
WARNINGS = "flashblocks_warnings"
FIGURES = (
    "verdict",
    "fault_count",
    "at_stake",
    "lost",
    "gap_ms_max",
    "wait_ms_p50",
    "wait_ms_p99",
    "wait_ms_max",
    "requests",
    "failed_share",
    "unavailable_s",
)
"""The attributes of a result that become properties in a JUnit file."""
TUNNEL_HINT = "run these commands on this host; from your workstation, log in with: ray attach cluster.yaml -p {port}"


@dataclass
class _Test:
    """What the running test and its fixtures have done to chains."""

    started_at: float = field(default_factory=time.time)
    has_failed: bool = False
    uses_chain: bool = False
    chains: list[Chain] = field(default_factory=list)
    """Those that it has used, and whose files have not been copied yet."""
    reports: list[Report] = field(default_factory=list)
    players: list[Player] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    copies: tempfile.TemporaryDirectory[str] | None = None
    """The clusters' logs and traces. A cluster may stop before the test is known to fail."""
    directory: Path | None = None
    """Where its files are kept. It is chosen at the first failure, which a JUnit file gets before the teardown."""
    jaeger: str = ""
    """The Jaeger program that a cluster was started with."""
    deployed: list[Chain] = field(default_factory=list)
    """The multi-host chains that it has closed before any failure. Their files can still be fetched after one."""
    gaps: list[str] = field(default_factory=list)
    """What is missing from the copies."""
    tunnel_port: int = 0
    """If it has used a multi-host cluster, the port of Jaeger's UI on this host."""

    @property
    def is_failing(self) -> bool:
        """Whether the test has failed, or an exception is on its way out of it."""
        return self.has_failed or isinstance(sys.exception(), (Exception, pytest.fail.Exception))


class EvidencePlugin(ChainObserver):
    """Observes the chains of each test, and prints what it found at the end of the session."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._test = _Test()
        self._open_chains: list[Chain] = []
        self._kept_tests = 0
        self._teardowns: list[pytest.TestReport] = []
        OBSERVERS.append(self)
        config.add_cleanup(lambda: OBSERVERS.remove(self))
        config.add_cleanup(self._forget_test)

    def on_used(self, chain: Chain) -> None:
        """Attribute the chain to the running test."""
        self._test.uses_chain = True
        for chains in (self._open_chains, self._test.chains):
            if chain not in chains:
                chains.append(chain)

    def on_report(self, chain: Chain, report: Report) -> None:
        """Attribute the report to the running test."""
        self.on_used(chain)
        self._test.reports.append(report)

    def on_play(self, chain: Chain, player: Player) -> None:
        """Attribute the schedule to the running test."""
        self.on_used(chain)
        self._test.players.append(player)

    def on_warning(self, text: str) -> None:
        """Attribute the warning to the running test."""
        self._test.warnings.append(text)

    def on_closing(self, chain: Chain) -> None:
        """Copy the files of a chain that the running test has used, while they exist."""
        if chain in self._test.chains and not self._reason_to_keep_nothing():
            if chain.endpoints.get("hosts") and not self._test.is_failing:
                self._test.deployed.append(chain)
            else:
                with suppress(OSError):
                    self._copy_files(chain)
        for chains in (self._open_chains, self._test.chains):
            if chain in chains:
                chains.remove(chain)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self) -> None:
        """Begin to observe a test."""
        self._forget_test()

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)  # the outermost wrapper sees the outcome after `xfail`
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Result[pytest.TestReport]]:
        """Note a failure in any phase, and add the evidence and the warnings to the report of the last."""
        outcome = yield
        if outcome.excinfo is not None:  # another plugin has failed, which pytest reports
            return
        report = outcome.get_result()
        test = self._test
        test.has_failed |= report.failed
        self._find_in_fixtures(item)
        has_evidence = test.has_failed and (test.uses_chain or bool(test.reports))
        if has_evidence and test.directory is None and not self._reason_to_keep_nothing():
            with suppress(OSError):  # `_keep_files` tries again, and reports the error
                self._make_directory(item.name)
        report.user_properties += _properties(test)
        if has_evidence and report.failed and self._config.getoption("xmlpath", None):
            _add_to_failure(report, test)
        if report.when == "teardown":
            if test.warnings:
                setattr(report, WARNINGS, test.warnings)
            if has_evidence:
                setattr(report, EVIDENCE, "\n".join([*map(repr, test.reports), *self._keep_files(item)]))
            self._forget_test()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Collect the reports that have something to print, also those of xdist's workers."""
        if hasattr(report, EVIDENCE) or hasattr(report, WARNINGS):
            self._teardowns.append(report)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print each test's evidence and warnings. No line is wrapped, so that commands can be pasted."""
        if self._teardowns:
            terminalreporter.section("flashblocks")
        for report in self._teardowns:
            terminalreporter.write_sep("_", report.nodeid)
            evidence = getattr(report, EVIDENCE, "")
            for text in getattr(report, WARNINGS, ()):
                if text not in evidence:
                    terminalreporter.write_line(f"warning: {text}", yellow=True)
            if evidence:
                terminalreporter.write_line(evidence)

    def _forget_test(self) -> None:
        if self._test.copies is not None:
            self._test.copies.cleanup()
        self._test = _Test()

    def _find_in_fixtures(self, item: pytest.Item) -> None:
        """Attribute to the test the chains and reports that its fixtures, or theirs, made for an earlier test."""
        if (reports := sys.modules.get("flashblocks.chaos.reports.report")) is None:
            return
        for value in (getattr(item, "funcargs", None) or {}).values():
            if any(value is chain for chain in self._open_chains):
                self.on_used(value)
            elif type(value) is reports.Report and value.is_ready and value not in self._test.reports:
                self._test.reports.append(value)

    def _reason_to_keep_nothing(self) -> str:
        config = self._config
        if not hasattr(config, "_tmp_path_factory"):  # outside a fixture, pytest has no public access to it
            return "pytest's tmpdir plugin is disabled"
        with suppress(ValueError):  # pytest has these options since 7.3
            if config.getini("tmp_path_retention_policy") == "none" or not int(
                config.getini("tmp_path_retention_count")
            ):
                return "pytest's tmp_path_retention options keep no files"
        if self._kept_tests >= KEPT_TESTS_MAX and self._test.directory is None:
            return f"{KEPT_TESTS_MAX} failed tests have kept theirs; run this test alone"
        return ""

    def _copy_files(self, chain: Chain, is_open: bool = True) -> None:
        from flashblocks.actors.cluster.jaeger import STANDARD_JAEGER
        from flashblocks.actors.cluster.run_directory import RunDirectory
        from flashblocks.chaos.api import ClusterError
        from flashblocks.chaos.reports.result_store import ResultStore
        from flashblocks.cli.up.first_flashblock import read_launched
        from flashblocks.tracing.cluster_variables import EXPORT_S

        test = self._test
        if test.is_failing:  # possibly in the middle of a failover, and always before the last spans were written
            with suppress(ClusterError):
                if is_open:
                    chain.loop.run(chain.target.wait_for_established_leader(FAILOVER_S_MAX))
                time.sleep(EXPORT_S)
        if chain.endpoints["jaeger"]:
            with suppress(OSError, ValueError):
                test.jaeger = read_launched(RunDirectory(chain.name))[0].jaeger
        test.copies = test.copies or tempfile.TemporaryDirectory(prefix="flashblocks-test-")
        since = min([test.started_at, *(report.started_at for report in test.reports)])
        test.gaps += ResultStore(Path(test.copies.name)).save_cluster_files(Path(chain.endpoints["data_dir"]), since)
        if chain.endpoints.get("hosts"):
            test.tunnel_port = int((chain.endpoints["jaeger"] or STANDARD_JAEGER).rpartition(":")[2])
            if not RunDirectory(chain.name).is_multi_host():
                test.gaps.append(f"cluster {chain.name} has stopped, so its hosts sent no files")

    def _make_directory(self, test_name: str) -> Path:
        name = re.sub(r"\W", "_", test_name, flags=re.ASCII)[:NAME_CHARACTERS_MAX]
        directory: Path = self._config._tmp_path_factory.mktemp(f"{name}-flashblocks")  # type: ignore[attr-defined]
        self._test.directory = directory
        self._kept_tests += 1
        return directory

    def _keep_files(self, item: pytest.Item) -> list[str]:
        """Save the failed test's files, and return the lines that say where they are and how to open them."""
        if reason := self._reason_to_keep_nothing():
            return [f"no files were kept, because {reason}"]
        try:
            test = self._test
            directory = test.directory or self._make_directory(item.name)
            for chain in {each.name: each for each in test.deployed}.values():
                if all(each.name != chain.name for each in test.chains):
                    self._copy_files(chain, is_open=False)
            for chain in list(test.chains):
                self._copy_files(chain)
            if test.copies is not None:
                shutil.copytree(test.copies.name, directory, dirs_exist_ok=True)
            return [
                *_save_reports(test.reports, directory),
                *(f"warning: {gap}" for gap in dict.fromkeys(test.gaps)),
                *_jaeger_commands(test, directory),
                *_save_schedules(test.players, directory, item),
                *([TUNNEL_HINT.format(port=test.tunnel_port)] if test.tunnel_port else []),
            ]
        except OSError as error:
            return [f"the files could not be kept: {error}"]


def _properties(test: _Test) -> list[tuple[str, object]]:
    """Return the figures and the text of each report, and the evidence's path. xdist can pass only plain values."""
    values: dict[str, object] = {"evidence": test.directory}
    for number, report in enumerate(test.reports, 1):
        values |= {f"checked-{number}.{name}": getattr(report.result, name) for name in FIGURES}
        values[f"checked-{number}.report"] = report
    return [(f"flashblocks.{name}", str(value)) for name, value in values.items() if value is not None]


def _add_to_failure(report: pytest.TestReport, test: _Test) -> None:
    """Append the test's reports and the evidence's path to a failure's text. Many CI servers show nothing else."""
    text = "\n".join([*map(repr, test.reports), *([f"the evidence is in {test.directory}"] if test.directory else [])])
    if add_section := getattr(report.longrepr, "addsection", None):
        add_section("flashblocks", text)
    else:
        report.longrepr = f"{report.longrepr}\n{text}"


def _save_reports(reports: list[Report], directory: Path) -> list[str]:
    from flashblocks.chaos.reports.html_report import render_report
    from flashblocks.chaos.reports.result_store import REPORT_FILE, ResultStore

    outcomes = [(f"checked-{number}", each.history, each.result) for number, each in enumerate(reports, 1)]
    for outcome in outcomes:
        ResultStore(directory).save(*outcome)
    if outcomes:
        (directory / REPORT_FILE).write_text(render_report(outcomes, {}, directory))
    kept = f"the logs, traces, history and {REPORT_FILE}" if outcomes else "the logs and traces"
    return [f"{kept} are in:", f"  {directory}"]


def _save_schedules(players: list[Player], directory: Path, item: pytest.Item) -> list[str]:
    from msgspec.structs import replace

    from flashblocks.chaos.schedules.schedule import SCHEDULE_FILE

    lines = []
    for call, player in enumerate(players, 1):
        path = directory / (SCHEDULE_FILE if len(players) == 1 else f"{call}-{SCHEDULE_FILE}")
        replace(player.record, call=call).save(path)
        lines += ["to replay the schedule:", f"  {rerun_command(item, REPLAY_OPTION, path)}"]
        lines += ["to find the fewest faults that fail:", f"  {rerun_command(item, SHRINK_OPTION, path)}"]
    return lines


def rerun_command(item: pytest.Item, option: str, path: Path) -> str:
    """Return the command that runs one test with a saved schedule, on the same kind of cluster.

    A path after `=` is not mistaken for a test's, from which pytest would derive its root directory.
    """
    from flashblocks.actors.component.own_programs import own_program

    config = item.config
    test = f"{os.path.relpath(item.path, config.invocation_params.dir)}::{item.nodeid.partition('::')[2]}"
    words = [test, f"{option}={path}"]
    words += [f"--override-ini={setting}" for setting in config.option.override_ini or ()]
    if (cluster := config.option.flashblocks_cluster) is not None:
        words.append(f"--flashblocks-cluster={cluster}")
    if config.option.markexpr:
        words += ["-m", config.option.markexpr]
    if hasattr(config, "workerinput"):
        words.append("-n0")
    return f"{own_program('pytest')} {shlex.join(words)}"


def _jaeger_commands(test: _Test, directory: Path) -> list[str]:
    """Return a command for each trace that a report names, and for the failovers that only the files have."""
    from flashblocks.actors.component.own_programs import own_program
    from flashblocks.chaos.reports.saved_traces import saved_failovers, trace_command, traces_in
    from flashblocks.chaos.reports.summary import named_traces
    from flashblocks.tracing import names

    saved = {
        root.trace_id: f"the failover to epoch {root.attributes[names.EPOCH]}"
        for root in saved_failovers(directory)
        if root.attributes.get(names.CAUSE) != names.CAUSE_START
    }
    reported = {each.trace_id: label for report in test.reports for label, each in named_traces(report.result)}
    option = f"--open {shlex.quote(test.jaeger)}" if test.jaeger else "--open"
    program = own_program("flashblocks")  # editors and CI run pytest without activating its environment
    in_files = traces_in(directory, reported | saved)
    lines = []
    for trace_id, label in (reported | saved).items():
        command = trace_command(trace_id, directory if trace_id in in_files else None, program)
        lines += [f"to open {label} in Jaeger:", f"  {command} {option}"]
    return lines or [
        "no failover was traced; to open a transaction in Jaeger:",
        f"  {trace_command('TXHASH', directory, program)} {option}",
    ]
