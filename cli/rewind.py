"""``flashblocks rewind``: a majority takes back whatever came after a block, because an operator says so."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

from flashblocks.cli.output import CommandError, note, say, say_json
from flashblocks.cli.running import add_name, endpoints, find, secret_of

LEADER_S_MAX = 20.0
ANSWER_S_MAX = 5.0
ASK_AGAIN_S = 0.2
UNCONFIRMED_STATUS = 1


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options."""
    parser.add_argument("block", type=int, help="the last block that stays")
    parser.add_argument("--reason", required=True, help="why: everybody who listens is told")
    parser.add_argument("--yes", action="store_true", help="do it; without this, only what would be withdrawn is shown")
    parser.add_argument("--jwt-secret", metavar="FILE", help="the cluster's secret (default: in its data directory)")
    add_name(parser)
    parser.add_argument("--json", action="store_true", help="machine-readable")


def run(options: argparse.Namespace) -> int:
    """Say what is withdrawn and, with --yes, have it withdrawn."""
    run_directory = find(options.name)
    found = endpoints(run_directory)
    secret = secret_of(run_directory, found, options.jwt_secret)
    doors = [group["actors"]["conductor"]["rpc"] for group in found["groups"]]
    return asyncio.run(_rewind(doors, secret, options))


async def _rewind(doors: Sequence[str], secret: bytes, options: argparse.Namespace) -> int:
    from flashblocks.actors.links.jsonrpc.client import RpcClient

    clients = [RpcClient(door, jwt_secret=secret, timeout_s=ANSWER_S_MAX) for door in doors]
    try:
        told = [status for status in await asyncio.gather(*map(_status, clients)) if status is not None]
        if not told:
            raise CommandError("no conductor answers; look at: flashblocks status")
        newest = max(told, key=lambda status: (status["epoch"], status["number"]))
        _check(options.block, newest)
        if not options.yes:
            note(_words(options.block, newest) + "\nSay it again with --yes to do it.")
            return UNCONFIRMED_STATUS
        epoch = await _ask_the_leader(clients, options.block, options.reason)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    if options.json:
        say_json({"block": options.block, "epoch": epoch, "withdrawn": newest["sealed"] - options.block})
    else:
        say(f"block {options.block} is the head again since epoch {epoch}; everybody who listens was told")
    return 0


def _check(block: int, newest: Mapping[str, Any]) -> None:
    if not 0 <= block <= newest["sealed"]:
        raise CommandError(f"block {block}: the newest sealed block is {newest['sealed']}")


def _words(block: int, newest: Mapping[str, Any]) -> str:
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


async def _ask_the_leader(clients: Sequence[Any], block: int, reason: str) -> int:
    """One after the other: on a chain that stands still the lead changes often."""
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
        await asyncio.sleep(ASK_AGAIN_S)
    raise CommandError(f"no group leads with a majority{problem}")
