"""HTTP client that fetches ``endpoints.json`` from the controller of a multi-host cluster."""

import asyncio
from collections.abc import Sequence

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse

HTTP_OK = 200


async def fetch_first(urls: Sequence[str], timeout_s: float) -> bytes | None:
    """Request all *urls* concurrently and return the first successful body, or None if all fail or time out."""
    requests = [asyncio.create_task(_fetch(url, timeout_s)) for url in urls]
    try:
        for each in asyncio.as_completed(requests):
            content = await each
            if content is not None:
                return content
        return None
    finally:
        for task in requests:
            task.cancel()
        await asyncio.gather(*requests, return_exceptions=True)


async def _fetch(url: str, timeout_s: float) -> bytes | None:
    base, _, path = url.rpartition("/")
    client = RpcClient(base, timeout_s=timeout_s)
    try:
        status, content = await client.get(f"/{path}")
        return content if status == HTTP_OK else None
    except RpcNoResponse:
        return None
    finally:
        await client.close()
