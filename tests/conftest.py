"""Checks applied to every test: unit tests do not start Ray, and no test leaks a process or a task."""

import asyncio
import gc
import inspect
import logging
import re
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from functools import cache
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio
from hypothesis import HealthCheck, settings

from flashblocks.actors.component import open_files
from flashblocks.actors.hosts import known_clusters
from flashblocks.tracing.context import run_name, set_run_name
from tests.support.idle_clock import IdleClock
from tests.support.process_leaks import no_leaked_processes
from tests.support.seeds import SEED
from tests.support.stalls import Stalls, injected
from tests.tiers.suites import IN_PROCESS, TIERS

pytest_plugins = ["tests.support.names", "tests.tiers.results", "tests.tiers.timeouts"]

# Without a seed the examples are fixed, so that a failure is due to a change and not to chance. The too_slow health
# check is off because it fails on busy machines.
settings.register_profile("tests", derandomize=not SEED, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tests")

# When run with `&`, child processes would inherit the ignored SIGINT.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

TASK_EXIT_LOOP_ITERATIONS = 20  # a cancelled task needs a few event loop iterations to finish

QUICK_SELECTIONS = (TIERS["quick"], f"{TIERS['quick']} and {IN_PROCESS}")
LATER_TIER = re.compile(r"^pytestmark = .*mark\.(extended|release)", re.MULTILINE)

STALLS = pytest.StashKey[Stalls]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stalls", action="store_true", help="stall the real event loop for up to 500 ms at points chosen by TEST_SEED"
    )
    parser.addoption("--shuffle", action="store_true", help="run the test files in an order chosen by TEST_SEED")
    parser.addoption("--files-with", metavar="MARKER", help="import only the test files that mention this marker")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if SEED:
        config.option.hypothesis_seed = SEED


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the seconds that each worker would spend on importing files without a selected test."""
    if not collection_path.match("test_*.py"):
        return None
    text, marker = collection_path.read_text(), config.getoption("files_with")
    if marker and f"mark.{marker}" not in text:
        return True
    return True if config.option.markexpr in QUICK_SELECTIONS and LATER_TIER.search(text) else None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """With `--stalls`, stall the event loop during the test and its fixtures."""
    if not item.config.getoption("stalls"):
        return (yield)
    item.stash[STALLS] = Stalls(f"{SEED} {item.nodeid}")
    with injected(item.stash[STALLS]):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """List the injected stalls in the report of a failure."""
    report = yield
    if report.failed and STALLS in item.stash:
        report.sections.append((f"stalls with TEST_SEED={SEED}", "\n".join(item.stash[STALLS].history)))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Forbid Ray in tests not marked ``cluster``; logic that needs Ray to be tested belongs in another layer."""
    if item.get_closest_marker("cluster") is not None:
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        if (ray := sys.modules.get("ray")) is not None:
            patch.setattr(ray, "init", _forbidden)
        patch.setitem(sys.modules, "ray", None)  # importing it raises ImportError
        return (yield)


def _forbidden(*_: Any, **__: Any) -> None:
    raise AssertionError("a unit test started Ray; mark it `cluster` or test the logic without Ray")


@pytest.fixture(autouse=True)
def run_name_is_restored() -> Iterator[None]:
    """Undo `set_run_name`, which components and `flashblocks trace` call. It would change later tests' trace ids."""
    name = run_name()
    yield
    set_run_name(name)


@pytest.fixture(autouse=True)
def known_clusters_are_private(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep an agent from writing to the user's home, and `down` from contacting another test's made-up hosts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(known_clusters, "DIRECTORY", str(tmp_path_factory.getbasetemp() / f"clusters-{uuid4().hex}"))
        yield


@pytest.fixture(autouse=True)
def process_setup_is_undone() -> Iterator[None]:
    """Undo what `flashblocks run` sets up, so that later tests do not write to its log."""
    yield
    if open_files._Process.log is not None:
        open_files._Process.log = None
        logging.root.handlers = [each for each in logging.root.handlers if "flashblocks" not in type(each).__module__]


@pytest.fixture(autouse=True)
def no_process_is_left_behind() -> Iterator[None]:
    """Fail a test that leaves a child process running."""
    with no_leaked_processes():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Disable garbage collection while collecting, then freeze the tests and modules, which live until exit."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
        # Every simulation asks whether anything is frozen, and counting visits all those objects.
        gc.get_freeze_count = cache(gc.get_freeze_count)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Make the task leak check the first fixture of each async test, so that it is torn down last."""
    if config.getoption("shuffle"):
        items.sort(key=lambda item: Random(f"{SEED} {item.nodeid.partition('::')[0]}").random())
    for item in items:
        if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
            item.fixturenames.insert(0, "no_task_is_left_behind")


@pytest_asyncio.fixture
async def idle_clock() -> AsyncIterator[IdleClock]:
    """Run the test on an event loop whose clock advances only while the loop waits."""
    with pytest.MonkeyPatch.context() as patch:
        yield IdleClock(asyncio.get_running_loop(), patch)


@pytest_asyncio.fixture
async def no_task_is_left_behind() -> AsyncIterator[None]:
    """Fail an async test that leaks a task; asyncio's runner would cancel it silently."""
    yield
    left: set[asyncio.Task[Any]] = set()
    for _ in range(TASK_EXIT_LOOP_ITERATIONS):
        left = {task for task in asyncio.all_tasks() if task is not asyncio.current_task()}
        if not left:
            return
        await asyncio.sleep(0)
    pytest.fail(f"the test left tasks behind: {left}")
