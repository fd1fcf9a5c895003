"""A pytest plugin that gives users' test suites a shared chain with the chaos API (`flashblocks.chaos.api`).

The fixture `flashblocks` is the running chain, started once per session. `flashblocks_clean` is the same chain, rewound
after each test. The ini option `flashblocks_up` holds options for ``flashblocks up``, which add to `UP_DEFAULT`.
`pytest_evidence` reports on the tests that fail.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import pytest

if TYPE_CHECKING:
    from pluggy import Result

    from flashblocks.chaos.chain import Chain

UP_DEFAULT = "--groups 3 --dev --no-page"
STOP_S_MAX = 40.0

_COMMAND = (str(Path(sys.executable).with_name("flashblocks")),)
_CHAIN = pytest.StashKey["Chain | None"]()


def __getattr__(name: str) -> Any:
    """Import `Account` and `Chain` on first use, because every pytest run in the environment loads this module."""
    if name not in ("Account", "Chain"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from flashblocks.chaos import chain

    return getattr(chain, name)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ini option `flashblocks_up`."""
    parser.addini("flashblocks_up", f"options for `flashblocks up`, which add to the test chain's {UP_DEFAULT}")


def pytest_configure(config: pytest.Config) -> None:
    """Keep the evidence of failed tests."""
    from flashblocks.cli.pytest_evidence import EvidencePlugin

    config.pluginmanager.register(EvidencePlugin(config), "flashblocks-evidence")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Say which defaults `flashblocks_up` was added to. A warning would fail the suites that treat those as errors."""
    configured = config.getini("flashblocks_up")
    if configured and up_arguments(configured) != shlex.split(configured):
        terminalreporter.write_line(
            f"flashblocks_up was added to {UP_DEFAULT}; with --dev=false or --dev in it, only its own options apply"
        )


@pytest.hookimpl(hookwrapper=True)  # pytest 7 may come with a pluggy that lacks `wrapper`
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Result[None], None]:
    """Undo the faults that a test leaves behind, before its fixtures are torn down."""
    chain = item.session.stash.get(_CHAIN, None)
    with contextlib.ExitStack() as scope:
        if chain is not None:
            scope.enter_context(chain.fault_scope())
        outcome = yield
        try:
            scope.close()
        except Exception as error:
            if not hasattr(outcome, "force_exception"):  # since pluggy 1.1, which wants no wrapper to raise
                raise
            error.__context__ = outcome.exception
            outcome.force_exception(error)


@pytest.fixture(scope="session")
def flashblocks(request: pytest.FixtureRequest) -> Iterator[Chain]:
    """A chain for this test session, on free ports. It stops with the session, even if pytest is killed."""
    from flashblocks.actors.cluster.run_directory import RunDirectory
    from flashblocks.chaos.drill_cluster import open_chain

    name = f"test-{os.getpid()}"
    command = [*_COMMAND, "up", "--name", name, "--json", *up_arguments(request.config.getini("flashblocks_up"))]
    with (
        tempfile.TemporaryFile("w+") as stderr,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True) as up,
    ):
        try:
            _wait_until_up(up, stderr)
            with open_chain(RunDirectory(name)) as chain:
                request.session.stash[_CHAIN] = chain
                yield chain
        finally:
            request.session.stash[_CHAIN] = None
            up.terminate()
            up.wait(STOP_S_MAX)


@pytest.fixture
def flashblocks_clean(flashblocks: Chain) -> Iterator[Chain]:
    """The session's chain, rewound after the test to its state before the test."""
    try:
        snapshot = flashblocks.call("evm_snapshot")
    except RuntimeError as error:
        error.add_note(
            "flashblocks_clean needs a development chain; check that the ini option flashblocks_up has --dev"
        )
        raise
    yield flashblocks
    flashblocks.call("evm_revert", snapshot)


def up_arguments(configured: str) -> list[str]:
    """Return `UP_DEFAULT` and then the `configured` options, or only those if they choose the kind of chain."""
    words = shlex.split(configured)
    return words if words and _chooses_kind_of_chain(words) else [*UP_DEFAULT.split(), *words]


def _chooses_kind_of_chain(words: list[str]) -> bool:
    """Return whether the options name `--dev`, exclude it, or describe a chain that the defaults must not change."""
    from flashblocks.actors.component.command_line import ArgumentParser
    from flashblocks.cli import up
    from flashblocks.cli.main import _expand_option_files
    from flashblocks.cli.output import CommandError

    parser = ArgumentParser(prog="flashblocks up")
    up.configure(parser, words)
    try:
        options, _ = parser.parse_known_args(_expand_option_files(words))
    except (SystemExit, CommandError):
        return False  # `up` reports the mistake
    return bool(
        options.rewindable is not None
        or options.no_dev_methods
        or options.keep_blocks
        or options.address
        or (options.data_dir and any(options.data_dir.glob("*")))
        or any(getattr(options, component.replace("-", "_")) for component in up.EXTERNAL_BINARY_HELP)
    )


def _wait_until_up(up: subprocess.Popen[str], stderr: TextIO) -> None:
    """Wait for the end of the `endpoints.json` that ``flashblocks up --json`` prints once the chain is running."""
    assert up.stdout is not None
    if any(line.startswith("}") for line in up.stdout):
        return
    up.wait(STOP_S_MAX)
    stderr.seek(0)
    raise RuntimeError(f"the chain did not start: {stderr.read()}")
