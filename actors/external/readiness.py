"""Upstream's programs end when those they need are not there at their start; here somebody waits for them."""

from __future__ import annotations

import asyncio

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected

POLL_INTERVAL_S = 0.25


async def wait_until_ready(probe: str) -> None:
    """`METHOD URL,URL`: return as soon as one of these answers with something that is not false or null."""
    method, urls = probe.split()
    clients = [RpcClient(url) for url in urls.split(",")]
    try:
        while True:
            for client in clients:
                try:
                    if await client.call(method):
                        return
                except (RpcRejected, RpcNoResponse):
                    continue
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
