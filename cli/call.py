"""``flashblocks call``: send one authenticated JSON-RPC call to chosen components, and print each outcome."""

import argparse
import asyncio
import json
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from flashblocks.actors.cluster.client import ClusterClient
from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS, ComponentEntry, Endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.operator_methods import FOR_OPERATORS
from flashblocks.chaos.clients.node import NodeClient
from flashblocks.cli.discovery import (
    add_conductor_option,
    add_jwt_secret_option,
    add_name_option,
    find_cluster,
    is_url,
    load_endpoints,
    read_cluster_secret,
)
from flashblocks.cli.output import CommandError
from flashblocks.wire.jwt import TokenError
from flashblocks.wire.keys import Secret
from flashblocks.wire.pasted import normalize_hex
from flashblocks.wire.urls import redact_secrets, split_credentials, url_origin

RESPONSE_S_MAX = 25.0
LEADER = "leader"
FOLLOWERS = "followers"
EXAMPLES = f"conductor (every one), sequencer-0/conductor, {LEADER}/op-node, {FOLLOWERS}/conductor, rpc-0, or a URL"


class Outcome(msgspec.Struct, frozen=True):
    """What became of the call at one target, as ``--json`` prints it. An `unknown` call may have been carried out."""

    target: str
    outcome: Literal["succeeded", "rejected", "unknown"]
    result: Any = None
    error: str = ""

    def __str__(self) -> str:
        if self.outcome == "succeeded":
            return f"{self.target}: {'ok' if self.result is None else json.dumps(self.result)}"
        what = "REJECTED" if self.outcome == "rejected" else "NO RESPONSE, so the outcome is unknown"
        return f"{self.target}: {what}: {self.error}"


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks call`` to *parser*."""
    parser.add_argument("method", metavar="METHOD", help="the JSON-RPC method, such as conductor_pause")
    parser.add_argument(
        "params", nargs="*", type=_parse_param, metavar="PARAM", help="its parameters: JSON such as true, or a string"
    )
    parser.add_argument(
        "--on",
        action="extend",
        type=lambda text: [url_argument(each) if "://" in each else each for each in text.split(",")],
        default=[],
        metavar="TARGET,…",
        help=f"the components to call: {EXAMPLES} (default: none; this or --conductor is required)",
    )
    add_conductor_option(parser, "the RPC URLs of the conductors to call", default="none")
    add_jwt_secret_option(parser)
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print each target's outcome as JSON")


def _parse_param(text: str) -> Any:
    text = normalize_hex(text)  # first, because a hash may have only decimal digits
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text


def run(options: argparse.Namespace) -> int:
    """Call all targets at once. Exit with 1 if any call did not succeed, and with 2, before any, for a mistake."""
    words = [*options.on, *options.conductor]
    if not words:
        raise CommandError(f"choose the components to call with --on: {EXAMPLES}", status=2)
    urls = {word: word for word in words if is_url(word, ("http", "https"))}
    if not urls:
        directory = find_cluster(options.name, has_conductor_option=True)
        endpoints = load_endpoints(directory)
        secret: Secret | None = read_cluster_secret(directory, endpoints, options.jwt_secret)
        entries = [entry for word in words for entry in _select(word, directory, endpoints)]
        urls = {entry.short_name: _rpc_url(entry, endpoints) for entry in entries}
    elif len(urls) == len(set(words)):
        secret = _read_secret(options.jwt_secret)  # a cluster's secret goes only to that cluster
    else:
        raise CommandError("name either components or URLs, not both", status=2)
    if _sets_override(options.method, options.params) and len(urls) > 1:
        raise CommandError(
            f"an override takes exactly one target, because two would fork the chain; got {', '.join(urls)}", status=2
        )
    outcomes = asyncio.run(_call_all(urls, secret, options.method, options.params))
    # Not through `print_json` or `print_line`, which would alter a result that resembles a URL with a password.
    text = json.dumps(msgspec.to_builtins(outcomes), indent=2) if options.json else "\n".join(map(str, outcomes))
    print(text, flush=True)
    if failed := [each for each in outcomes if each.outcome != "succeeded"]:
        needs_secret = any(FOR_OPERATORS in each.error for each in failed)
        hint = "; pass the file of their JWT secret with --jwt-secret" if needs_secret else ""
        if needs_secret and any(split_credentials(url)[1] for url in urls.values()):
            hint += ", and a URL without credentials, because those are sent in place of the JWT"
        raise CommandError(f"{options.method} did not succeed on {len(failed)} of {len(outcomes)}{hint}")
    return 0


def _sets_override(method: str, params: Sequence[Any]) -> bool:
    if method == "conductor_overrideLeader":
        return not params or params[0] is not False
    return method == "admin_overrideLeader"


def _select(word: str, directory: RunDirectory, endpoints: Endpoints) -> list[ComponentEntry]:
    """Return the components that one target names. Raise CommandError if there is none."""
    entries = [each for each in endpoints.components() if each.component != "websocket-proxy"]  # it has no JSON-RPC
    role, _, component = word.partition("/")
    if role in (LEADER, FOLLOWERS) and component in GROUP_COMPONENTS:
        leader = asyncio.run(_find_leader(directory))
        found = [
            each for each in entries if each.component == component and (each.instance == leader) == (role == LEADER)
        ]
    else:
        found = [each for each in entries if word in (each.component, each.actor_name, each.short_name)]
    if not found:
        kinds = ", ".join(dict.fromkeys(each.component for each in entries))
        raise CommandError(f"--on {word}: no such component; name one of {kinds}, as in: {EXAMPLES}", status=2)
    return found


async def _find_leader(directory: RunDirectory) -> str:
    client = ClusterClient(directory.endpoints)
    try:
        found = await client.find_leader(client.groups())
    finally:
        await client.close()
    if found is None:
        raise CommandError("there is no leader at the moment, so nothing was called; name the groups instead")
    return found[0].name


def _rpc_url(entry: ComponentEntry, endpoints: Endpoints) -> str:
    process = entry.process
    if entry.component == "rollup-boost" and endpoints.hosts:
        raise CommandError(
            f"{entry.actor_name} takes calls only from its own host; on {process.host}, use --on {process.debug}",
            status=2,
        )
    return process.debug or process.rpc or process.http


def _read_secret(path: str | None) -> Secret | None:
    try:
        return read_jwt_secret(path or "")
    except (OSError, TokenError) as error:
        raise CommandError(f"--jwt-secret: {error}", status=2) from None


async def _call_all(urls: dict[str, str], secret: Secret | None, method: str, params: Sequence[Any]) -> list[Outcome]:
    async def call(target: str, url: str) -> Outcome:
        client = NodeClient(url, jwt_secret=secret, timeout_s=RESPONSE_S_MAX)
        target = url_origin(url) if target == url else target  # a URL may contain a password
        try:
            return Outcome(target, "succeeded", await client.call(method, *params))
        except RpcRejected as error:
            return Outcome(target, "rejected", error=redact_secrets(str(error)))
        except RpcNoResponse as error:
            return Outcome(target, "unknown", error=redact_secrets(str(error)))
        finally:
            await client.close()

    return await asyncio.gather(*(call(*each) for each in urls.items()))
