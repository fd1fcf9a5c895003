"""``flashblocks leader``: show the leader, transfer leadership, or kill the leader to test failover."""

from __future__ import annotations

import argparse
import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line

TRANSFER_S_MAX = 15.0
RESPONSE_S_MAX = 10.0
POLL_S = 0.05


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
    directory = find_cluster(options.name)
    groups = load_endpoints(directory)["groups"]
    if options.verb == "show":
        return _print_leader(
            asyncio.run(_with_target(directory, lambda target: _current_leader(target, groups))), options.json, "leads"
        )
    if options.verb == "kill":
        return _print_leader(
            asyncio.run(_with_target(directory, lambda target: _kill(target, groups))), options.json, "leads now"
        )
    leader = asyncio.run(_with_target(directory, lambda target: _transfer(target, groups, options.to)))
    return _print_leader(leader, options.json, "leads now")


def _print_leader(leader: Mapping[str, Any], as_json: bool, verb: str) -> int:
    if as_json:
        print_json(leader)
    else:
        took = f", {leader['took_ms']:.0f} ms after the request" if "took_ms" in leader else ""
        active = "" if leader["active"] else " (its op-node is not sequencing yet)"
        print_line(f"{leader['group']} {verb}, epoch {leader['epoch']}{active}{took}")
    return 0


async def _with_target(
    directory: RunDirectory, operation: Callable[[Any], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    from flashblocks.actors.cluster.client import ClusterClient

    target = ClusterClient(directory.endpoints)
    try:
        return await operation(target)
    finally:
        await target.close()


async def _current_leader(target: Any, groups: Sequence[Any]) -> dict[str, Any]:
    from flashblocks.cli.snapshot import leader_entry

    leader = leader_entry(await target.find_leader(groups))
    if leader is None:
        raise CommandError("there is no leader at the moment")
    return leader


async def _transfer(target: Any, groups: Sequence[Any], wanted: str | None) -> dict[str, Any]:
    from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected

    conductor_urls = {group["name"]: group["actors"]["conductor"]["rpc"] for group in groups}
    if wanted is not None and wanted not in conductor_urls:
        raise CommandError(f"--to {wanted}: no such group; groups: {', '.join(conductor_urls)}")
    old = await _current_leader(target, groups)
    if old["group"] == wanted:
        return {**old, "took_ms": 0.0}
    started = time.monotonic()
    try:
        await _request_transfer(target.client(conductor_urls[old["group"]]), wanted)
    except (RpcRejected, RpcNoResponse) as error:
        raise CommandError(f"{old['group']} did not transfer leadership: {error}") from None
    return await _wait_for_new_leader(target, groups, old, started)


async def _kill(target: Any, groups: Sequence[Any]) -> dict[str, Any]:
    from flashblocks.actors.cluster.client import ClusterError
    from flashblocks.chaos.faults import send_signal

    try:
        group, _ = await target.wait_for_leader(TRANSFER_S_MAX)
        old, started = await _current_leader(target, groups), time.monotonic()
        send_signal(group["actors"]["conductor"]["pid"], signal.SIGKILL)
    except ClusterError as error:
        raise CommandError(str(error)) from None
    return await _wait_for_new_leader(target, groups, old, started)


async def _wait_for_new_leader(
    target: Any, groups: Sequence[Any], old: Mapping[str, Any], started: float
) -> dict[str, Any]:
    from flashblocks.cli.snapshot import leader_entry

    while time.monotonic() - started < TRANSFER_S_MAX:
        new = leader_entry(await target.find_leader(groups))
        if new is not None and new["active"] and (new["epoch"], new["group"]) != (old["epoch"], old["group"]):
            return {**new, "took_ms": (time.monotonic() - started) * 1000}
        await asyncio.sleep(POLL_S)
    raise CommandError(f"no new active leader within {TRANSFER_S_MAX:.0f} s; check: flashblocks status")


async def _request_transfer(conductor: Any, wanted: str | None) -> None:
    if wanted is None:
        await conductor.call("conductor_transferLeader", timeout_s=RESPONSE_S_MAX)
        return
    membership = await conductor.call("conductor_clusterMembership", timeout_s=RESPONSE_S_MAX)
    address = next((each["addr"] for each in membership["servers"] if each["id"] == wanted), None)
    if address is None:
        raise CommandError(f"{wanted} is not a member of the Raft cluster")
    await conductor.call("conductor_transferLeaderToServer", wanted, address, timeout_s=RESPONSE_S_MAX)
