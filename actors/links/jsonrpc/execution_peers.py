"""JSON-RPC calls to any of several execution clients, with failover. Failed clients are tried last for a while."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer, PeerError, PeerGroup, WaitListener
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import PRUNED_HISTORY, SERVER_ERROR
from flashblocks.wire.keys import Secret

OLDEST_STATE_METHOD = "flashblocks_oldestState"
EXECUTION_RESULT_METHOD = "flashblocks_found"
"""RPC method: (payload id, index) → the peer's execution result for a flashblock with long-running code, or null."""
RESPONSE_S_MAX = 2.0
HEAVY_RESPONSE_S_MAX = 8.0
TRIES_MAX = 4
"""Failures after which a call gives up. A peer that lacks the block is not counted: only one group may have it."""
NO_DATA_CODES = (SERVER_ERROR, -32001)
"""The codes with which geth and reth reject a valid read of a block or a state that they lack."""
NOT_FOUND = "not found"
RAW_BLOCK_METHODS = ("debug_getRawBlock", "debug_getRawHeader")

BatchResponse = tuple[Any, dict[str, Any] | None]


async def call_batch(
    client: RpcClient,
    calls: Sequence[tuple[str, Sequence[Any]]],
    timeout_s: float | None = None,
    headers: dict[str, str] | None = None,
) -> list[BatchResponse | None]:
    """Send several calls in one HTTP request.

    Returns:
        For each call its (result, error object), or None if the peer omitted it.

    Raises:
        RpcNoResponse: If the batch got no valid response.
        RpcRejected: If the peer rejected the batch as a whole.
    """
    requests = [
        {"jsonrpc": "2.0", "id": position, "method": method, "params": params}
        for position, (method, params) in enumerate(calls)
    ]
    if len(requests) == 1:  # upstream's rollup-boost closes the connection on any batch
        responses: Any = [await client.post_json(requests[0], timeout_s, headers)]
    else:
        responses = await client.post_json(requests, timeout_s, headers)
    if not isinstance(responses, list):
        raise RpcNoResponse(f"batch at {client.url}: response is not a JSON array")
    by_id: list[BatchResponse | None] = [None] * len(requests)
    for response in responses:
        position = response.get("id") if isinstance(response, dict) else None
        if isinstance(position, int) and 0 <= position < len(requests):
            error = response.get("error")
            by_id[position] = (response.get("result"), error if isinstance(error, dict) else None)
    return by_id


class ExecutionPeers:
    """The execution clients of all groups as one source of blocks and accounts; any of them may be down."""

    def __init__(
        self,
        urls: Sequence[str],
        rpc_client: Callable[..., RpcClient] = RpcClient,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.group = PeerGroup("execution client", rpc_client, monotonic)
        self._rpc_client = rpc_client
        self.urls = tuple(urls)
        self._clients = {url: rpc_client(url, timeout_s=RESPONSE_S_MAX) for url in self.urls}
        self._signing_clients: dict[str, RpcClient] = {}
        self._rotation = 0

    async def set_urls(self, urls: Sequence[str]) -> None:
        """Replace the peers. A call that has already chosen a removed peer can still use its client."""
        removed = set(self.urls) - set(urls)
        for url in urls:
            if url not in self._clients:
                self._clients[url] = self._rpc_client(url, timeout_s=RESPONSE_S_MAX)
        self.urls = tuple(urls)
        await self.group.retain(urls)
        await asyncio.gather(*(self._clients[url].close() for url in removed))

    def client(self, url: str) -> RpcClient:
        """Return the RPC client for one peer."""
        return self._clients[url]

    def signing_client(self, url: str, secret: Secret | None) -> RpcClient:
        """Return a client with operators' rights. The others have none, because they also forward users' calls."""
        if url not in self._signing_clients:
            self._signing_clients[url] = self._rpc_client(url, jwt_secret=secret)
        return self._signing_clients[url]

    def watched(self) -> list[Peer]:
        """Return all peers, for a `HedgedRequest`."""
        return [self.group[url] for url in self.urls]

    def round_robin(self) -> list[str]:
        """Return all peer URLs, rotated by one on each call, with silent and recently failed peers last."""
        self._rotation += 1
        start = self._rotation % len(self.urls) if self.urls else 0
        return [peer.url for peer in self.group.by_priority(self.urls[start:] + self.urls[:start])]

    async def call_many(
        self,
        calls: Sequence[tuple[str, Sequence[Any]]],
        only: str | None = None,
        timeout_s: float | None = None,
        headers: dict[str, str] | None = None,
    ) -> list[Any]:
        """Send all calls to a single peer, so that the results are consistent. Try the peers in turn.

        Args:
            only: The URL of the one peer to ask.

        Raises:
            RpcRejected, RpcNoResponse: The last peer's error, if all fail.
        """
        errors: dict[Peer, PeerError] = {}
        for url in self.round_robin() if only is None else [only]:
            try:
                results = await self._call_peer(self.group[url], calls, timeout_s, headers)
            except (RpcNoResponse, RpcRejected) as error:
                errors[self.group[url]] = error
                if _has_failed_too_often(errors):
                    break
            else:
                _deprioritize_lagging(errors)
                return results
        raise _last_error(errors)

    async def call_hedged(
        self,
        calls: Sequence[tuple[str, Sequence[Any]]],
        purpose: str,
        on_wait: WaitListener | None = None,
        *,
        is_heavy: bool = False,
    ) -> list[Any]:
        """Like `call_many`, for a user who waits: a peer that is slow or silent does not hold up the next one."""
        peers = [self.group[url] for url in self.round_robin()]
        call = partial(self._call_peer, calls=calls, timeout_s=HEAVY_RESPONSE_S_MAX if is_heavy else None)
        with HedgedRequest[list[Any]](purpose, on_wait) as request:
            await request.ask_in_turn(
                peers, call, lambda: request.results or _has_failed_too_often(request.errors), is_heavy=is_heavy
            )
            if not request.results and not any(isinstance(each, RpcRejected) for each in request.errors.values()):
                request.ask([peer for peer in peers if peer.is_silent], call, even_silent=True)
                await request.wait(lambda: request.results or not request.pending)
            await request.wait(lambda: request.results or request.is_exhausted)
        if not request.results:
            raise _last_error(request.errors)
        _deprioritize_lagging(request.errors)
        return next(iter(request.results.values()))

    async def _call_peer(
        self,
        peer: Peer,
        calls: Sequence[tuple[str, Sequence[Any]]],
        timeout_s: float | None = None,
        headers: dict[str, str] | None = None,
    ) -> list[Any]:
        """Return the results of all calls at one peer, or raise RpcRejected or RpcNoResponse."""
        try:
            responses = await call_batch(self._clients[peer.url], calls, timeout_s, headers)
        except RpcNoResponse, RpcRejected:
            peer.deprioritize()
            raise
        responses = list(map(_reject_missing_block, calls, responses, strict=False))
        if all(response is not None and response[1] is None for response in responses):
            return [response[0] for response in responses if response is not None]
        error = next((response[1] for response in responses if response is not None and response[1] is not None), {})
        rejection = RpcRejected(int(error.get("code", 0)), str(error.get("message", "no response")))
        if rejection.code == PRUNED_HISTORY:
            peer.deprioritize()
        raise rejection

    async def query_all(self, method: str, *params: Any, timeout_s: float) -> Any:
        """Call all peers concurrently and return the first non-null result, or None if none arrives in time."""
        requests = [
            asyncio.create_task(self._clients[url].call(method, *params, timeout_s=timeout_s)) for url in self.urls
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
        """Try this peer last for a while."""
        self.group[url].deprioritize()

    async def close(self) -> None:
        """Close all connections."""
        await self.group.close()
        await asyncio.gather(*(client.close() for client in (*self._clients.values(), *self._signing_clients.values())))


def _lacks_data(error: PeerError) -> bool:
    return isinstance(error, RpcRejected) and error.code in NO_DATA_CODES


def _has_failed_too_often(errors: Mapping[Peer, PeerError]) -> bool:
    return sum(not _lacks_data(error) for error in errors.values()) >= TRIES_MAX


def _deprioritize_lagging(errors: Mapping[Peer, PeerError]) -> None:
    """After a peer has served a call, deprioritize those that lacked the data."""
    for peer, error in errors.items():
        if _lacks_data(error):
            peer.deprioritize()


def _last_error(errors: Mapping[Peer, PeerError]) -> PeerError:
    return next(reversed(list(errors.values())), RpcNoResponse("no execution client is configured"))


def _reject_missing_block(call: tuple[str, Sequence[Any]], response: BatchResponse | None) -> BatchResponse | None:
    """Turn the empty result with which op-geth reports a missing block into the error of the other clients."""
    method, params = call
    if method in RAW_BLOCK_METHODS and response == ("0x", None):
        return None, {"code": SERVER_ERROR, "message": f"block {params[0]} {NOT_FOUND}"}
    return response


def expect_object(value: Any, what: str) -> dict[str, Any]:
    """Return `value` if it is a JSON object; otherwise raise WireError, which marks a peer's error."""
    if not isinstance(value, dict):
        raise WireError(f"{what}: expected an object")
    return value
