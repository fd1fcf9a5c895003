"""Readiness probe for the dependencies of upstream binaries, which exit if those are down at startup."""

import asyncio

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform

POLL_INTERVAL_S = 0.25


async def wait_until_ready(probe: str, platform: Platform = REAL_PLATFORM) -> None:
    """Poll the URLs of a `METHOD URL,URL` probe until one returns a truthy result for the RPC method."""
    method, urls = probe.split()
    clients = [platform.rpc_client(url) for url in urls.split(",")]
    try:
        while True:
            for client in clients:
                try:
                    if await client.call(method):
                        return
                except RpcRejected, RpcNoResponse:
                    continue
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
