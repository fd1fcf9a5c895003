"""``flashblocks status``: query every component's status once and print it."""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.placement_warnings import describe_placement
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.component.terminal import wrap
from flashblocks.cli.discovery import add_conductor_option, add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import print_json, print_line, print_notice
from flashblocks.cli.status.cluster_warnings import (
    describe_clock_warnings,
    describe_leadership_warnings,
    describe_public_keys,
    describe_ray_head,
    describe_stalls,
    describe_warnings,
)

if TYPE_CHECKING:
    from flashblocks.cli.status.snapshot import Snapshot


UNHEALTHY_STATUS = 3
MULTI_HOST_KEYS = ("hosts", "keeper", "listens", "remarks", "ray_address")


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks status`` to *parser*."""
    add_name_option(parser)
    add_conductor_option(parser, "RPC URLs of the conductors to ask")
    parser.add_argument("--json", action="store_true", help="print the full status of every component as JSON")


def run(options: argparse.Namespace) -> int:
    """Print the status. Exit with 0 if the chain advances and all components respond, else with 3."""
    from flashblocks.cli.disk_guard import DiskGuard
    from flashblocks.cli.status.diagnosis import Blocker, describe_blocker, find_blocker
    from flashblocks.cli.status.lag import describe_lag
    from flashblocks.cli.status.snapshot import describe_upgrades
    from flashblocks.cli.status.switches import (
        describe_configuration,
        describe_differing_switches,
        describe_halt,
        describe_switches,
        describe_unused_builder,
    )
    from flashblocks.cli.status.unfinished import describe_unfinished, find_unfinished

    if options.conductor:
        from flashblocks.cli.status.conductor_status import show_conductors

        return 0 if asyncio.run(show_conductors(options.conductor, as_json=options.json)) else UNHEALTHY_STATUS
    directory = find_cluster(options.name, has_conductor_option=True)
    disk = DiskGuard()
    endpoints = load_endpoints(directory, disk)
    unfinished = disk.call(lambda: find_unfinished(directory, endpoints), dict[str, str])
    warnings = [
        *disk.call(lambda: describe_warnings(directory, endpoints), list[str]),
        *describe_ray_head(endpoints.ray_address),
        *describe_public_keys(endpoints),
    ]
    no_secret = Path(os.devnull) if disk.has_timed_out else None
    snapshot, voters, advancing = asyncio.run(_inspect(directory.endpoints, endpoints, no_secret))
    silent = [name for name, status in snapshot.statuses.items() if status is None]
    warnings += [
        *describe_placement(endpoints, voters, silent),
        *describe_clock_warnings(snapshot),
        *describe_stalls(snapshot),
        *describe_leadership_warnings(snapshot),
        *describe_differing_switches(snapshot),
    ]

    def with_data_dir[T](function: Callable[[str], T]) -> T:
        return disk.call(lambda: function(endpoints.data_dir), lambda: function(os.devnull))

    def blocker_in(data_dir: str) -> Blocker:
        moved = msgspec.structs.replace(snapshot, endpoints=msgspec.structs.replace(endpoints, data_dir=data_dir))
        return find_blocker(moved, voters, time.time())

    halt = describe_halt(snapshot, or_leader=True)
    blocker = None if advancing or halt else with_data_dir(blocker_in)
    if disk.has_timed_out:
        warnings.append(
            f"WARNING: a disk of {endpoints.data_dir} or {directory.path} did not respond within {disk.timeout_s:.0f} s"
        )
    if options.json:
        findings: dict[str, Any] = {
            "voters": voters,
            "advancing": advancing,
            "blocker": blocker,
            "unfinished": unfinished,
        }
        findings["warnings"] = [line.removeprefix("WARNING: ") for line in warnings]
        print_json(snapshot_json(snapshot) | msgspec.to_builtins(findings))
    else:
        from rich.console import Console

        from flashblocks.cli.status.component_states import describe_problems
        from flashblocks.cli.status.view import (
            addresses_table,
            describe_incompatible_peers,
            describe_versions,
            groups_table,
        )

        console = Console()
        for row in (*groups_table(snapshot), "", *addresses_table(snapshot)):
            console.print(row, soft_wrap=True)
        sentences = [
            *describe_problems(snapshot),
            describe_upgrades(snapshot, time.time()),
            *describe_voters(snapshot, voters),
            *describe_round_trip(snapshot),
            *describe_versions(snapshot),
            *describe_incompatible_peers(snapshot),
            *describe_lag(snapshot),
            *describe_configuration(snapshot),
        ]
        print_line()
        for sentence in filter(None, sentences):
            print_line(wrap(sentence, console.width))
        for line in (*describe_switches(snapshot), *describe_unfinished(unfinished)):
            print_line(line)
    for line in halt or describe_unused_builder(snapshot):
        print_notice(line)
    for line in warnings:
        print_notice(line)
    for host in endpoints.hosts:
        if not host.alive:
            print_notice(f"host {host.address} is not responding: {', '.join(host.instances) or 'nothing runs there'}")
    if silent:
        print_notice(with_data_dir(partial(with_host_problems, f"no response from: {', '.join(silent)}")))
    if blocker is not None:
        print_notice(f"the chain does not advance, because of {with_data_dir(partial(describe_blocker, blocker))}")
    return 0 if advancing and not silent else UNHEALTHY_STATUS


async def _inspect(
    endpoints_path: Path, endpoints: Endpoints, secret_path: Path | None
) -> tuple[Snapshot, list[str] | None, bool]:
    """Return a snapshot, the Raft voters, and whether the chain is advancing."""
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.cli.status.diagnosis import find_voters, is_advancing
    from flashblocks.cli.status.snapshot import take_snapshot

    cluster = ClusterClient(endpoints_path, secret_path)
    try:
        snapshot = await take_snapshot(cluster, endpoints)
        advancing = snapshot.is_sequencing and await is_advancing(cluster, snapshot)
        if snapshot.is_sequencing and not advancing:
            snapshot = await take_snapshot(cluster, endpoints)
        return snapshot, await find_voters(cluster, snapshot), advancing
    finally:
        await cluster.close()


def snapshot_json(snapshot: Snapshot) -> dict[str, Any]:
    """Return the part of ``status --json`` that repeats ``endpoints.json``, with each component's complete status."""
    from flashblocks.cli.status.lag import behind_clock_s, blocks_behind, group_head
    from flashblocks.cli.status.snapshot import leader_entry

    found = msgspec.to_builtins(snapshot.endpoints)
    entries = []  # in the order of `Endpoints.components`
    for group, entry in zip(snapshot.endpoints.groups, found["groups"], strict=True):
        entry |= {"head": group_head(snapshot, group), "blocks_behind": blocks_behind(snapshot, group)}
        entries += entry["actors"].values()
    entries += [*found["proxies"], *found["rpc_nodes"], *found["ingress"]]
    for entry, component in zip(entries, snapshot.endpoints.components(), strict=True):
        status = snapshot.statuses[component.actor_name]
        entry["status"] = None if status is None else status.raw
    return {
        **{key: found[key] for key in ("name", "chain_id", "page")},
        "leader": leader_entry(*leader) if (leader := snapshot.leader) else None,
        "behind_clock_s": behind_clock_s(snapshot),
        **{key: found[key] for key in ("groups", "proxies", "rpc_nodes", "ingress", "data_dir")},
        **{key: found[key] for key in MULTI_HOST_KEYS if key in found},
    }


def describe_voters(snapshot: Snapshot, voters: list[str] | None) -> list[str]:
    """Return a line with the number of voters and their quorum, or none if they are unknown."""
    if voters is None:
        return []
    groups = [group.name for group in snapshot.endpoints.groups]
    text = f"{len(voters)} voter{'' if len(voters) == 1 else 's'}; a quorum is {len(voters) // 2 + 1}"
    if not_voting := [name for name in groups if name not in voters]:
        text += f"; not voting: {', '.join(not_voting)}"
    if unknown := [name for name in voters if name not in groups]:
        text += f"; voting without a group here: {', '.join(unknown)}"
    return [text]


def describe_round_trip(snapshot: Snapshot) -> list[str]:
    """Return a line with the measured round trip and its override, on multiple hosts or if there is an override."""
    statuses = (snapshot.status(group, "conductor") for group in snapshot.endpoints.groups)
    members = [each.raft for each in statuses if each is not None and each.raft.round_trip_ms is not None]
    override_ms = max((each.round_trip_override_ms for each in members), default=0)
    if not members or not (snapshot.endpoints.hosts or override_ms):
        return []
    measured_ms = max(each.round_trip_ms or 0 for each in members)
    source = f", overridden by --round-trip {override_ms}" if override_ms else ""
    timeout_ms = max(each.election_timeout_ms for each in members)
    return [f"longest round trip: {measured_ms} ms measured{source}; election timeout: {timeout_ms} ms"]
