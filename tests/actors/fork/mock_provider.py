"""A JSON-RPC endpoint that imitates the limits and errors of public providers, on loopback or on the virtual clock."""

import asyncio
from bisect import bisect_left
from contextlib import asynccontextmanager
from functools import cache

import orjson
from aiohttp import web

from flashblocks.execution.block.genesis import default_genesis
from flashblocks.fork.failures import Failure, FailureKind, HttpResponse
from flashblocks.op_node.deposits import L1Info

CHAIN_ID = 10
HEAD = 5_000_000
L1_INFO = L1Info(
    number=9,
    timestamp=9,
    base_fee=10**8,
    blob_base_fee=10**7,
    hash=b"\1" * 32,
    sequence_number=1,
    batcher_hash=bytes(32),
    base_fee_scalar=2269,
    blob_base_fee_scalar=10**6,
    da_footprint_gas_scalar=400,
)
HEAD_BLOCK = {
    "number": hex(HEAD),
    "hash": "0x" + "ab" * 32,
    "timestamp": hex(1_790_000_000),
    "gasUsed": "0x0",
    "gasLimit": hex(40_000_000),
    "baseFeePerGas": "0x4c4b40",
    "requestsHash": "0x" + "00" * 32,
    "extraData": "0x01000003e80000000500000000004c4b40",
    "transactions": [{"to": "0x42" + "00" * 18 + "15", "input": "0x" + L1_INFO.to_calldata().hex()}],
}


def result(call, value):
    return {"jsonrpc": "2.0", "id": call["id"], "result": value}


def error(call, code, message, **fields):
    return {"jsonrpc": "2.0", "id": call.get("id"), "error": {"code": code, "message": message, **fields}}


def now():
    return asyncio.get_running_loop().time()


class MockProvider:
    """Serve the default genesis state as that of block `HEAD`. A slot that is not in it holds its own number.

    It is a reader's transport, or a server with `serving()`.

    Args:
        on_request: Called with the body of each HTTP request; may return `(status, body)`, `(status, body,
            retry_after_s)` or a `Failure` to send instead.
        on_call: Called with each JSON-RPC call; may return the response to send instead.
        latency_s: Called for the delay of each request and of each response.
    """

    def __init__(self, on_request=lambda body: None, on_call=lambda call: None, latency_s=lambda: 0.0):
        self.on_request = on_request
        self.on_call = on_call
        self.latency_s = latency_s
        self.arrivals = []
        """The time at which each call arrived, including the rejected ones."""

    @property
    def calls(self):
        return len(self.arrivals)

    def busiest_second(self):
        """Return the most calls that arrived within any one second."""
        return max(bisect_left(self.arrivals, start + 1) - index for index, start in enumerate(self.arrivals))

    async def post(self, url, raw):
        await asyncio.sleep(self.latency_s())
        body = orjson.loads(raw)
        self.arrivals += [now()] * (len(body) if isinstance(body, list) else 1)
        response = self.on_request(body) or (200, await self.respond(body))
        await asyncio.sleep(self.latency_s())
        if isinstance(response, Failure):
            return response
        status, reply, *retry_after_s = response
        return HttpResponse(status, reply if isinstance(reply, bytes) else orjson.dumps(reply), *retry_after_s)

    async def close(self):
        """Do nothing: there are no connections."""

    async def respond(self, body):
        if isinstance(body, list):
            return [await self.respond(call) for call in body]
        return self.on_call(body) or await self.answer(body)

    async def answer(self, call):
        """Return what a perfect provider would."""
        params = call["params"]
        account = _alloc().get(str(params[0]), {}) if params else {}
        storage = account.get("storage", {})
        results = {
            "eth_chainId": hex(CHAIN_ID),
            "eth_blockNumber": hex(HEAD),
            "eth_getBlockByNumber": HEAD_BLOCK,
            "eth_getBalance": account.get("balance", "0x0"),
            "eth_getTransactionCount": account.get("nonce", "0x0"),
            "eth_getCode": account.get("code", "0x"),
            "eth_getStorageAt": params[1:] and storage.get(str(params[1]), "0x0" if account else params[1]),
        }
        if call["method"] not in results:
            return error(call, -32601, "Method not found")
        return result(call, results[call["method"]])

    @asynccontextmanager
    async def serving(self):
        """Listen on a free port, and yield the URL."""
        runner = web.ServerRunner(web.Server(self._handle_request))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def _handle_request(self, request):
        response = await self.post(str(request.url), await request.read())
        if isinstance(response, Failure):
            request.transport.close()
            return web.Response()
        headers = {"Retry-After": f"{response.retry_after_s:.0f}"} if response.retry_after_s else {}
        return web.Response(
            status=response.status, body=response.body, headers=headers, content_type="application/json"
        )


class Relay(MockProvider):
    """Puts the limits and errors in front of another endpoint. `upstream(call)` returns that endpoint's response."""

    def __init__(self, upstream, **behaviour):
        super().__init__(**behaviour)
        self.answer = upstream


@cache
def _alloc():
    return default_genesis(CHAIN_ID, 0, jovian_time=0)["alloc"]


class FixedWindow:
    """A rate limit that starts again every `window_s` seconds, and counts rejected calls too, as proxyd does."""

    def __init__(self, calls, window_s=1):
        self._calls = calls
        self._window_s = window_s
        self._window = None
        self._used = 0

    def allows(self, calls):
        window = now() // self._window_s
        self._used = calls + (self._used if window == self._window else 0)
        self._window = window
        return self._used <= self._calls


class SlidingWindow:
    """A rate limit on the accepted calls of the last `window_s` seconds."""

    def __init__(self, calls, window_s=1):
        self._calls = calls
        self._window_s = window_s
        self._accepted = []

    def allows(self, calls):
        self._accepted = [at for at in self._accepted if at > now() - self._window_s]
        allowed = len(self._accepted) + calls <= self._calls
        self._accepted += [now()] * (calls if allowed else 0)
        return allowed


class TokenBucket:
    """A rate limit that refills continuously, up to `calls` in `window_s` seconds."""

    def __init__(self, calls, window_s=1):
        self._calls = self._tokens = calls
        self._window_s = window_s
        self._updated_at = 0.0

    def allows(self, calls):
        self._tokens = min(self._calls, self._tokens + (now() - self._updated_at) * self._calls / self._window_s)
        self._updated_at = now()
        allowed = self._tokens >= calls
        self._tokens -= calls if allowed else 0
        return allowed


def rejecting_calls(limit):
    """Return an `on_call` that rejects each call over the limit."""
    return lambda call: None if limit.allows(1) else error(call, -32016, "over rate limit")


def rejecting_requests(limit, *retry_after_s):
    """Return an `on_request` that rejects a whole batch if any of its calls is over the limit."""
    return lambda body: (
        None
        if limit.allows(len(body) if isinstance(body, list) else 1)
        else (429, b"Too Many Requests", *retry_after_s)
    )


def batches_of(size):
    """Return an `on_request` that rejects larger batches, in the way of a provider that has this limit."""

    def on_request(body):
        if not isinstance(body, list) or (size > 1 and len(body) <= size):
            return None
        if size == 1:
            return 200, error({}, -32600, "invalid request")
        if size == 3:
            return 500, [error(call, 31, "Batch of more than 3 requests are not allowed") for call in body]
        return 413, error({}, -32014, "too many RPC calls in batch request")

    return on_request


def first_of(*handlers):
    """Combine several `on_request` or `on_call` handlers."""
    return lambda argument: next(filter(None, (handler(argument) for handler in handlers)), None)


CALL_ERRORS = {
    "error without an id": lambda _: {"code": -32005, "message": "Too Many Requests"},
    "unhealthy backend": lambda call: error(call, -32011, "no backend is currently healthy"),
    "timeout": lambda call: error(call, 30, "Request timeout on the free tier"),
    "credits": lambda call: error(call, -32012, "credits limited to 6000/sec"),
}
"""Passing errors that may hit any call."""
STATE_ERRORS = {
    "null result": lambda call: result(call, None),
    "malformed result": lambda call: result(call, "0xzz"),
    "pruned node": lambda call: error(call, -32000, "missing trie node"),
    "lagging node": lambda call: error(call, -32000, "header not found"),
    "unknown error": lambda call: error(call, -1, "oops"),
    "key not known yet": lambda call: error(call, -32000, "Unauthorized"),
}
"""Errors that pass for the forked block's state, but are the answer to a user's call."""
REQUEST_ERRORS = {
    "bad gateway": (502, b"<html><h1>502 Bad Gateway</h1></html>"),
    "truncated": (200, b'[{"jsonrpc":"2.0","id":0,"res'),
    "retry after": (429, b"", 1.0),
    "connection reset": Failure(FailureKind.DOWN, "ServerDisconnectedError"),
}
