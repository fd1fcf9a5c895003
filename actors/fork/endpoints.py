"""Run queries against a live chain's RPC endpoints. `flashblocks.fork.queries` and `.pacing` make the decisions."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from secrets import randbits
from typing import Final

import orjson
import structlog

from flashblocks.actors.fork.store import SharedPacer
from flashblocks.actors.fork.transport import HttpTransport
from flashblocks.actors.links.jsonrpc.abandoned_reads import is_read_abandoned
from flashblocks.fork.endpoint import Endpoint
from flashblocks.fork.failures import Failure, split_response, was_served
from flashblocks.fork.pacing import Lease
from flashblocks.fork.queries import Query, describe_failure
from flashblocks.fork.requests import RpcRequest
from flashblocks.wire.urls import url_origin

CONCURRENT_REQUESTS_MAX: Final = 8
CONCURRENT_USER_REQUESTS_MAX: Final = 32
"""Users' calls have their own connections, so that slow ones never hold up the fetching of state."""
REPORTED_WAIT_S_MIN: Final = 1.0


class ForkFetchError(Exception):
    """No endpoint returned the requested data. The message gives cause and remedy, with URL secrets removed."""


class Observer:
    """Is told how queries are doing. This one logs long waits."""

    def on_progress(self, what: str, done: int, total: int, calls_per_s: float | None) -> None:
        """Report that `done` of `total` values are fetched, at the given rate limit if there is one."""

    def on_wait(self, reason: str, wait_s: float) -> None:
        """Report a wait before the next attempt."""
        structlog.get_logger().warning("waiting for the fork endpoint", reason=reason, wait_s=round(wait_s, 1))


class EndpointPool:
    """The RPC endpoints of one live chain. All pools with the same `pace_path` share `calls_per_s` (0 is no cap)."""

    def __init__(
        self,
        urls: Sequence[str],
        pace_path: Path,
        calls_per_s: float = 0.0,
        transport: HttpTransport | None = None,
        observer: Observer | None = None,
    ) -> None:
        self.requests = 0
        """The number of HTTP round trips so far."""
        self._urls = list(urls)
        self._endpoints = [Endpoint(index, url) for index, url in enumerate(urls)]
        self._calls_per_s = calls_per_s
        self._transport = transport or HttpTransport()
        self._observer = observer or Observer()
        self._pacer = SharedPacer(pace_path, display_names(urls), calls_per_s)
        self._reader_id = randbits(63)
        self._turns = [asyncio.Lock() for _ in urls]  # queries take turns, one batch each
        self._own_connections = [asyncio.Semaphore(CONCURRENT_REQUESTS_MAX) for _ in urls]
        self._user_connections = [asyncio.Semaphore(CONCURRENT_USER_REQUESTS_MAX) for _ in urls]

    @property
    def is_rate_limited(self) -> bool:
        """Whether there is a cap, or an endpoint is known to have a rate limit."""
        return bool(self._calls_per_s) or any(pace.limit is not None for pace in self._pacer.latest.paces)

    async def close(self) -> None:
        """Close the connections."""
        await self._transport.close()
        self._pacer.close()

    async def run(self, query: Query, what: str) -> None:
        """Run the query until it has all its answers. Raises ForkFetchError, which names `what`, if it gives up."""
        total = query.remaining
        while query.remaining:
            chosen = query.choose(self._endpoints, self._pacer.latest, _now())
            if chosen is None:
                raise ForkFetchError(f"failed to fetch {what}: {query.explain(self._endpoints)}")
            endpoint, wait_s = chosen
            failure = query.last_failure(endpoint)
            if wait_s >= REPORTED_WAIT_S_MIN and failure is not None:
                self._observer.on_wait(describe_failure(endpoint, failure), wait_s)
            await asyncio.sleep(wait_s)
            await self._attempt(query, endpoint, what, total)
            query.end_attempt(endpoint, _now())

    async def _attempt(self, query: Query, endpoint: Endpoint, what: str, total: int) -> None:
        """Send the query's calls in batches, until one batch achieves nothing or the endpoint is paused."""
        unsent = query.begin_attempt(endpoint, _now())
        connections = (self._own_connections if query.is_own else self._user_connections)[endpoint.index]
        batches: list[asyncio.Task[None]] = []

        async def send(lease: Lease, requests: list[RpcRequest]) -> None:
            if not query.record(endpoint, requests, await self._send(query, endpoint, lease, requests)):
                unsent.clear()
            limits = filter(None, (self._calls_per_s, self._pacer.latest.paces[endpoint.index].limit))
            self._observer.on_progress(what, total - query.remaining, total, min(limits, default=None))

        try:
            while unsent:
                await connections.acquire()
                lease = None
                try:
                    lease = await self._reserve(query, endpoint, unsent)
                finally:
                    if lease is None:
                        connections.release()
                if lease is None:
                    break
                batches.append(asyncio.ensure_future(send(lease, unsent[: lease.calls])))
                batches[-1].add_done_callback(lambda _: connections.release())
                del unsent[: lease.calls]
            for batch in batches:
                await asyncio.shield(batch)
        except BaseException:
            # State that is on its way is kept, or a client that is less patient than the endpoint would never get it.
            if not (query.is_own and is_read_abandoned()):
                for batch in batches:
                    batch.cancel()
            await asyncio.gather(*batches, return_exceptions=True)
            raise

    async def _reserve(self, query: Query, endpoint: Endpoint, unsent: Sequence[RpcRequest]) -> Lease | None:
        """Wait until the limits allow a batch. Return None if the endpoint is paused or `unsent` was emptied."""
        async with self._turns[endpoint.index]:
            while unsent:
                now = _now()
                with self._pacer.update(now) as pacer:
                    if pacer.paces[endpoint.index].paused_until_s > now:
                        break
                    calls = min(len(unsent), query.batch_size(endpoint))
                    granted = pacer.reserve(self._reader_id, endpoint.index, calls, self._calls_per_s, now)
                if isinstance(granted, Lease):
                    return granted
                await asyncio.sleep(granted)
        return None

    async def _send(self, query: Query, endpoint: Endpoint, lease: Lease, requests: list[RpcRequest]) -> list[object]:
        """Send one batch, tell the pacer how it went, and return each call's result or `Failure`."""
        self.requests += 1
        calls = [
            {"jsonrpc": "2.0", "id": number, "method": request.method, "params": request.params}
            for number, request in enumerate(requests)
        ]
        response = await self._transport.post(endpoint.url, orjson.dumps(calls if len(calls) > 1 else calls[0]))
        outcomes = (
            [response] * len(calls)
            if isinstance(response, Failure)
            else split_response(response, len(calls), self._urls)
        )
        limited = query.rate_limit(endpoint, outcomes)
        with self._pacer.update(now := _now()) as pacer:
            pacer.settle(lease, sum(map(was_served, outcomes)), self._calls_per_s, now)
            if limited is not None:
                pacer.slow_down(lease, limited.retry_after_s, now)
        return outcomes


def _now() -> float:
    """Return the event loop's time, which is the same in all processes of a machine."""
    return asyncio.get_running_loop().time()


def display_names(urls: Sequence[str]) -> list[str]:
    """Return the endpoints' URLs without paths or credentials, safe for output and files."""
    return [url_origin(url) for url in urls]
