"""``flashblocks status``: query every component's status once and print it."""

from __future__ import annotations

import argparse
import asyncio
import textwrap
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import print_json, print_line, print_notice

UNHEALTHY_STATUS = 3


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks status`` to *parser*."""
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print the full status of every component as JSON")


def run(options: argparse.Namespace) -> int:
    """Print the status. Exit with 0 if the chain advances and all components respond, else with 3."""
    from flashblocks.actors.cluster.client import iter_components
    from flashblocks.cli.diagnosis import Blocker, describe_blocker
    from flashblocks.cli.lag import describe_lag
    from flashblocks.cli.snapshot import describe_upgrades
    from flashblocks.cli.switches import describe_halt, describe_switches, describe_unused_builder
    from flashblocks.cli.unfinished import describe_unfinished, find_unfinished

    directory = find_cluster(options.name)
    endpoints = load_endpoints(directory)
    snapshot = asyncio.run(_inspect(directory.endpoints, endpoints))
    snapshot["unfinished"] = find_unfinished(directory, endpoints)
    silent = [
        f"{instance}/{component}"
        for instance, component, entry, _ in iter_components(snapshot)
        if entry["status"] is None
    ]
    if options.json:
        print_json(snapshot)
    else:
        from rich.console import Console

        from flashblocks.cli.component_states import describe_problems
        from flashblocks.cli.view import addresses_table, describe_incompatible_peers, describe_versions, groups_table

        console = Console()
        for row in (*groups_table(snapshot), "", *addresses_table(snapshot)):
            console.print(row, soft_wrap=True)
        sentences = [
            *describe_problems(snapshot),
            describe_upgrades(snapshot, time.time()),
            *describe_voters(snapshot),
            *describe_versions(snapshot),
            *describe_incompatible_peers(snapshot),
            *describe_lag(snapshot),
        ]
        print_line()
        for sentence in filter(None, sentences):
            print_line(textwrap.fill(sentence, console.width, subsequent_indent="  ", break_on_hyphens=False))
        for line in (*describe_switches(snapshot), *describe_unfinished(snapshot["unfinished"])):
            print_line(line)
    for line in describe_halt(snapshot, or_leader=True) or describe_unused_builder(snapshot):
        print_notice(line)
    for host in snapshot.get("hosts", ()):
        if not host["alive"]:
            print_notice(
                f"host {host['address']} is not responding: {', '.join(host['instances']) or 'nothing runs there'}"
            )
    if silent:
        print_notice(with_host_problems(f"no response from: {', '.join(silent)}", snapshot["data_dir"]))
    if snapshot["blocker"] is not None:
        blocker = describe_blocker(Blocker(**snapshot["blocker"]), snapshot["data_dir"])
        print_notice(f"the chain does not advance, because of {blocker}")
    return 0 if snapshot["advancing"] and not silent else UNHEALTHY_STATUS


async def _inspect(endpoints_path: Path, endpoints: Mapping[str, Any]) -> dict[str, Any]:
    """Return a snapshot with the `voters`, whether the chain is `advancing` and, unless it is halted, its `blocker`."""
    import msgspec

    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.cli.diagnosis import find_blocker, find_voters, is_advancing
    from flashblocks.cli.snapshot import take_snapshot
    from flashblocks.cli.switches import describe_halt

    cluster = ClusterClient(endpoints_path)
    try:
        snapshot = await take_snapshot(cluster, endpoints)
        is_active = (snapshot["leader"] or {}).get("active", False)
        advancing = is_active and await is_advancing(cluster, snapshot, endpoints["block_time_s"])
        if is_active and not advancing:
            snapshot = await take_snapshot(cluster, endpoints)
        voters = await find_voters(cluster, snapshot)
    finally:
        await cluster.close()
    is_blocked = not advancing and not describe_halt(snapshot, or_leader=True)
    blocker = msgspec.to_builtins(find_blocker(snapshot, voters, time.time())) if is_blocked else None
    return {**snapshot, "voters": voters, "advancing": advancing, "blocker": blocker}


def describe_voters(snapshot: Mapping[str, Any]) -> list[str]:
    """Return a line with the number of voters and their quorum, or none if they are unknown."""
    voters = snapshot["voters"]
    if voters is None:
        return []
    groups = [group["name"] for group in snapshot["groups"]]
    text = f"{len(voters)} voter{'' if len(voters) == 1 else 's'}; a quorum is {len(voters) // 2 + 1}"
    if not_voting := [name for name in groups if name not in voters]:
        text += f"; not voting: {', '.join(not_voting)}"
    if unknown := [name for name in voters if name not in groups]:
        text += f"; voting without a group here: {', '.join(unknown)}"
    return [text]
