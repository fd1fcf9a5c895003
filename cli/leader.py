"""``flashblocks leader``: show the leader, transfer leadership, or kill the leader to test failover."""

from __future__ import annotations

import argparse
import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.last_failover import wait_for_last_failover
from flashblocks.cli.output import CommandError, print_json, print_line
from flashblocks.tracing.names import CAUSE_START
from flashblocks.tracing.pause import PAUSE_MEANING, format_pause

if TYPE_CHECKING:
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.actors.cluster.endpoints import Group
    from flashblocks.actors.cluster.status import Status

TRANSFER_S_MAX = 15.0


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the subcommands and options of ``flashblocks leader`` to *parser*."""
    verbs = parser.add_subparsers(
        dest="verb", required=True, metavar="show|transfer|kill", help="the operation to perform"
    )
    summaries = {
        "show": "print the leading group and its leader epoch",
        "transfer": "transfer leadership to another group",
        "kill": "SIGKILL the leading conductor and print the new leader",
    }
    for name, summary in summaries.items():
        verb = verbs.add_parser(name, help=summary, description=summary)
        if name == "transfer":
            verb.add_argument(
                "--to",
                metavar="NAME",
                help="group to make the leader, such as sequencer-2 (default: the leader chooses)",
            )
        add_name_option(verb)
        verb.add_argument("--json", action="store_true", help="print the leader and its epoch as JSON")


def run(options: argparse.Namespace) -> int:
    """Run the chosen subcommand and print the resulting leader."""
    from flashblocks.actors.cluster.client import ClusterError
    from flashblocks.actors.operations.transfer import transfer

    directory = find_cluster(options.name)
    load_endpoints(directory)  # refreshes a multi-host cluster's file, and fails if the cluster is still starting
    try:
        if options.verb == "show":
            return _print_leader(_run_on(directory, _show), options.json, "leads")
        if options.verb == "transfer":
            leader = _run_on(directory, partial(transfer, wanted=options.to))
        else:
            from flashblocks.actors.hosts.signalling import connect_to_hosts

            with connect_to_hosts(directory) as reached:
                leader = _run_on(reached, _kill)
    except ClusterError as error:
        raise CommandError(str(error)) from None
    has_changed = leader["took_ms"] > 0
    leader["failover_pause_ms"] = _read_pause_ms(directory, leader["epoch"]) if has_changed else None
    return _print_leader(leader, options.json, "leads now")


def _read_pause_ms(directory: RunDirectory, epoch: int) -> float | None:
    """Return the pause that the leader of *epoch* measured. op-conductor and a restarted single group measure none."""
    failover = asyncio.run(wait_for_last_failover(directory))
    if failover is None or failover.epoch != epoch or failover.cause == CAUSE_START:
        return None
    return failover.took_ms


def _print_leader(leader: Mapping[str, Any], as_json: bool, verb: str) -> int:
    active = "" if leader["active"] else " (its op-node is not sequencing yet)"
    text = f"{leader['group']} {verb}, epoch {leader['epoch']}{active}"
    if as_json:
        print_json(leader)
    elif (pause_ms := leader.get("failover_pause_ms")) is not None:
        print_line(f"{text}\n{format_pause(pause_ms)}, {PAUSE_MEANING}")
    else:
        print_line(text + (f", {leader['took_ms']:.0f} ms after the request" if "took_ms" in leader else ""))
    return 0


def _run_on(directory: RunDirectory, operation: Callable[[ClusterClient], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
    from flashblocks.actors.cluster.client import ClusterClient

    async def run_and_close() -> dict[str, Any]:
        client = ClusterClient(directory.endpoints)
        try:
            return await operation(client)
        finally:
            await client.close()

    return asyncio.run(run_and_close())


async def _find_leader(client: ClusterClient) -> tuple[Group, Status]:
    found = await client.find_leader(client.groups())
    if found is None:
        raise CommandError("there is no leader at the moment")
    return found


async def _show(client: ClusterClient) -> dict[str, Any]:
    from flashblocks.cli.snapshot import leader_entry

    return leader_entry(*await _find_leader(client))


async def _kill(client: ClusterClient) -> dict[str, Any]:
    from flashblocks.actors.hosts.signalling import send_signal

    leader, status = await client.wait_for_leader(TRANSFER_S_MAX)
    started = time.monotonic()
    send_signal(leader.conductor.pid, signal.SIGKILL)
    return await client.wait_for_successor(leader, status, started, TRANSFER_S_MAX)
