"""The options, progress lines, result and interruption that all operations on a running cluster share."""

from __future__ import annotations

import argparse
import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.discovery import DEFAULT_NAME, add_name_option, find_cluster
from flashblocks.cli.output import INTERRUPTED_STATUS, CommandError, print_json, print_line, print_notice

if TYPE_CHECKING:
    from flashblocks.actors.operations.cluster import ManagedCluster

Operation = Callable[["ManagedCluster"], Awaitable[dict[str, Any]]]


def add_operation_options(parser: argparse.ArgumentParser) -> None:
    """Add ``--name``, ``--address`` and ``--json`` to *parser*."""
    add_name_option(parser)
    parser.add_argument(
        "--address",
        metavar="RAY",
        help="Ray address of a multi-host cluster, or 'auto' on a Ray host; a cluster that is not named 'default' "
        "then needs --name (default: read from the run directory)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON; progress goes to stderr")


def check_timeout(timeout_s: float) -> None:
    """Raise a usage error unless the value of ``--timeout`` is positive."""
    if not timeout_s > 0:
        raise CommandError(f"--timeout {timeout_s:g}: must be positive", 2)


def run_operation(
    options: argparse.Namespace,
    name: str,
    operation: Operation,
    describe: Callable[[dict[str, Any]], str],
    *,
    is_read_only: bool = False,
) -> int:
    """Run *operation* on the cluster that *options* select, and print its result as JSON or with *describe*.

    It is recorded as an event if it changes anything, or if it *is_read_only*: its load may explain a delay.
    """
    try:
        result = asyncio.run(_run(*_locate(options), name, operation, is_read_only))
    except KeyboardInterrupt, asyncio.CancelledError:
        error = CommandError("interrupted; run the command again to finish", INTERRUPTED_STATUS)
    except (ClusterError, CommandError) as failure:
        error = failure if isinstance(failure, CommandError) else CommandError(str(failure))
    else:
        if options.json:
            print_json(result)
        else:
            print_line(describe(result))
        return 0
    if options.json:
        print_json({"error": str(error)})
    raise error


def _locate(options: argparse.Namespace) -> tuple[RunDirectory, str]:
    """Return the cluster's run directory and Ray address. A single-machine cluster has no such address."""
    if options.address is not None:
        return RunDirectory(options.name or DEFAULT_NAME), options.address
    directory = find_cluster(options.name)
    state = directory.read_state()
    return directory, state.ray_address if state is not None else ""


async def _run(
    directory: RunDirectory, ray_address: str, name: str, operation: Operation, is_read_only: bool
) -> dict[str, Any]:
    from flashblocks.actors.operations.cluster import open_cluster
    from flashblocks.cli.status.unfinished import OperationRecord
    from flashblocks.tracing.events import CLUSTER, Event, Kind

    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    record = OperationRecord(directory, name)
    async with open_cluster(directory, ray_address, name, print_notice, record.begin) as cluster:
        start = time.time()
        detail = f"{name}, unfinished"
        try:
            result = await operation(cluster)
            record.finish()
            detail = name
            return result
        finally:
            if record.has_begun or is_read_only:
                await cluster.record_event(Event(Kind.OPERATOR, CLUSTER, start, time.time(), detail))
