"""Asking any of several execution clients: one that answers is found, one that does not is asked last for a while."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import WireError, quantity, to_bytes

EXECUTION_RESULT_METHOD = "flashblocks_found"
"""(payload id, index) → what executing a flashblock with long code has found there, or null."""
RESPONSE_S_MAX = 2.0
DEPRIORITIZE_S = 5.0
TRIES_MAX = 4

BatchResponse = tuple[Any, dict[str, Any] | None]


async def call_batch(
    client: RpcClient,
    calls: Sequence[tuple[str, Sequence[Any]]],
    timeout_s: float | None = None,
    headers: dict[str, str] | None = None,
) -> list[BatchResponse | None]:
    """One HTTP request with many calls: per call (result, error member) or None where the peer left it out.

    Raises RpcUnknown or RpcRefused when the batch as a whole was not answered.
    """
    requests = [
        {"jsonrpc": "2.0", "id": position, "method": method, "params": params}
        for position, (method, params) in enumerate(calls)
    ]
    responses = await client.post_json(requests, timeout_s, headers)
    if not isinstance(responses, list):
        raise RpcNoResponse(f"batch at {client.url}: the answer is not a list")
    by_id: list[BatchResponse | None] = [None] * len(requests)
    for response in responses:
        position = response.get("id") if isinstance(response, dict) else None
        if isinstance(position, int) and 0 <= position < len(requests):
            error = response.get("error")
            by_id[position] = (response.get("result"), error if isinstance(error, dict) else None)
    return by_id


class ExecutionPeers:
    """The execution clients of all groups, as one source of blocks and accounts; none is trusted to be there."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = tuple(urls)
        self._clients = {url: RpcClient(url, timeout_s=RESPONSE_S_MAX) for url in self.urls}
        self._deprioritized_until: dict[str, float] = dict.fromkeys(self.urls, 0.0)
        self._rotation = 0

    def client(self, url: str) -> RpcClient:
        """The connection to one of them."""
        return self._clients[url]

    def round_robin(self) -> list[str]:
        """All of them, those that answered lately first, beginning with another one every time."""
        self._rotation += 1
        start = self._rotation % len(self.urls) if self.urls else 0
        rotated = self.urls[start:] + self.urls[:start]
        now = time.monotonic()
        return sorted(rotated, key=lambda url: self._deprioritized_until[url] > now)

    async def call(self, method: str, *params: Any) -> Any:
        """The first answer anybody gives; raises RpcRefused of the last one asked, or RpcUnknown."""
        return (await self.call_many([(method, params)]))[0]

    async def call_many(self, calls: Sequence[tuple[str, Sequence[Any]]]) -> list[Any]:
        """Several results out of one client, so that they fit together; raises as `call` does."""
        last: RpcRejected | RpcNoResponse = RpcNoResponse("no execution client is configured")
        for url in self.round_robin()[:TRIES_MAX]:
            try:
                responses = await call_batch(self._clients[url], calls)
            except (RpcNoResponse, RpcRejected) as error:
                self.deprioritize(url)
                last = error
                continue
            if all(response is not None and response[1] is None for response in responses):
                return [response[0] for response in responses if response is not None]
            rejection = next(
                (response[1] for response in responses if response is not None and response[1] is not None), {}
            )
            last = RpcRejected(
                int((rejection or {}).get("code", 0)), str((rejection or {}).get("message", "no answer"))
            )
        raise last

    async def query_all(self, method: str, *params: Any, timeout_s: float) -> Any:
        """The first result that is not null, of all who are asked at once; None where nobody has one in time."""
        requests = [
            asyncio.create_task(client.call(method, *params, timeout_s=timeout_s)) for client in self._clients.values()
        ]
        try:
            for completed in asyncio.as_completed(requests):
                with suppress(RpcRejected, RpcNoResponse):
                    if (result := await completed) is not None:
                        return result
            return None
        finally:
            for each in requests:
                each.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    def deprioritize(self, url: str) -> None:
        """Ask this one last for a while."""
        self._deprioritized_until[url] = time.monotonic() + DEPRIORITIZE_S

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))


def expect_object(value: Any, what: str) -> dict[str, Any]:
    """The value as a JSON object; raises WireError: a peer's fault."""
    if not isinstance(value, dict):
        raise WireError(f"{what}: expected an object")
    return value


class PayloadBackfill:
    """Blocks that no conductor's ledger has any more, from any execution client: `debug_getRawBlock` to a payload.

    The answer is checked by the engine that imports it, not here.
    """

    def __init__(self, urls: list[str], log: Any) -> None:
        self._peers = ExecutionPeers(urls)
        self._log = log

    async def fetch(self, number: int) -> Envelope | None:
        """The payload of block `number`, or None when nobody has it now."""
        # Late: a conductor needs blocks only after a disaster, and must not carry the execution rules until then.
        from flashblocks.execution.block.payloads import envelope_from_block
        from flashblocks.execution.errors import InvalidBlock, InvalidEncoding
        from flashblocks.execution.primitives.header import Block

        try:
            raw = to_bytes(await self._peers.call("debug_getRawBlock", quantity(number)), None, "block")
            return envelope_from_block(Block.from_rlp(raw))
        except (RpcRejected, RpcNoResponse, WireError, InvalidEncoding, InvalidBlock) as error:
            self._log.info("block not fetched", block=number, error=str(error))
            return None

    async def close(self) -> None:
        """Close the connections."""
        await self._peers.close()
