"""``flashblocks rewind``: make an earlier block the head, discarding all later blocks."""

import argparse
import asyncio
import time
from collections.abc import Sequence
from typing import Any

from flashblocks.cli.discovery import (
    add_conductor_option,
    add_jwt_secret_option,
    add_name_option,
    find_cluster,
    load_endpoints,
    read_cluster_secret,
)
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.wire.keys import Secret

LEADER_S_MAX = 20.0
RESPONSE_S_MAX = 5.0
RETRY_S = 0.2
UNCONFIRMED_STATUS = 1


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks rewind`` to *parser*."""
    parser.add_argument("block", type=int, help="number of the last block to keep, which becomes the head")
    parser.add_argument("--reason", required=True, help="reason for the rewind, announced to all subscribers")
    parser.add_argument(
        "--yes", action="store_true", help="perform the rewind (default: only show what it would discard)"
    )
    add_jwt_secret_option(parser)
    add_name_option(parser)
    add_conductor_option(parser, "RPC URL of the leader, or of all conductors that share --jwt-secret")
    parser.add_argument("--json", action="store_true", help="print the result of the rewind as JSON")


def run(options: argparse.Namespace) -> int:
    """Request the rewind if --yes is given. Otherwise print what it would discard and exit with 1."""
    if options.conductor:
        from flashblocks.actors.component.chain_files import read_jwt_secret

        try:
            own_secret = read_jwt_secret(options.jwt_secret or "")
        except (OSError, ValueError) as error:
            raise CommandError(f"cannot use --jwt-secret {options.jwt_secret}: {error}") from None
        if own_secret is None:
            raise CommandError("--conductor needs --jwt-secret, with the JWT secret of the leader's host")
        return asyncio.run(_rewind(options.conductor, own_secret, options, are_all=False))
    run_directory = find_cluster(options.name, has_conductor_option=True)
    found = load_endpoints(run_directory)
    secret = read_cluster_secret(run_directory, found, options.jwt_secret)
    urls = [group.conductor.rpc for group in found.groups]
    return asyncio.run(_rewind(urls, secret, options))


async def _rewind(urls: Sequence[str], secret: Secret, options: argparse.Namespace, *, are_all: bool = True) -> int:
    from flashblocks.actors.links.jsonrpc.client import RpcClient
    from flashblocks.cli.status.conductor_status import query_status

    clients = [RpcClient(url, jwt_secret=secret, timeout_s=RESPONSE_S_MAX, is_internal=are_all) for url in urls]
    try:
        statuses = await asyncio.gather(*map(query_status, clients))
        responses = [(status, client) for status, client in zip(statuses, clients, strict=True) if status is not None]
        if not responses:
            raise CommandError("no conductor responded; check: flashblocks status")
        responses.sort(key=lambda each: (each[0].epoch, each[0].number or 0), reverse=True)
        newest = responses[0][0]
        if not are_all and newest.leader and newest.leader not in (status.name for status, _ in responses):
            raise CommandError(f"{newest.leader} leads; pass its URL, and the JWT secret of its host")
        sealed = newest.sealed or 0
        if not 0 <= options.block <= sealed:
            raise CommandError(f"cannot rewind to block {options.block}: the latest sealed block is {sealed}")
        await _check_rewind([client for _, client in responses], options.block)
        if not options.yes:
            print_notice(
                _format_warning(options.block, sealed, newest.index is not None)
                + "\nRun the command again with --yes to rewind."
            )
            return UNCONFIRMED_STATUS
        epoch = await _request_rewind(clients, options.block, options.reason)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    if options.json:
        print_json({"block": options.block, "epoch": epoch, "withdrawn": sealed - options.block})
    else:
        print_line(f"rewound to block {options.block} in epoch {epoch}; all subscribers were notified")
    return 0


async def _check_rewind(clients: Sequence[Any], block: int) -> None:
    """Raise CommandError if the first conductor that can check the rewind refuses it."""
    from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
    from flashblocks.conductor.proposals import NOT_LEADER

    for client in clients:
        try:
            await client.call("conductor_checkRewind", hex(block), None)
            return
        except RpcRejected as error:
            if NOT_LEADER not in error.message:
                raise CommandError(error.message) from None
        except RpcNoResponse:
            continue


def _format_warning(block: int, sealed: int, opened: bool) -> str:
    count = sealed - block
    blocks = f"{count} sealed block{'' if count == 1 else 's'}"
    what = " and ".join([*([blocks] if count else []), *(["the open block"] if opened else [])]) or "nothing"
    return f"This discards {what} after block {block}, including transactions that users saw confirmed."


async def _request_rewind(clients: Sequence[Any], block: int, reason: str) -> int:
    """Try each conductor in turn until the leader accepts, and return the new leader epoch.

    Leadership changes often while the chain is stalled.
    """
    from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
    from flashblocks.conductor.proposals import NOT_LEADER

    deadline = time.monotonic() + LEADER_S_MAX
    problem = ""
    while time.monotonic() < deadline:
        for client in clients:
            try:
                return int(await client.call("conductor_rewind", hex(block), None, reason), 16)
            except RpcRejected as error:
                if NOT_LEADER not in error.message:
                    raise CommandError(error.message) from None
            except RpcNoResponse as error:
                problem = f"; {error}, so the rewind may have happened; check: flashblocks status"
        await asyncio.sleep(RETRY_S)
    raise CommandError(f"no leader with a quorum{problem}")
