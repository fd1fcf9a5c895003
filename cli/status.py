"""``flashblocks status``: query every component's status once and print it."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time

from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import print_json, print_line, print_notice

UNHEALTHY_STATUS = 3
PIPED_WIDTH = 140  # table width when stdout is not a terminal


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks status`` to *parser*."""
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print the full status of every component as JSON")


def run(options: argparse.Namespace) -> int:
    """Print the status. Exit with 0 if there is an active leader and all components respond, else with 3."""
    from flashblocks.actors.cluster.client import ClusterClient, iter_components
    from flashblocks.cli.lag import describe_lag
    from flashblocks.cli.snapshot import describe_upgrades, take_snapshot_and_close
    from flashblocks.cli.switches import describe_halt, describe_switches, describe_unused_builder

    directory = find_cluster(options.name)
    snapshot = asyncio.run(take_snapshot_and_close(ClusterClient(directory.endpoints), load_endpoints(directory)))
    silent = [
        f"{instance}/{component}"
        for instance, component, entry, _ in iter_components(snapshot)
        if entry["status"] is None
    ]
    if options.json:
        print_json(snapshot)
    else:
        from rich.console import Console

        from flashblocks.cli.view import describe_incompatible_peers, describe_versions, groups_table, others_table

        console = Console(width=None if sys.stdout.isatty() else PIPED_WIDTH)
        console.print(groups_table(snapshot))
        console.print()
        console.print(others_table(snapshot))
        if rules := describe_upgrades(snapshot, time.time()):
            console.print(f"\n{rules}")
        if remarks := [
            *describe_versions(snapshot),
            *describe_incompatible_peers(snapshot),
            *describe_switches(snapshot),
            *describe_lag(snapshot),
        ]:
            print_line("\n".join(["", *remarks]))
    for line in describe_halt(snapshot, or_leader=True) or describe_unused_builder(snapshot):
        print_notice(line)
    for host in snapshot.get("hosts", ()):
        if not host["alive"]:
            print_notice(
                f"host {host['address']} is not responding: {', '.join(host['instances']) or 'nothing runs there'}"
            )
    if silent:
        print_notice(with_host_problems(f"no response from: {', '.join(silent)}", snapshot["data_dir"]))
    healthy = not silent and snapshot["leader"] is not None and snapshot["leader"]["active"]
    return 0 if healthy else UNHEALTHY_STATUS
