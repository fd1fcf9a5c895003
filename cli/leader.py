"""``flashblocks leader``: show the leader, transfer leadership, or kill the leader to test failover."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.cli.trace.last_failover import wait_for_last_failover
from flashblocks.tracing.names import CAUSE_START
from flashblocks.tracing.pause import explain_pause, format_silence

if TYPE_CHECKING:
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.actors.cluster.endpoints import Group
    from flashblocks.actors.cluster.status import Status
    from flashblocks.chaos.target import DrillTarget

TRANSFER_S_MAX = 15.0
LISTEN_INTERVALS = 2
"""How long the stream is read before a kill. The first flashblocks are a backlog, whose times say nothing."""
CONNECT_S_MAX = 2.0
LISTEN_S_MAX = 1.0
RESUME_S_MAX = 5.0
POLL_S = 0.02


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
    endpoints = load_endpoints(directory)  # refreshes a multi-host cluster's file; fails if it is still starting
    try:
        if options.verb == "show":
            return _print_leader(_run_on(directory, _show), options.json, "leads", endpoints.interval_ms)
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
    return _print_leader(leader, options.json, "leads now", endpoints.interval_ms)


def _read_pause_ms(directory: RunDirectory, epoch: int) -> float | None:
    """Return the pause that the leader of *epoch* measured. op-conductor and a restarted single group measure none."""
    failover = asyncio.run(wait_for_last_failover(directory))
    if failover is None or failover.epoch != epoch or failover.cause == CAUSE_START:
        return None
    return failover.took_ms


def _print_leader(leader: Mapping[str, Any], as_json: bool, verb: str, interval_ms: float) -> int:
    active = "" if leader["active"] else " (its op-node is not sequencing yet)"
    text = f"{leader['group']} {verb}, epoch {leader['epoch']}{active}"
    if as_json:
        print_json(leader)
        return 0
    pause_ms = leader.get("failover_pause_ms")
    silence_ms = leader.get("longest_silence_ms")
    if pause_ms is None and "took_ms" in leader:
        text += f", {leader['took_ms']:.0f} ms after the request"
    print_line(text)
    if silence_ms is not None:
        print_line(format_silence(silence_ms, interval_ms))
    if pause_ms is not None:
        print_line("\n".join(explain_pause(pause_ms, silence_ms)))
    if pause_ms is not None and silence_ms is None:
        print_line(f"flashblocks are normally {interval_ms:.0f} ms apart")
    return 0


def _run_on(directory: RunDirectory, operation: Callable[[DrillTarget], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
    from flashblocks.chaos.target import DrillTarget

    async def run_and_close() -> dict[str, Any]:
        client = DrillTarget(directory.endpoints)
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
    from flashblocks.cli.status.snapshot import leader_entry

    return leader_entry(*await _find_leader(client))


async def _kill(client: DrillTarget) -> dict[str, Any]:
    from flashblocks.chaos.fault_span import FaultSpan
    from flashblocks.chaos.faults.process import KILL, SignalFault, select_victims

    endpoints = client.endpoints()
    arrivals: list[float] = []
    listening = asyncio.create_task(_record_arrivals(endpoints.stream, arrivals))
    try:
        connect_by = time.monotonic() + CONNECT_S_MAX
        while not arrivals and not listening.done() and time.monotonic() < connect_by:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        if arrivals:
            await asyncio.sleep(min(LISTEN_S_MAX, LISTEN_INTERVALS * endpoints.interval_ms / 1000))
        leader, status = await client.wait_for_leader(TRANSFER_S_MAX)
        started = time.monotonic()
        span = FaultSpan(client, SignalFault(client, KILL, select_victims([leader], ["conductor"])))
        await span.inject()
        try:
            successor = await client.wait_for_successor(leader, status, started, TRANSFER_S_MAX)
        finally:
            span.report()  # after the failover, which it must not slow down
        return successor | {"longest_silence_ms": await _measure_silence_ms(arrivals, started)}
    finally:
        listening.cancel()
        await asyncio.gather(listening, return_exceptions=True)


async def _record_arrivals(urls: list[str], arrivals: list[float]) -> None:
    """Append the monotonic time at which each flashblock arrives, until cancelled."""
    from flashblocks.cli.stream import SeenFlashblock, follow_stream

    if urls:
        async with aclosing(follow_stream(urls)) as events:
            async for event in events:
                if isinstance(event, SeenFlashblock):
                    arrivals.append(time.monotonic())


async def _measure_silence_ms(arrivals: Sequence[float], since: float) -> float | None:
    """Wait for the next flashblock, and return the longest silence after *since*, or None if the stream is not read."""
    if not arrivals or arrivals[0] > since:
        return None
    now = time.monotonic()
    while arrivals[-1] <= now:
        if time.monotonic() > now + RESUME_S_MAX:
            print_notice("the stream has not resumed; check: flashblocks status")
            return None
        await asyncio.sleep(POLL_S)
    return round(1000 * max(after - before for before, after in pairwise(arrivals) if after > since), 1)
