"""A suite's results, in a file that survives an interruption. The pytest option `--results` writes and resumes it.

Each line is a JSON object for one test, which replaces that test's earlier lines.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

RUNNING = "running"
FINISHED = pytest.StashKey[list[str]]()


class Result(NamedTuple):
    test: str
    outcome: str
    """`passed`, `failed`, `skipped`, `xfailed` or `running`."""
    reason: str = ""
    seconds: float = 0.0
    report: str = ""
    """A failed test's traceback and output."""


def read_results(path: Path) -> dict[str, Result]:
    results = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with suppress(ValueError):  # a killed run may leave half a line
            result = Result(**json.loads(line))
            results[result.test] = result
    return results


def format_results(results: Iterable[Result]) -> str:
    return "".join(json.dumps(each._asdict()) + "\n" for each in results)


def append_results(path: Path, *results: Result) -> None:
    with path.open("a") as file:
        file.write(format_results(results))


def with_report(result: Result, report: pytest.TestReport | pytest.CollectReport) -> Result:
    """Add one phase of a test to its result."""
    result = result._replace(seconds=round(result.seconds + getattr(report, "duration", 0.0), 3))
    if report.failed:
        crash = getattr(report.longrepr, "reprcrash", None)
        reason = crash.message.partition("\n")[0] if crash else report.longreprtext.rpartition("\n")[2]
        text = "\n".join([result.report, report.longreprtext, *(f"{name}:\n{each}" for name, each in report.sections)])
        return result._replace(outcome="failed", reason=result.reason if result.report else reason, report=text)
    if report.skipped and hasattr(report, "wasxfail"):
        return result._replace(outcome="xfailed", reason=report.wasxfail)
    if report.skipped:
        return result._replace(outcome="skipped", reason=report.longrepr[2].removeprefix("Skipped: "))
    return result._replace(outcome="passed") if (report.when, result.outcome) == ("teardown", RUNNING) else result


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._results: dict[str, Result] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            append_results(self._path, with_report(Result(report.nodeid, RUNNING), report))

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        append_results(self._path, Result(nodeid, RUNNING))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        result = with_report(self._results.get(report.nodeid, Result(report.nodeid, RUNNING)), report)
        self._results[report.nodeid] = result
        if result.outcome != RUNNING:
            append_results(self._path, result)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="append the results to this file, and omit the tests that it has")


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("results")
    if hasattr(config, "workerinput"):
        config.stash[FINISHED] = config.workerinput["finished"]
    elif path:
        config.stash[FINISHED] = [each.test for each in read_results(path).values() if each.outcome != RUNNING]
        config.pluginmanager.register(Recorder(path.absolute()))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    """Give all xdist workers one list, because a crashed worker's replacement must collect the same tests."""
    node.workerinput["finished"] = node.config.stash.get(FINISHED, [])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    finished = set(config.stash.get(FINISHED, []))
    items[:] = [item for item in items if item.nodeid not in finished]
