"""``flashblocks drop``: remove stuck transactions from every pool and stop the ingresses resending them."""

import argparse
import asyncio
from typing import Any

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.cli.discovery import (
    add_jwt_secret_option,
    add_name_option,
    find_cluster,
    load_endpoints,
    read_cluster_secret,
)
from flashblocks.cli.output import CommandError, print_json, print_line
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keys import Secret
from flashblocks.wire.pasted import ADDRESS_BYTES, HASH_BYTES, parse_hex

RESPONSE_S_MAX = 25.0
ALL = "all"


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks drop`` to *parser*."""
    parser.add_argument(
        "what",
        metavar=f"TXHASH|ADDRESS|{ALL}",
        help=f"the pending transactions to drop: one by its hash, those of a sender address, or '{ALL}'",
    )
    add_jwt_secret_option(parser)
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print the number of dropped transactions as JSON")


def run(options: argparse.Namespace) -> int:
    """Drop the transactions everywhere. Exit with 1 if none was pending or a node did not respond."""
    call = _rpc_call_for(options.what)
    run_directory = find_cluster(options.name)
    found = load_endpoints(run_directory)
    secret = read_cluster_secret(run_directory, found, options.jwt_secret)
    responses = asyncio.run(_call_all(found, secret, call))
    dropped = _count_dropped(responses)
    if options.json:
        print_json({"dropped": dropped})
    else:
        print_line(
            f"dropped {dropped}"
            if dropped
            else "no matching pending transaction; preconfirmed transactions cannot be dropped"
        )
    return 0 if dropped else 1


def _rpc_call_for(subject: str) -> tuple[str, ...]:
    """Return the RPC method and parameters that drop *subject*. Raise `CommandError` if it is invalid."""
    if subject == ALL:
        return ("admin_clearTxpool",)
    if tx_hash := parse_hex(subject, [HASH_BYTES]):
        return "admin_dropTransaction", data(tx_hash)
    if sender := parse_hex(subject, [ADDRESS_BYTES]):
        return "admin_dropSenderTransactions", data(sender)
    raise CommandError(f"expected a transaction hash, an address or '{ALL}'; got {subject!r}")


async def _call_all(found: Endpoints, secret: Secret, call: tuple[str, ...]) -> list[Any]:
    """Call every rpc-node in turn, or every ingress if there is no rpc-node.

    Each rpc-node reaches all ingresses and pools, but also tracks the transactions that were sent through it.
    """
    from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected

    responses = []
    failed = []
    for entry in found.rpc_nodes or found.ingress:
        client = RpcClient(entry.http, jwt_secret=secret, timeout_s=RESPONSE_S_MAX)
        try:
            responses.append(await client.call(*call))
        except (RpcRejected, RpcNoResponse) as error:
            failed.append(f"{entry.name}: {error}")
        finally:
            await client.close()
    if failed:
        raise CommandError("; ".join(dict.fromkeys(failed)))
    return responses


def _count_dropped(responses: list[Any]) -> int:
    """Count the distinct dropped transactions in *responses*, which are booleans, hash lists or counts."""
    hashes = {tx_hash for response in responses if isinstance(response, list) for tx_hash in response}
    return len(hashes) or max((int(response) for response in responses if isinstance(response, int)), default=0)
