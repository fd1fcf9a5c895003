"""``flashblocks status --conductor``: the status of conductors that `up` has not started."""

import asyncio
from collections.abc import Sequence

from flashblocks.actors.cluster.status import Status, parse_status
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.cli.output import print_json, print_line, print_notice
from flashblocks.cli.status.cluster_warnings import describe_stay
from flashblocks.wire.urls import redact_secrets

RESPONSE_S_MAX = 2.0
STALL_S = 7.0
POLL_S = 0.1


async def query_status(client: RpcClient) -> Status | None:
    """Return a conductor's status, or None if it does not give one."""
    try:
        return parse_status(await client.call("flashblocks_status"))
    except RpcRejected, RpcNoResponse:
        return None


async def show_conductors(urls: Sequence[str], *, as_json: bool) -> bool:
    """Print each conductor's status and problems. Return whether all respond and the chain advances."""
    clients = [RpcClient(url, timeout_s=RESPONSE_S_MAX, is_internal=False) for url in urls]
    try:
        statuses = await asyncio.gather(*map(query_status, clients))
        responding = [client for client, status in zip(clients, statuses, strict=True) if status is not None]
        advancing = bool(responding) and await _is_advancing(responding, _position(statuses))
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    by_url = dict(zip(map(redact_secrets, urls), statuses, strict=True))
    if as_json:
        print_json({"advancing": advancing, "conductors": {url: each and each.raw for url, each in by_url.items()}})
    for url, status in by_url.items():
        if status is None:
            print_notice(f"no status from {url}; it is down, or is not this project's conductor")
        elif not as_json:
            print_line(_describe(status))
    if responding and not advancing:
        print_notice("the chain does not advance")
        if paused := [url for url, status in by_url.items() if status is not None and status.is_switched_off]:
            print_notice(
                f"to resume: flashblocks call conductor_resume --conductor {','.join(paused)} --jwt-secret FILE"
            )
    return advancing and None not in statuses


def _describe(status: Status) -> str:
    block = f"block {status.number} is sealed" if status.index is None else f"flashblock {status.number}.{status.index}"
    facts = [status.role, str(status.health), *status.switches, f"epoch {status.epoch}", block]
    return "\n  problem: ".join(
        [f"{status.name}: {', '.join(facts)}", *status.problems, *status.edge_problems, *describe_stay(status)]
    )


def _position(statuses: Sequence[Status | None]) -> tuple[int, int, int]:
    known = (each for each in statuses if each is not None)
    return max(((each.sealed or 0, each.number or 0, each.index or 0) for each in known), default=(0, 0, 0))


async def _is_advancing(clients: Sequence[RpcClient], lowest: tuple[int, int, int]) -> bool:
    now = asyncio.get_running_loop().time
    deadline = now() + STALL_S
    while now() < deadline:
        await asyncio.sleep(POLL_S)
        statuses = await asyncio.gather(*map(query_status, clients))
        if _position(statuses) > lowest:
            return True
        if None not in statuses:
            lowest = _position(statuses)  # it is lower after a rewind
    return False
