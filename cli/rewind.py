"""``flashblocks rewind``: make an earlier block the head, discarding all later blocks."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints, read_cluster_secret
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice

LEADER_S_MAX = 20.0
RESPONSE_S_MAX = 5.0
RETRY_S = 0.2
UNCONFIRMED_STATUS = 1


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks rewind`` to *parser*."""
    parser.add_argument("block", type=int, help="the last block that stays")
    parser.add_argument("--reason", required=True, help="why: everybody who listens is told")
    parser.add_argument("--yes", action="store_true", help="do it; without this, only what would be withdrawn is shown")
    parser.add_argument("--jwt-secret", metavar="FILE", help="the cluster's secret (default: in its data directory)")
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="machine-readable")


def run(options: argparse.Namespace) -> int:
    """Request the rewind if --yes is given. Otherwise print what it would discard and exit with 1."""
    run_directory = find_cluster(options.name)
    found = load_endpoints(run_directory)
    secret = read_cluster_secret(run_directory, found, options.jwt_secret)
    urls = [group["actors"]["conductor"]["rpc"] for group in found["groups"]]
    return asyncio.run(_rewind(urls, secret, options))


async def _rewind(urls: Sequence[str], secret: bytes, options: argparse.Namespace) -> int:
    from flashblocks.actors.links.jsonrpc.client import RpcClient

    clients = [RpcClient(url, jwt_secret=secret, timeout_s=RESPONSE_S_MAX) for url in urls]
    try:
        statuses = [status for status in await asyncio.gather(*map(_status, clients)) if status is not None]
        if not statuses:
            raise CommandError("no conductor answers; look at: flashblocks status")
        newest = max(statuses, key=lambda status: (status["epoch"], status["number"]))
        _check_block(options.block, newest)
        if not options.yes:
            print_notice(_format_warning(options.block, newest) + "\nSay it again with --yes to do it.")
            return UNCONFIRMED_STATUS
        epoch = await _request_rewind(clients, options.block, options.reason)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    if options.json:
        print_json({"block": options.block, "epoch": epoch, "withdrawn": newest["sealed"] - options.block})
    else:
        print_line(f"block {options.block} is the head again since epoch {epoch}; everybody who listens was told")
    return 0


def _check_block(block: int, newest: Mapping[str, Any]) -> None:
    if not 0 <= block <= newest["sealed"]:
        raise CommandError(f"block {block}: the newest sealed block is {newest['sealed']}")


def _format_warning(block: int, newest: Mapping[str, Any]) -> str:
    sealed, opened = newest["sealed"], newest["index"] is not None
    count = sealed - block
    blocks = f"{count} sealed block{'' if count == 1 else 's'}"
    what = " and ".join([*([blocks] if count else []), *(["the open block"] if opened else [])]) or "nothing"
    return f"This withdraws {what} after block {block}: transactions that people saw confirmed."


async def _status(client: Any) -> Mapping[str, Any] | None:
    from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected

    try:
        status: Mapping[str, Any] = await client.call("flashblocks_status")
    except (RpcRejected, RpcNoResponse):
        return None
    return status


async def _request_rewind(clients: Sequence[Any], block: int, reason: str) -> int:
    """Try each conductor in turn until the leader accepts, and return the new leader epoch.

    Leadership changes often while the chain is stalled.
    """
    from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
    from flashblocks.conductor.proposals import NOT_LEADER

    deadline, problem = time.monotonic() + LEADER_S_MAX, ""
    while time.monotonic() < deadline:
        for client in clients:
            try:
                return int(await client.call("conductor_rewind", hex(block), None, reason), 16)
            except RpcRejected as error:
                if NOT_LEADER not in error.message:
                    raise CommandError(error.message) from None
            except RpcNoResponse as error:
                problem = f"; {error}"
        await asyncio.sleep(RETRY_S)
    raise CommandError(f"no group leads with a majority{problem}")
