"""A loopback JSON-RPC endpoint that imitates the limits and errors of public providers."""

import time
from contextlib import asynccontextmanager

from aiohttp import web

from flashblocks.execution.block.genesis import default_genesis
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


class MockProvider:
    """Serve the default genesis state as that of block `HEAD`.

    Args:
        on_request: Called with the body of each HTTP request; may return `(status, body)` to send instead.
        on_call: Called with the provider and each JSON-RPC call; may return the response to send instead.
    """

    def __init__(self, on_request=lambda body: None, on_call=lambda provider, call: None):
        self.calls = 0
        self._on_request = on_request
        self._on_call = on_call
        self._second = 0
        self._calls_this_second = 0
        self._alloc = default_genesis(CHAIN_ID, 0, jovian_time=0)["alloc"]

    def exceeds(self, calls_per_s):
        """Count one call in a fixed window of a second, and return whether the window is over the limit."""
        if (second := int(time.time())) != self._second:
            self._second = second
            self._calls_this_second = 0
        self._calls_this_second += 1
        return self._calls_this_second > calls_per_s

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
        body = await request.json()
        if (override := self._on_request(body)) is not None:
            return web.json_response(override[1], status=override[0])
        return web.json_response([*map(self._handle_call, body)] if isinstance(body, list) else self._handle_call(body))

    def _handle_call(self, call):
        self.calls += 1
        if (override := self._on_call(self, call)) is not None:
            return override
        params = call["params"]
        account = self._alloc.get(str(params[0]), {}) if params else {}
        results = {
            "eth_chainId": hex(CHAIN_ID),
            "eth_blockNumber": hex(HEAD),
            "eth_getBlockByNumber": HEAD_BLOCK,
            "eth_getBalance": account.get("balance", "0x0"),
            "eth_getTransactionCount": account.get("nonce", "0x0"),
            "eth_getCode": account.get("code", "0x"),
            "eth_getStorageAt": account.get("storage", {}).get(str(params[1]), "0x0") if params[1:] else None,
        }
        if call["method"] not in results:
            return error(call, -32601, "Method not found")
        return result(call, results[call["method"]])
