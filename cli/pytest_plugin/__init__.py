"""A pytest plugin that gives users' test suites a shared chain with the chaos API (`flashblocks.chaos.api`).

The fixture `flashblocks` is the running chain, started once per session. `flashblocks_clean` is the same chain, rewound
after each test. The ini option `flashblocks_up` holds options for ``flashblocks up``, which add to `UP_DEFAULT`.
With ``--flashblocks-cluster NAME``, the fixtures use that running cluster instead.
`cleanup` undoes what tests and fixtures leave behind, and `evidence` reports on the tests that fail.
`turns` keeps the tests from disturbing other users of a running cluster, and `schedules` replays and shrinks.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, TextIO

import pytest

if TYPE_CHECKING:
    from flashblocks.chaos.chain import Chain

UP_DEFAULT = "--groups 3 --dev --no-page"
STOP_S_MAX = 40.0
REPLAY_OPTION = "--flashblocks-replay"
SHRINK_OPTION = "--flashblocks-shrink"

_CLUSTER_OPTION = "--flashblocks-cluster"
_CLEANUP_PLUGIN = "flashblocks-cleanup"
_EVIDENCE_PLUGIN = "flashblocks-evidence"
_TURN_PLUGIN = "flashblocks-turns"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ini option `flashblocks_up`, the option that names a running cluster, and those for schedules."""
    group = parser.getgroup("flashblocks")
    group.addoption(
        _CLUSTER_OPTION,
        metavar="NAME",
        help="run the tests on this running cluster, and leave it running (default: start a temporary one)",
    )
    group.addoption(REPLAY_OPTION, metavar="FILE", help="make the test play this saved schedule in place of its own")
    group.addoption(
        SHRINK_OPTION,
        metavar="FILE",
        help="search for the fewest faults of this saved schedule that still fail the test, and save them",
    )
    parser.addini("flashblocks_up", f"options for `flashblocks up`, which add to the test chain's {UP_DEFAULT}")


def pytest_configure(config: pytest.Config) -> None:
    """Clean up after tests, and keep the evidence of those that fail."""
    from flashblocks.cli.pytest_plugin.cleanup import CleanupPlugin
    from flashblocks.cli.pytest_plugin.evidence import EvidencePlugin
    from flashblocks.cli.pytest_plugin.turns import TurnPlugin

    cleanup = CleanupPlugin(config)
    config.pluginmanager.register(cleanup, _CLEANUP_PLUGIN)
    config.pluginmanager.register(TurnPlugin(config, cleanup), _TURN_PLUGIN)
    config.pluginmanager.register(EvidencePlugin(config), _EVIDENCE_PLUGIN)
    if (name := config.getoption(_CLUSTER_OPTION)) is not None:
        from flashblocks.actors.cluster.ownership import ATTACHED_VARIABLE

        patch = pytest.MonkeyPatch()
        patch.setenv(ATTACHED_VARIABLE, name)
        config.add_cleanup(patch.undo)
    if (path := config.getoption(SHRINK_OPTION) or config.getoption(REPLAY_OPTION)) is not None:
        from flashblocks.cli.pytest_plugin.schedules import ReplayPlugin, ShrinkPlugin

        plugin = ShrinkPlugin if config.getoption(SHRINK_OPTION) else ReplayPlugin
        config.pluginmanager.register(plugin(config, config.invocation_params.dir / path))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the attached cluster, or the defaults that `flashblocks_up` was added to.

    A warning would fail the suites that treat those as errors.
    """
    configured = config.getini("flashblocks_up")
    if (name := config.getoption(_CLUSTER_OPTION)) is not None:
        _name_attached_cluster(terminalreporter, name)
    elif configured and up_arguments(configured) != shlex.split(configured):
        terminalreporter.write_line(
            f"flashblocks_up was added to {UP_DEFAULT}; with --dev=false or --dev in it, only its own options apply"
        )


def _name_attached_cluster(terminalreporter: pytest.TerminalReporter, name: str) -> None:
    from flashblocks.actors.cluster.endpoints import read_endpoints
    from flashblocks.actors.cluster.run_directory import running_clusters
    from flashblocks.chaos.reports.summary import format_cluster

    if (directory := running_clusters().get(name)) and (endpoints := read_endpoints(directory.endpoints)):
        hosts = [host.address for host in endpoints.hosts if host.instances]
        terminalreporter.write_line(f"flashblocks: used the running cluster {format_cluster(name, hosts)}")


@pytest.fixture(scope="session")
def flashblocks(request: pytest.FixtureRequest) -> Iterator[Chain]:
    """The cluster that --flashblocks-cluster names, or else a chain that stops with the session, however that ends."""
    name = request.config.getoption(_CLUSTER_OPTION)
    yield from _start_chain(request.config) if name is None else _attach(request.config, name)


def _attach(config: pytest.Config, name: str) -> Iterator[Chain]:
    """Yield a running cluster, and afterwards wait until it has recovered from the tests' faults."""
    from flashblocks.chaos.drill_cluster import choose_cluster, open_chain
    from flashblocks.chaos.target import DrillError

    try:
        directory = choose_cluster(name)
    except DrillError as error:
        message = f"{_CLUSTER_OPTION}: {error}. For a cluster on several hosts, run pytest on the head"
        raise pytest.fail.Exception(message, pytrace=False) from None
    assert directory is not None
    cleanup = config.pluginmanager.get_plugin(_CLEANUP_PLUGIN)
    turns = config.pluginmanager.get_plugin(_TURN_PLUGIN)
    assert cleanup is not None
    assert turns is not None
    with ExitStack() as stack:
        with turns.attaching():
            chain = stack.enter_context(open_chain(directory))
        yield chain
        assert chain.turn is not None
        if not chain.turn.is_needed:  # otherwise the faults may be another's
            with turns.timeout_paused():
                cleanup.wait_for_recovery(chain)
        if chain in turns.unrecovered:
            chain.wait_for_survivors()


def _start_chain(config: pytest.Config) -> Iterator[Chain]:
    from flashblocks.actors.cluster.ownership import OWNER_VARIABLE, become_owner
    from flashblocks.actors.cluster.reaper import identify_process
    from flashblocks.actors.cluster.run_directory import RunDirectory
    from flashblocks.actors.cluster.undo import Undo
    from flashblocks.actors.hosts.signalling import arm_signal
    from flashblocks.chaos.drill_cluster import open_chain
    from flashblocks.chaos.drills.commands import PROGRAM

    name = f"test-{os.getpid()}"
    command = [*PROGRAM, "up", "--name", name, "--json", *up_arguments(config.getini("flashblocks_up"))]
    environment = {**os.environ, OWNER_VARIABLE: become_owner()}
    stop = Undo()
    with (
        tempfile.TemporaryFile("w+") as stderr,
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=stderr, text=True) as up,
    ):
        try:
            arm_signal(stop, [identify_process(up.pid)], signal.SIGTERM)
            _wait_until_up(up, stderr)
            with open_chain(RunDirectory(name)) as chain:
                yield chain
        finally:
            up.terminate()
            stop.dismiss()
            up.wait(STOP_S_MAX)


@pytest.fixture
def flashblocks_clean(flashblocks: Chain, pytestconfig: pytest.Config) -> Iterator[Chain]:
    """The session's chain, rewound after the test to its state before the test, once it has recovered from faults."""
    _wait_for_recovery(pytestconfig, flashblocks)
    try:
        snapshot = _call_after_restart(flashblocks, "evm_snapshot")
    except RuntimeError as error:
        error.add_note(
            "flashblocks_clean needs a development chain; check that the ini option flashblocks_up has --dev"
            if pytestconfig.getoption(_CLUSTER_OPTION) is None
            else "flashblocks_clean needs a cluster that was started with --dev; use the fixture flashblocks"
        )
        raise
    yield flashblocks
    _wait_for_recovery(pytestconfig, flashblocks)
    if not _call_after_restart(flashblocks, "flashblocks_restoreSnapshot", snapshot):
        _warn(
            pytestconfig,
            "flashblocks_clean cannot rewind the chain, so later tests will see this test's changes. anvil_reset, "
            "or evm_revert to an earlier snapshot, has discarded the fixture's; use the fixture flashblocks",
        )


def _wait_for_recovery(config: pytest.Config, chain: Chain) -> None:
    """Wait for a healthy cluster, or else warn. A suite may have left a group unhealthy on purpose."""
    from flashblocks.chaos.target import DrillError

    cleanup = config.pluginmanager.get_plugin(_CLEANUP_PLUGIN)
    assert cleanup is not None
    try:
        cleanup.wait_for_recovery(chain)
    except DrillError as error:
        _warn(config, f"flashblocks_clean continues without a healthy cluster: {error}")


def _warn(config: pytest.Config, text: str) -> None:
    """Print a warning for the running test in pytest's summary."""
    evidence = config.pluginmanager.get_plugin(_EVIDENCE_PLUGIN)
    assert evidence is not None
    evidence.on_warning(text)


def _call_after_restart(chain: Chain, method: str, *params: Any) -> Any:
    """Call the rpc-node. If it is down, as after a kill by another process, wait until the cluster is healthy."""
    try:
        return chain.call(method, *params)
    except OSError:
        chain.wait_until_healthy()
        return chain.call(method, *params)


def up_arguments(configured: str) -> list[str]:
    """Return `UP_DEFAULT` and then the `configured` options, or only those if they choose the kind of chain."""
    words = shlex.split(configured)
    return words if words and _chooses_kind_of_chain(words) else [*UP_DEFAULT.split(), *words]


def _chooses_kind_of_chain(words: list[str]) -> bool:
    """Return whether the options name `--dev`, exclude it, or describe a chain that the defaults must not change."""
    from flashblocks.actors.component.command_line import ArgumentParser
    from flashblocks.cli.main import _expand_option_files
    from flashblocks.cli.output import CommandError
    from flashblocks.cli.up import command as up

    parser = ArgumentParser(prog="flashblocks up")
    up.configure(parser, words)
    try:
        options, _ = parser.parse_known_args(_expand_option_files(words))
    except SystemExit, CommandError:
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
