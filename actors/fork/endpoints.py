"""The client for a live chain's RPC endpoints, with batching, retries, rate limiting and failover."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import aiohttp
import orjson

from flashblocks.fork.endpoint import (
    ATTEMPTS_MAX,
    LAGGING_ATTEMPTS_MAX,
    Endpoint,
    FailureKind,
    choose_endpoint,
    classify_failure,
    no_endpoint_message,
    parse_rpc_error,
    redact_secrets,
    url_origin,
)
from flashblocks.fork.requests import RpcRequest

RESPONSE_S_MAX: Final = 20.0
CONCURRENT_REQUESTS_MAX: Final = 8
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
LATE_S: Final = 0.5
OPTIONAL_METHODS: Final = ("eth_createAccessList", "debug_traceCall", "eth_getProof")
"""Methods that only save round trips, so their failure is not an error."""


class ForkFetchError(Exception):
    """No endpoint returned the requested data. The message gives cause and remedy, with URL secrets removed."""


class _RequestFailed(Exception):
    def __init__(self, kind: FailureKind, text: str, wait_s: float = 0.0) -> None:
        super().__init__(text)
        self.kind = kind
        self.wait_s = wait_s


class EndpointPool:
    """The RPC endpoints of one live chain.

    `reserve_calls(calls)` returns the seconds to wait before making that many calls, to enforce a rate limit.
    """

    def __init__(
        self,
        urls: Sequence[str],
        block: str,
        reserve_calls: Callable[[int], float] = lambda calls: 0.0,
        attempts_max: int = ATTEMPTS_MAX,
    ) -> None:
        self._attempts_max = attempts_max
        self.urls = list(urls)
        self.requests = 0
        """The number of HTTP round trips so far."""
        self._endpoints = [Endpoint(url) for url in urls]
        self._block = block
        self._reserve_calls = reserve_calls
        self._session: aiohttp.ClientSession | None = None
        self._concurrency = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def query(self, build_requests: Callable[[Endpoint], Sequence[RpcRequest]]) -> tuple[Endpoint, list[Any]]:
        """Send the requests that `build_requests` creates for an endpoint, retrying and failing over.

        Returns:
            The endpoint that responded, and its results. All results come from that endpoint, so they are consistent.
                The result of an unsupported optional method is None.

        Raises:
            ForkFetchError: If no endpoint responds.
        """
        lagging_attempts = 0
        text = ""
        attempts = 0
        while attempts < self._attempts_max and lagging_attempts < LAGGING_ATTEMPTS_MAX:
            chosen = choose_endpoint(self._endpoints, time.monotonic())
            if chosen is None:
                raise ForkFetchError(no_endpoint_message(self._endpoints, self._block))
            endpoint, wait_s = chosen
            await asyncio.sleep(wait_s)
            try:
                results = await self._query_endpoint(endpoint, build_requests(endpoint))
            except _RequestFailed as failed:
                text = f"{endpoint.display_name}: {failed.kind.value} ({redact_secrets(str(failed), self.urls)})"
                endpoint.record_failure(failed.kind, time.monotonic(), failed.wait_s)
                if failed.kind is FailureKind.LAGGING:
                    lagging_attempts += 1
                elif (
                    failed.kind not in (FailureKind.BATCH_TOO_LARGE, FailureKind.BLOCK_HASH_UNSUPPORTED)
                    or endpoint.calls_per_batch == 1
                ):
                    attempts += 1
                if failed.kind is FailureKind.REJECTED and len(self.urls) == 1:
                    break
                continue
            endpoint.record_success()
            return endpoint, results
        raise ForkFetchError(f"failed to fetch data for {self._block}: {text}")

    async def _query_endpoint(self, endpoint: Endpoint, requests: Sequence[RpcRequest]) -> list[Any]:
        size = endpoint.calls_per_batch
        parts = [requests[at : at + size] for at in range(0, len(requests), size)]
        tasks = [asyncio.ensure_future(self._send_batch(endpoint, part)) for part in parts]
        try:
            results = await asyncio.gather(*tasks)
        except BaseException:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise
        return [reply for part in results for reply in part]

    async def _send_batch(self, endpoint: Endpoint, requests: Sequence[RpcRequest]) -> list[Any]:
        async with self._concurrency:
            await asyncio.sleep(self._reserve_calls(len(requests)))
            calls = [
                {"jsonrpc": "2.0", "id": number, "method": request.method, "params": request.params}
                for number, request in enumerate(requests)
            ]
            reply = await self._post(endpoint.url, calls if endpoint.calls_per_batch > 1 else calls[0])
        if endpoint.calls_per_batch == 1:
            reply = [reply]
        if not isinstance(reply, list) or len(reply) != len(calls):
            _, text = parse_rpc_error(reply if isinstance(reply, dict) else None) or (0, "")
            kind = classify_failure(text) if isinstance(reply, dict) and text else FailureKind.BATCH_TOO_LARGE
            raise _RequestFailed(
                kind if kind is FailureKind.RATE_LIMITED else FailureKind.BATCH_TOO_LARGE,
                text or "the response to a batch is not a list of the same length",
            )
        by_number = {each.get("id"): each for each in reply if isinstance(each, dict)}
        return [_unwrap_result(request, by_number.get(number)) for number, request in enumerate(requests)]

    async def _post(self, url: str, body: Any) -> Any:
        self.requests += 1
        if self._session is None:
            self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=RESPONSE_S_MAX))
        try:
            sent = {"Content-Type": "application/json"}
            async with self._session.post(
                url, data=orjson.dumps(body), headers=sent, allow_redirects=False
            ) as response:
                raw = await response.content.read(RESPONSE_BYTES_MAX)
                while not response.content.at_eof() and len(raw) < RESPONSE_BYTES_MAX:
                    raw += await response.content.read(RESPONSE_BYTES_MAX - len(raw))
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
            raise _RequestFailed(FailureKind.DOWN, type(error).__name__) from None
        try:
            reply = orjson.loads(raw)
        except orjson.JSONDecodeError:
            reply = None
        if response.status != 200 and not isinstance(reply, list):
            _, text = parse_rpc_error(reply) or (0, "")
            wait = response.headers.get("Retry-After", "")
            wait_s = float(wait) if wait.isascii() and wait.isdigit() else 0.0
            raise _RequestFailed(
                classify_failure(text, status=response.status), f"HTTP {response.status} {text}".strip(), wait_s
            )
        if reply is None:
            raise _RequestFailed(FailureKind.DOWN, "the response is not JSON")
        return reply


def _unwrap_result(request: RpcRequest, reply: Any) -> Any:
    error = parse_rpc_error(reply)
    if error is None:
        return reply.get("result")
    code, text = error
    kind = classify_failure(text, code=code)
    if request.method in OPTIONAL_METHODS and kind is not FailureKind.RATE_LIMITED:
        # None marks the method as unsupported. {} means that this transaction failed, for example for lack of funds.
        return None if kind in (FailureKind.METHOD_UNSUPPORTED, FailureKind.UNAUTHORIZED) else {}
    raise _RequestFailed(kind, f"{request.method}: {text}")


def display_names(urls: Sequence[str]) -> list[str]:
    """Return the endpoints' URLs without paths or credentials, safe for output and files."""
    return [url_origin(url) for url in urls]
